"""Replicas with local storage: directories, pools, the write-ahead log and the indexes."""
