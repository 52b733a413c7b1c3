"""Backups (docs/hsm/backups.md) and quorum approval (docs/hsm/quorum.md) of an HSM cluster.

approvals.py        signs and verifies approvals
descriptions.py     describes a request to the officers who approve it
quorum.py           a member's gate for the officer's requests
officer_link.py     the officer's side: collects approvals, and sends them to the members
recovery_key.py     generates and opens the recovery key
backup_format.py    the backup file
commands.py         the handlers for the requests of `cluster/wire/hsm_custody.py`
backup_client.py    the officer's side: sets the recovery key, and fetches a backup
journal.py          the tenant directory's list of deletions and revocations
restore.py          the ceremony that creates a member from a backup
"""
