"""The catalogue of an HSM node's metrics. `make api` writes the same table to docs/reference/metrics.md.

Anyone who can reach the port can read the metrics, so no label names a key, a user or a client.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm_custody import BackupState
from keycluster.cluster.wire.hsm_device_keys import DeviceKeyState
from keycluster.cluster.wire.hsm_officer import Counted
from keycluster.node.common.monitoring.metric import Kind, Labels, Metric, Times

PREFIX: Final = "keycluster_hsm_"


@dataclass(frozen=True, slots=True)
class HsmSnapshot:
    """The values of one scrape. The catalogue below describes them."""

    identity: Labels
    is_ready: bool
    is_token_failing: bool
    is_log_failing: bool
    is_log_cut_early: bool
    lacks_keys: bool
    is_rotation_unfinished: bool
    requests: Mapping[Labels, int]
    reachable: Mapping[NodeId, bool]
    unsynced_s: Mapping[NodeId, float]
    azs: int
    reachable_azs: int
    key_store_keys: int
    application_objects: int
    objects: Mapping[str, int]
    cut_off_limit_s: float | None
    keys_in_one_az: int
    scarce_keys: int
    certificates_remaining_s: Mapping[str, float]
    disk_free_bytes: int | None
    verification_age_s: float
    seals: Mapping[str, float]
    has_recovery_key: bool
    backup_age_s: float | None
    backups: BackupState
    device_keys: DeviceKeyState


def _gauge(name: str, text: str, read: Callable[[HsmSnapshot], float | None]) -> Metric[HsmSnapshot]:
    """Defines a gauge without labels. It is omitted while its value is None."""

    def values(snapshot: HsmSnapshot) -> Mapping[Labels, float | Times]:
        value = read(snapshot)
        return {} if value is None else {(): value}

    return Metric(PREFIX + name, text, Kind.GAUGE, (), values)


def _gauges(
    name: str, text: str, label: str, read: Callable[[HsmSnapshot], Mapping[NodeId, float] | Mapping[str, float]]
) -> Metric[HsmSnapshot]:
    def values(snapshot: HsmSnapshot) -> Mapping[Labels, float | Times]:
        return {(key,): value for key, value in read(snapshot).items()}

    return Metric(PREFIX + name, text, Kind.GAUGE, (label,), values)


HSM_METRICS: Final[tuple[Metric[HsmSnapshot], ...]] = (
    Metric(
        PREFIX + "node_info",
        "Always 1. The labels identify the member, its kind of token, its release and the commit of its code",
        Kind.GAUGE,
        ("node", "az", "token", "release", "commit"),
        lambda now: {now.identity: 1},
    ),
    _gauge("ready", "1 if the member can serve requests, as reported by `/ready`", lambda now: now.is_ready),
    Metric(
        PREFIX + "requests_total",
        "Requests by operation and outcome, as in the member's log. The outcome is empty for a successful request",
        Kind.COUNTER,
        ("operation", "outcome"),
        lambda now: now.requests,
    ),
    _gauge(
        "token_failing",
        "1 if the token can't be opened or used, or a device key that encrypts is unavailable",
        lambda now: now.is_token_failing or bool(now.device_keys.trouble),
    ),
    _gauge(
        "device_keys_unavailable",
        "Needed device keys that this member can't use, including replaced ones",
        lambda now: sum(bool(each.trouble) for each in now.device_keys.keys),
    ),
    _gauge(
        "keys_without_device_key",
        "Keys of custom key stores that still encrypt without the current device key. 0 if the cluster has none",
        lambda now: now.device_keys.keys_without_current,
    ),
    _gauge("log_failing", "1 if the log can't be written, so that requests fail", lambda now: now.is_log_failing),
    _gauge(
        "log_cut_early",
        "1 for 30 days after a shortage of disk space has cost log entries that were younger than `log_days`",
        lambda now: now.is_log_cut_early,
    ),
    _gauges("member_reachable", "1 if this member is connected to the other", "member", lambda now: now.reachable),
    _gauges(
        "member_unsynced_seconds",
        "Time since this member last had all of the other's records, or since it started. Normally at most 5",
        "member",
        lambda now: now.unsynced_s,
    ),
    _gauge("keys_missing", "1 if the token couldn't import keys that other members have", lambda now: now.lacks_keys),
    _gauge(
        "rotation_unfinished",
        "1 if this member doesn't yet wrap new keys under the masking keys of the last rotation",
        lambda now: now.is_rotation_unfinished,
    ),
    _gauge("azs", "AZs that have a member. Every member stores every key", lambda now: now.azs),
    _gauge(
        "azs_reachable",
        "AZs that this member is connected to, including its own. Creating a key needs two",
        lambda now: now.reachable_azs,
    ),
    _gauge(
        "keys",
        "Keys of custom key stores, and the key that encrypts KMIP objects",
        lambda now: now.key_store_keys,
    ),
    _gauge("keys_in_one_az", "Those of the keys that aren't known to be in two AZs", lambda now: now.keys_in_one_az),
    _gauge(
        "application_objects",
        "Application keys, certificates, public keys and data objects",
        lambda now: now.application_objects,
    ),
    _gauges(
        "objects",
        f"Objects on this member, by kind: {', '.join(f'`{kind}`' for kind in Counted)}",
        "kind",
        lambda now: now.objects,
    ),
    _gauge(
        "cut_off_limit_seconds",
        "The setting `cut_off_seconds`. Absent if the member serves without limit while it is cut off",
        lambda now: now.cut_off_limit_s,
    ),
    _gauge(
        "keys_scarce",
        "Keys for which this member has used more than half of its encryption budget",
        lambda now: now.scarce_keys,
    ),
    _gauges(
        "certificate_remaining_seconds",
        "Time until a certificate expires: the node's own (`member`), the cluster's (`ca`), or the first unrevoked "
        "one of a `crypto_user`, a `kmip_client` or a logged-in `region`. A rotation's renewal deadline counts",
        "certificate",
        lambda now: now.certificates_remaining_s,
    ),
    _gauges(
        "seals",
        "The node's seals by the result of their last test: `ok`, `failed` or `untested`",
        "state",
        lambda now: now.seals,
    ),
    _gauge("disk_free_bytes", "Free space on the data directory's disk", lambda now: now.disk_free_bytes),
    _gauge(
        "store_verification_age_seconds",
        "Time since the start of the last verification that the store passed. It is verified daily",
        lambda now: now.verification_age_s,
    ),
    _gauge(
        "recovery_key",
        "1 if the cluster has a recovery key. Without one it can't be backed up",
        lambda now: now.has_recovery_key,
    ),
    _gauge(
        "backup_age_seconds",
        "Time since the last backup, automatic or the officer's. Absent before the first, and after a restore",
        lambda now: now.backup_age_s,
    ),
    _gauge(
        "keys_without_backup",
        "Keys and other objects that aren't known to be in a backup for the current recovery key",
        lambda now: now.backups.keys_without_backup,
    ),
    _gauge(
        "automatic_backup_failing",
        "1 if this member can't store a backup, or find its last one. Absent while automatic backups are off",
        lambda now: bool(now.backups.trouble) if now.backups.place else None,
    ),
)
