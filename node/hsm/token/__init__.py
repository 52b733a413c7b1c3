"""Tokens: the devices that hold an HSM node's keys. `interface.py` defines their interface."""
