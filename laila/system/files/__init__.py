"""Files and volumes: durable writes, mounts, and what network file systems need beyond that."""
