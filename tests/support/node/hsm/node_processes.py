"""The configuration of HSM node processes."""

CONFIG = """node = "{name}"
az = "{name}"
data = "{name}"
[seal]
kind = "key-file"
path = "{name}.key"
[token]
kind = "software"
[link]
listen = "{address}"
"""
