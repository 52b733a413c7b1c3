"""The region's continuous archive: writing, checking, pruning and replaying it (decisions/archive.md)."""
