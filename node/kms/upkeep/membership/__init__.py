"""Cluster membership: founding a region, joining and leaving it, address changes, and choosing the voters."""
