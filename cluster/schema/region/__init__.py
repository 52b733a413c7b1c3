"""The rows, commands and operations for the region itself: nodes, accounts, time, backups and its own keys."""
