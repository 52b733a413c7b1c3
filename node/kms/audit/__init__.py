"""The audit trail: records every response before it leaves the node, and delivers the records as signed files.

A response passes the gate (`gate.py`), which waits until its record (`recorder.py`) is in the on-disk spool
(`spool.py`). In the background, the spool is packed into CloudTrail files and uploaded (`delivery.py`), and the leader
signs digests of those files (`digests/`).
"""
