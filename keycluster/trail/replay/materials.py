"""Prepares audited deletions of imported key material, so that they can be repeated after a restore from a backup.

In two cases, the deletion's own audit record isn't enough, and the key's other records are needed:

- Records in release 0.2.0's format may omit the id of the material. They refer to the key's first material.
- A key was rotated after the backup, and then made unusable by deleting the new material. The restored key still works
  with its old material, so it must be disabled instead.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from keycluster.cluster.schema.keys.imports import NEW_KEY_MATERIAL
from keycluster.cluster.schema.replay.revocations import ROTATED_TO, Revocation
from keycluster.trail.replay.renames import Entry
from keycluster.trail.replay.steps import Step

_KINDS: Final = (Revocation.DELETE_KEY_MATERIAL, Revocation.EXPIRE_KEY_MATERIAL)


@dataclass(slots=True)
class _History:
    """The history of one key's imported material, according to the audit records read so far."""

    has_unnamed: bool = False
    """Whether a trusted audit record named no material, which shows that the key had only one at the time."""
    added: set[str] = field(default_factory=set)
    """The materials that were imported as new after an audit record that named no material (`has_unnamed`)."""
    is_rotated: bool = False
    pending: str = ""


def follow_materials(entries: Sequence[Entry]) -> list[Entry]:
    """Returns the audited writes, normalised so that each version of imported key material has one id throughout.

    That is needed because older audit records omit the id of a key's first material. `entries` must be in time order.
    """
    histories: defaultdict[str, _History] = defaultdict(_History)
    marked = [entry._replace(steps=_follow(entry, histories)) for entry in entries]

    def renamed(step: Step) -> Step:
        history = histories.get(step.target) if step.kind in _KINDS else None
        is_first = history is not None and history.has_unnamed and step.name not in history.added
        return step._replace(name="") if is_first else step

    return [entry._replace(steps=tuple(map(renamed, entry.steps))) for entry in marked]


def _follow(entry: Entry, histories: defaultdict[str, _History]) -> tuple[Step, ...]:
    """Returns the steps that repeat an audited write, such as DeleteImportedKeyMaterial, after a restore.

    The steps are adjusted for any rotation of imported key material since the backup.

    Call this function for each write in time order. It tracks each key's imports and rotations in `histories`.
    """
    record = entry.record
    if record.event.operation == "RotateKeyOnDemand" and entry.is_trusted:
        history = histories[str(record.parameters.get("keyId") or record.event.key).rpartition("/")[2]]
        history.is_rotated, history.pending = True, ""
    if not entry.steps or entry.steps[0].kind not in _KINDS:
        return entry.steps
    (step,) = entry.steps
    history = histories[step.target]
    if entry.is_trusted and not step.name:
        history.has_unnamed = True
    elif entry.is_trusted and record.parameters.get("importType") == NEW_KEY_MATERIAL:
        history.pending = step.name
        if history.has_unnamed:
            history.added.add(step.name)
    is_deletion = step.kind is Revocation.DELETE_KEY_MATERIAL and not step.is_undo
    # The key was rotated after the backup, and deleting the new material made it unusable. The restored key works
    # without that material, so repeating the deletion would do nothing. `ROTATED_TO` disables the key instead.
    if is_deletion and history.is_rotated and step.name not in ("", history.pending):
        return (step._replace(value=ROTATED_TO),)
    return entry.steps
