"""Checkers for a run. They examine the history of client calls and the bytes that were sent and stored.

history.py          every call with its client, times and outcome
linearizability.py  a linearizability checker for any sequential model
key_model.py        the sequential model of a key's control plane (also alias_model.py, register_model.py)
key_aspects.py      checks one aspect of a key at a time when the full search is too large
currency.py         no stale responses on the data plane (contract 2)
ciphertexts.py      every ciphertext decrypts to the right plaintext
idempotency.py      each request id has one effect
permissions.py      authorisation decisions match the permissions in force
services.py         AWS managed keys are used only through their services
isolation.py        accounts are isolated from each other
refusals.py         every error response has an explanation
secrets.py          no plaintext key material is sent or stored
check.py            runs the history checkers together
"""
