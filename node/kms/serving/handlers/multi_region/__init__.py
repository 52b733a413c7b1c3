"""Request handlers for multi-Region keys and the links between regions."""
