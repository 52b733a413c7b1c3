"""The code behind the officer's `keycluster hsm` commands. Servers never import it.

client.py          `Officer`: operations on a running cluster
link.py            a connection that collects approvals, and sends them to the members
member_records.py  copies of the members' signed records, and comparisons between them
relay.py           carries revocations between members that are cut off from each other
deletions.py       checks a deletion of crypto users' keys against each side of a partition
health.py          finds partitions between members, and wrong clocks
suspension.py      finds keys that only a removed member has, and copies them to the cluster
ceremony.py        creates and renews members
restore.py         creates a member from a backup
rotation.py        replaces the CA and the masking keys
backup_client.py   sets the recovery key, and fetches a backup
journal.py         the officer's local list of deletions and revocations
"""

from keycluster.officer.client import Officer, OfficerFailed, Outcome, Responses, living_members, read_status

__all__ = ["Officer", "OfficerFailed", "Outcome", "Responses", "living_members", "read_status"]
