"""What programs coordinate through: `Table`, whose rows are replaced on a condition, and the lock queues in such rows.

It knows no storage: `pools`, `replication` and `connection` implement the interface. It may import `system` and
`codec`. Start reading at `table.py`, and then at `lock_queue.py`.
"""
