"""Invariants of a group of replicas: Raft's safety properties, leases, contract 2, and quiescence at the end."""
