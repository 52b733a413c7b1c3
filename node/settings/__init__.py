"""The settings and the validation that `node/config.py` and `node/hsm/config.py` share."""
