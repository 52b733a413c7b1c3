"""Request handlers for the replay of revocations after a restore."""
