"""Commands that back up and restore a region.

A *backup* is one file with the state at one moment. The *archive* has snapshots and the writes since. The *recovery
key* decrypts both, and *custodians* keep its shares.
"""
