"""Invariants of a group of replicas: Raft's safety properties, leases, no stale responses, and final quiescence."""
