"""The settings and the validation that `node/kms/config.py` and `node/hsm/config.py` share."""
