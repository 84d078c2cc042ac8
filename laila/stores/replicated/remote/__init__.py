"""Replicas on other nodes: the client, the service and their messages."""
