"""The quorum register: linearizable reads and writes of one name."""
