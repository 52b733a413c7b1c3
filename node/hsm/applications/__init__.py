"""Crypto users and their keys, which applications use directly instead of through KMS (docs/hsm/applications.md).

keys.py          the operations on keys and certificates (`node/hsm/state/objects.py`), with ownership checks and limits
checks.py        validates an operation's input before it reaches the token
restrictions.py  enforces the PKCS #11 flags that restrict an object, such as CKA_DESTROYABLE
shares.py        the labels and ids under which a user sees the keys that are shared with it
user_options.py  the PKCS #11 mechanisms that are off until the officer allows them for a user
crypto_users.py  crypto users, and the connections of their applications
commands.py      the handlers for the requests of `cluster/wire/hsm_applications.py`
"""
