"""The quorum, and the record of custody changes (docs/internals/decisions/custody.md)."""
