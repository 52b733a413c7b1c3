"""Supervised actors, and the limits by which tasks and processes share a node's resources."""
