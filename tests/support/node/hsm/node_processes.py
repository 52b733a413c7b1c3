"""Configures HSM node processes, and waits for them."""

import time
from typing import Any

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
UNTIL_S = 90


def until(condition: Any) -> None:
    end = time.monotonic() + UNTIL_S
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.05)
