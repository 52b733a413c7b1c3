"""Backups, quorum approval and rotation of an HSM cluster (docs/hsm/).

quorum_record.py    reads which M of N officers must approve a request
descriptions.py     describes a request to the officers who approve it
quorum.py           enforces that approval on an HSM node
recovery_key.py     generates and opens the recovery key
backup_format.py    the backup file
snapshots.py        takes the snapshot for a backup
coverage.py         counts the keys that no backup has
backup_store.py     the names and the retention of automatic backups
automatic.py        writes and checks automatic backups
rotation.py         the handlers for the requests of `cluster/wire/hsm_rotation.py`
commands.py         the handlers for the requests of `cluster/wire/hsm_custody.py`

The officer's side is in `keycluster/officer/`.
"""
