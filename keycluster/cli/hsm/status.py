"""`hsm status`: each member's health, its objects, and the partitions between members."""

import argparse
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from keycluster.cli.common.hsm_tenant import NOT_REACHED, OfficerSession, follow_rotation
from keycluster.cli.common.output import Output, printable
from keycluster.cli.common.store_status import verified_line
from keycluster.cli.hsm.backup_report import state_json, state_lines
from keycluster.cli.hsm.device_key import device_json, key_json, missing_keys
from keycluster.cli.hsm.expiries import expiry_warnings
from keycluster.cluster.environment import Environment
from keycluster.cluster.types import SECOND, NodeId
from keycluster.cluster.wire.hsm_officer import HsmStatus
from keycluster.node.hsm.state.retired_cas import MISSED_ROTATION
from keycluster.node.hsm.state.rotation_attempts import open_attempt_text
from keycluster.node.hsm.tenant import KnownCluster
from keycluster.officer import Officer, OfficerFailed, Responses
from keycluster.officer.health import clock_skews, find_partitions, settled_statuses

SKEW_S_MAX: Final = 30


class _Health(NamedTuple):
    responses: dict[NodeId, HsmStatus | str]
    """Each member's status, or the reason why it gave none."""
    partitions: Mapping[NodeId, Collection[NodeId]]
    removed: Responses[HsmStatus]
    """The responses of the members that haven't confirmed their removal."""
    skews: Mapping[NodeId, int]
    rotation: str = ""
    """Advice on an unfinished rotation of the cluster's CA, if there is one."""


def status(options: argparse.Namespace, output: Output) -> int:
    """Prints the status of each member of the HSM cluster.

    Returns exit status 1 if a member isn't serving, if two reachable members are disconnected from each other, or if a
    removed member still has its keys.

    Also returns 1 while a rotation of the cluster's CA is unfinished, or no member can use a needed device key.
    """
    health = _collect(options)
    rows = [_row(node, response, health.partitions.get(node, ())) for node, response in health.responses.items()]
    value = _health_json(health)
    output.table(["MEMBER", "AZ", "STATE", "TOKEN", "KEYS", "SCARCE", "LOG"], rows, value=value)
    if not output.json:
        _print_details(health, value, output)
    return NOT_REACHED if _needs_attention(value) else 0


def _collect(options: argparse.Namespace) -> _Health:
    async def act(officer: Officer, _known: KnownCluster, environment: Environment) -> _Health:
        await follow_rotation(officer, save=lambda _: None)  # Saving would disturb a rotation that is running.
        with suppress(OfficerFailed):  # The table shows the reason.
            await officer.learn_members()
        statuses = await settled_statuses(officer)
        removed, skews = await officer.check_unconfirmed(), await clock_skews(officer, statuses, environment.clock)
        return _Health(statuses, find_partitions(statuses), removed, skews)

    session = OfficerSession(options)
    health = session.run(act, settles=False)
    return health._replace(rotation=_unfinished_rotation(session, health.responses))


def _unfinished_rotation(session: OfficerSession, responses: Mapping[NodeId, HsmStatus | str]) -> str:
    if session.tenant.is_rotating:
        return "a rotation is unfinished: run `keycluster hsm rotate --resume --backup FILE`"
    if coordinators := {node for one in responses.values() if isinstance(one, HsmStatus) for node in one.coordinators}:
        return printable(open_attempt_text(min(coordinators)))
    if session.tenant.proposed is not None:
        return "a rotation was interrupted: start or remove the members that are down, and run it again"
    return ""


def _trouble(response: HsmStatus) -> str:
    of_device = "its device key is unavailable" if response.device_keys.trouble else ""  # A warning has the reason.
    return response.trouble or response.token_trouble or of_device


def _row(node: NodeId, response: HsmStatus | str, cut_off: Collection[NodeId]) -> list[str]:
    if isinstance(response, str):
        return [node, "", response, "", "", "", ""]
    state = _trouble(response) or (f"serves, but is CUT OFF from {', '.join(cut_off)}" if cut_off else "serves")
    token = f"{response.token_kind} {response.token_label}"
    log = f"{response.log_entries:,} {response.log_head.hex()[:16]}"
    return [node, response.az, state, token, f"{response.keys:,}", f"{response.scarce:,}", log]


def _health_json(health: _Health) -> dict[str, Any]:
    received, missing = health.removed.received, health.removed.missing
    responding = {*received, *(node for node, reason in missing.items() if MISSED_ROTATION in reason)}
    return {
        "Members": [_member_json(node, health) for node in health.responses],
        "Partitioned": bool(health.partitions),
        "UnconfirmedRemovals": [{"Node": node, "Responds": node in responding} for node in (*received, *missing)],
        "ExpiryWarnings": expiry_warnings(health.responses.values()),
        "IsRotating": bool(health.rotation),
        "MissingDeviceKeys": [key_json(key) for key in missing_keys(health.responses)],
    }


