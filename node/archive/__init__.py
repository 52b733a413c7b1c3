"""The archive: a continuous backup of a region's snapshots and Raft log, for point-in-time restores.

This package writes, checks, prunes and replays it (docs/internals/decisions/archive.md).
"""
