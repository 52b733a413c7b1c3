"""Application keys and the crypto users that own them (docs/hsm/applications.md).

objects.py       the replicated keys and certificates, their index, and the keys' copies in the token
keys.py          the operations on them, with ownership checks and limits
checks.py        validates an operation's input before it reaches the token
crypto_users.py  crypto users, and the connections of their applications
masking_keys.py  gives every member the masking keys for application keys
commands.py      the handlers for the requests of `cluster/wire/hsm_applications.py`
"""
