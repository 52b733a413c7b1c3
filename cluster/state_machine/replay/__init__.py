"""Applies the commands for the replay of revocations after a restore."""
