"""A node's data directory, and the daily work on its databases."""
