"""Certificates (`pki.py`) and recovery keys (`recovery_key.py`), of regions and of HSM clusters."""
