"""The rows, commands and operations for the replay of revocations after a restore."""
