"""Describes the state of each member's backups, for `hsm status` and `hsm backup …`."""

from collections.abc import Iterator, Mapping
from typing import Any

from keycluster.cli.common.output import printable
from keycluster.cli.hsm.device_key import device_json, device_lines
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm_custody import BackupState
from keycluster.cluster.wire.hsm_officer import HsmStatus

Statuses = Mapping[NodeId, HsmStatus | str]


def backup_states(statuses: Statuses) -> dict[NodeId, BackupState]:
    return {node: each.backups for node, each in statuses.items() if isinstance(each, HsmStatus) and each.backups}


def state_json(state: BackupState | None) -> dict[str, Any]:
    if state is None:
        return {"KeysWithoutBackup": None}
    automatic = {"Place": state.place, "KeepDays": state.keep_days, "Trouble": state.trouble, "Warning": state.warning}
    return {
        "KeysWithoutBackup": state.keys_without_backup,
        "KeysWithOldMaterial": state.exposed_keys,
        "DecryptOnlyKeys": state.decrypt_only_keys,
        "AutomaticBackups": automatic if state.place else None,
    }


def states_json(statuses: Statuses) -> dict[str, Any]:
    states = backup_states(statuses)
    return {
        "Members": [
            {"Node": node, **state_json(states.get(node)), **device_json(each)} for node, each in statuses.items()
        ]
    }


def state_lines(statuses: Statuses) -> list[str]:
    states = backup_states(statuses)
    # A member in trouble may lack keys, or have set some aside.
    unknown = [node for node, each in statuses.items() if isinstance(each, str) or each.trouble or not each.backups]
    lines = list(_setting_lines(states))
    if count := max((each.keys_without_backup for each in states.values()), default=0):
        is_due = all(each.is_automatic for each in states.values())
        lines.append(
            f"{'keys that await the next backup' if is_due else 'warning: keys that no backup has'}: {count:,}"
        )
    elif states and not unknown:
        lines.append("every key is in a backup")
    if count := max((each.decrypt_only_keys for each in states.values()), default=0):
        lines.append(
            f"key store keys that only decrypt: {count:,}. They encrypt again after the next backup, if all members "
            "serve and have room for more keys"
        )
    if unknown:
        lines.append(f"not checked: whether a backup has all keys of {', '.join(unknown)}")
    return [*map(printable, lines), *old_material_lines(statuses), *device_lines(statuses)]


def old_material_lines(statuses: Statuses) -> list[str]:
    count = max((each.exposed_keys for each in backup_states(statuses).values()), default=0)
    text = (
        f"warning: key store keys that still encrypt with material from before the rotation: {count:,}. They switch "
        "with the next backup, if all members serve and have room for more keys"
    )
    return [text] if count else []


def _setting_lines(states: Mapping[NodeId, BackupState]) -> Iterator[str]:
    settings: dict[str, list[NodeId]] = {}
    for node, state in states.items():
        text = f"go to {state.place}, and stay for {state.keep_days} days"
        settings.setdefault(text if state.place else "are off: see `keycluster hsm backup enable`", []).append(node)
    for text, nodes in settings.items():
        yield f"automatic backups {text}" if len(settings) == 1 else f"automatic backups of {', '.join(nodes)} {text}"
    for node, state in states.items():
        if state.trouble or state.warning:
            yield f"warning: {node}: automatic backups: {state.trouble or state.warning}"
