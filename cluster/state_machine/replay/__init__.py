"""Applies the commands that repeat, in a restored region, the revocations of access made after its backup."""
