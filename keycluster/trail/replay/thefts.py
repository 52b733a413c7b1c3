"""Converts the audit records of the recovery from a theft to steps (rule T9 in decisions/thefts.md)."""

from collections.abc import Iterable
from typing import Final

from keycluster.cluster.schema.replay.revocations import BY_OPERATOR, Revocation
from keycluster.trail.replay.steps import Step, Steps, key_in, text_in, texts_in
from keycluster.trail.replay.writes import WriteRecord


def _dated(kind: Revocation, record: WriteRecord, name: str = "") -> Step:
    return Step(kind, name=name, time=int(record.event.event_time.timestamp()))


def _declare(record: WriteRecord, node: str = "") -> Iterable[Step]:
    return [_dated(Revocation.REPLACE_AUTHORITIES, record), _dated(Revocation.DECLARE_THEFT, record, node)]


def _remove_node(record: WriteRecord) -> Iterable[Step]:
    if record.response.get("theft"):
        return _declare(record, text_in(record.parameters, "nodeId"))
    return [_dated(Revocation.REPLACE_AUTHORITIES, record)] if record.parameters.get("stolen") else []


def _on_materials(*, is_undo: bool) -> Steps:
    return lambda record: [
        Step(Revocation.DISABLE_KEY_MATERIAL, key_in(record), material, BY_OPERATOR, is_undo=is_undo)
        for material in texts_in(record.response, "keyMaterialIds")
    ]


THEFT_STEPS: Final[dict[str, Steps]] = {
    "RemoveNode": _remove_node,
    "DeclareTheft": _declare,
    "LockOut": lambda record: [_dated(Revocation.LOCK_OUT, record)],
    "DisableExposedMaterial": _on_materials(is_undo=False),
    "EnableExposedMaterial": _on_materials(is_undo=True),
}
