"""The archive: a continuous backup of a region's snapshots and Raft log, for point-in-time restores.

A *segment* is a batch of consecutive log entries. A *timeline* is one history of the region: a directory of snapshots
and segments. Each restore or recovery begins a new one. The *recovery key* decrypts the snapshots and segments.

This package writes, checks, prunes and replays the archive (docs/internals/decisions/archive.md).
"""
