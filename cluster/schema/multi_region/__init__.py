"""The rows, commands and operations for multi-Region keys and the links between regions."""
