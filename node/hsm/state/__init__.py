"""An HSM cluster member's stored state and its replication. `hsm init` or `join` creates it, and the server uses it.

secrets.py           the encrypted secrets, and the layout of the data directory
record_store.py      the database of signed records
replicated_state.py  verifies and merges records
restriction_records.py  revocations and other restrictions that no concurrent update can undo
user_records.py      a user's record, with deletions and password resets applied
adoption.py          switches to a new CA after a rotation
rotation_attempts.py refuses new members while a CA rotation may still take effect
set_aside.py         the updates set aside after a CA rotation, for the officer's review
retired_cas.py       which certificates from earlier CAs stay valid
expiries.py          the effective expiry of client certificates
member_tls.py        the member's own certificate
peer_connections.py  exchanges records with the other members
durability.py        when a revocation counts as done, and when a member may have missed one
counts.py            the number of objects of each kind
member_reports.py    each member's version of the link protocol
key_material.py      the copies of custom key stores' keys in the token
objects.py           application keys and certificates, their index, and the keys' copies in the token
masking_keys.py      generates masking keys, and gives them to every member
certificates.py      client certificates and their revocations
log.py               the member's audit log; `log_files.py` is its format
"""
