"""Request handlers for the recovery from a theft."""
