"""Links between nodes: TLS over TCP."""
