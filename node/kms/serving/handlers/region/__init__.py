"""Request handlers for the region itself: nodes, accounts, time, backups and its own keys."""
