"""Processes that serve each other's memory: policies, peers, and the answers to a peer's requests.

Start reading at `policy.py`, and then at `request_handler.py`.
"""
