"""Tokens behind a PKCS #11 module: SoftHSM2 or a vendor's.

token.py       `Pkcs11Token`, the token that an HSM node opens
worker_pool.py the pool of worker processes that load the module: queue, batches, deadlines, restarts
messages.py    requests to the workers, and their responses
worker.py      a worker's main loop; the modules below run in the worker
key_admin.py   generates and imports keys, and performs the security officer's operations
key_user.py    encrypts and decrypts
probe.py       tests which required features a module has; `probe_checks.py` is its part in the worker
objects.py     keys as token objects, and authentication of the node's own keys
templates.py   the attributes that keep keys secret

The `application_*.py` modules manage and use crypto users' keys. `oaep.py` adds RSA-OAEP variants that a module lacks.
`node/common/pkcs11/` has the bindings.
"""
