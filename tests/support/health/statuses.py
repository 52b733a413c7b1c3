"""The statuses of a healthy region of three voters, for tests of states that take hours to reach."""

from keycluster.cluster.wire.admin import (
    BackupExposure,
    BackupStatus,
    MemberStatus,
    NodeCondition,
    NodeInspection,
    NodeStatusResponse,
    PeerDial,
)

NAMES = ("n1", "n2", "n3")
NOW = 1_800_000_000.0


def member(name, *, role="voter", az=None, host=None):
    address = f"{host or name}:7800"
    return MemberStatus(node_id=name, az=az or name, role=role, state="active", native_address=address, aws_address="")


def condition(**changes):
    inspection = NodeInspection(trail_on_machine=False, archive_on_machine=False, clear_shares=())
    fields = {"peers_connected": NAMES, "clock_offset_seconds": 0.0, "disk_free_bytes": 1 << 40}
    fields |= {"peer_dials": tuple(PeerDial(node_id=name) for name in NAMES), "log_sync_seconds": 0.001}
    return NodeCondition(**fields | {"inspection": inspection, "release": "0.6.0", "commit": "a1"} | changes)


def backups(**changes):
    fields = {"recovery_key": "k", "records_backups": True, "last_backup": NOW, "key_stores": ()}
    return BackupStatus(**fields | {"exposure": BackupExposure(keys=0, materials=0)} | changes)


def status(node, **changes):
    fields = {"leader": "n1", "term": 2, "applied_index": 50_000, "serving": True, "cluster_time": NOW}
    fields |= {"members": tuple(map(member, NAMES)), "condition": condition(), "backups": backups()}
    return NodeStatusResponse(region="r", node_id=node, az=node, settled_index=0, **fields | changes)