def _needs_attention(value: Mapping[str, Any]) -> bool:
    return (
        any(value[name] for name in ("Partitioned", "IsRotating", "MissingDeviceKeys"))
        or any(member["Trouble"] for member in value["Members"])
        or any(removal["Responds"] for removal in value["UnconfirmedRemovals"])
    )


def _print_details(health: _Health, value: Mapping[str, Any], output: Output) -> None:
    _print_counts({node: each for node, each in health.responses.items() if isinstance(each, HsmStatus)}, output)
    print("", *state_lines(health.responses), sep="\n")
    _print_stores(value["Members"])
    _print_key_files(value["Members"])
    _print_skews(health.skews)
    for warning in value["ExpiryWarnings"]:
        print(f"warning: {warning}")
    if health.partitions:
        print("\nthe cluster is partitioned: a member that is cut off may serve users and keys that were revoked")
        print("repair the network between the members, or stop the member that is cut off")
    _print_unconfirmed(health.removed)
    if health.rotation:
        print(f"\n{health.rotation}")


def _print_stores(members: Sequence[Mapping[str, Any]]) -> None:
    print("\n" + printable(verified_line({member["Node"]: member.get("StoreVerified") for member in members})))
    for member in members:
        for warning in filter(None, (member.get("StoreWarning"), member.get("LogWarning"))):
            print(printable(f"warning: {member['Node']}: {warning}"))


def _print_key_files(members: Sequence[Mapping[str, Any]]) -> None:
    for member in members:
        for path in member.get("KeyFilesOnDataDisk", ()):
            text = (
                f"the seal's key file {path} is on the data disk, so whoever gets that disk gets every key. Replace "
                "that seal with `keycluster seal change`, and erase the file"
            )
            print(printable(f"warning: {member['Node']}: {text}"))


def _print_skews(skews: Mapping[NodeId, int]) -> None:
    for node, skew_s in skews.items():
        if abs(skew_s) > SKEW_S_MAX:
            side = "ahead of" if skew_s > 0 else "behind"
            print(printable(f"warning: {node}: its clock is {abs(skew_s):,} s {side} this machine's"))


def _print_unconfirmed(removed: Responses[HsmStatus]) -> None:
    if removed.received or removed.missing:
        print()
    for node in removed.received:
        print(printable(f"{node} was removed, but STILL HAS ITS KEYS: run `keycluster hsm remove {node}` again"))
    for node, reason in removed.missing.items():
        advice = f"run `keycluster hsm remove {node}` when it can be reached, or with --forget if it is gone"
        if MISSED_ROTATION in reason:
            advice = "it STILL HAS ITS KEYS, and obeys the retired CA. Reconnect it to a member, or erase it"
        print(printable(f"{node} hasn't confirmed its removal, and may still be serving ({reason}): {advice}"))


def _print_counts(statuses: Mapping[NodeId, HsmStatus], output: Output) -> None:
    """Prints a table of the number of objects of each kind on each member."""
    counts = {node: each.counts for node, each in statuses.items()}
    kinds = dict.fromkeys(kind for each in counts.values() for kind in each)
    rows = [
        [printable(kind.replace("_", " ")), *(f"{each[kind]:,}" if kind in each else "" for each in counts.values())]
        for kind in kinds
    ]
    if rows:
        print()
        output.table(["OBJECTS", *counts], rows, value=None)


def _member_json(node: NodeId, health: _Health) -> dict[str, Any]:
    if isinstance(response := health.responses[node], str):
        return {"Node": node, "Trouble": response}
    peers = [each for each in response.members if each.node != response.node and not each.is_removed]
    return {
        "ClusterId": response.cluster_id,
        "Node": response.node,
        "Az": response.az,
        "Trouble": _trouble(response),
        "Token": {
            "Kind": response.token_kind,
            "Label": response.token_label,
            "Model": response.token_model,
            "Serial": response.token_serial,
        },
        "Keys": response.keys,
        "ScarceKeys": response.scarce,
        "ClientsExpire": {kind.title().replace("_", ""): time for kind, time in response.client_expiries_s.items()},
        **state_json(response.backups),
        **device_json(response),
        "LinkVersion": response.link_version,
        "Reaches": [each.node for each in peers if each.is_reached],
        "Log": {"Entries": response.log_entries, "Head": response.log_head.hex()},
        "LogWarning": response.log_warning,
        "StoreVerified": response.store_verified / SECOND or None,
        "StoreWarning": response.store_warning,
        "KeyFilesOnDataDisk": list(response.key_files_on_data_disk),
        "Counts": {kind.title().replace("_", ""): count for kind, count in response.counts.items()},
        "UnsyncedSeconds": {each.node: round(each.unsynced_s, 1) for each in peers},
        "CutOffFrom": list(health.partitions.get(node, ())),
        "ClockSkewSeconds": health.skews.get(node),
    }
