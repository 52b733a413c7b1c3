"""Checks that disabled material neither decrypts nor encrypts, and that no other material is refused as disabled.

Disabling is regional, so the history must be that of one region. A call that overlaps a write, or follows one whose
outcome is unknown, may have either result.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from keycluster.cluster.crypto.blob import parse_blob
from keycluster.cluster.state_machine.keys.descriptions import key_material_id
from keycluster.cluster.wire.errors import KMSInvalidStateException
from keycluster.simulations.checkers.history import NEVER, Call, Outcome, OutcomeKind, outcome_of, refused
from keycluster.simulations.runs import Failure

CHECKER: Final = "disabled-material"
MATERIAL_DISABLED: Final = "KMSInvalidStateException (disabled material)"


def material_of(blob: bytes) -> str:
    """Returns the `KeyMaterialId` of a blob under a key outside custom key stores."""
    parsed = parse_blob(blob)
    return key_material_id(parsed.key_id, parsed.backing_key_id)


def outcome_with_material(error: Exception) -> Outcome:
    """Like `outcome_of`, but tells disabled material from the key states that have the same error code."""
    is_material = isinstance(error, KMSInvalidStateException) and " key material " in error.message
    return refused(MATERIAL_DISABLED) if is_material and "is disabled" in str(error) else outcome_of(error)


def check_materials(calls: Sequence[Call]) -> list[Failure]:
    writes: dict[tuple[str, str | None], list[Call]] = {}
    for call in calls:
        if call.kind in (OutcomeKind.OK, OutcomeKind.UNKNOWN):
            if call.operation in ("DisableKeyMaterial", "EnableKeyMaterial"):
                writes.setdefault((call.operation, call.arguments["KeyMaterialId"]), []).append(call)
            elif call.operation == "ScheduleKeyDeletion":
                writes.setdefault((call.operation, call.key), []).append(call)
    failures = []
    for call in calls:
        for material in _materials_in(call):
            disables = writes.get(("DisableKeyMaterial", material), [])
            enables = writes.get(("EnableKeyMaterial", material), [])
            # A replica that is deleted and created again begins without disabled material.
            may_be_new = any(one.began < call.ended for one in writes.get(("ScheduleKeyDeletion", call.key), []))
            if call.is_ok and not may_be_new and (write := _in_force(disables, enables, call)) is not None:
                failures.append(_failure(call, f"used the material that #{write.number} has disabled"))
            elif not call.is_ok and not any(_may_hold(one, enables, call) for one in disables):
                failures.append(_failure(call, f"was refused, although material {material} is enabled"))
    return failures


def _materials_in(call: Call) -> Iterator[str]:
    """Yields the materials that a call has used, or the one for which a Decrypt was refused."""
    if call.operation == "Decrypt" and call.code == MATERIAL_DISABLED:
        yield material_of(call.arguments["CiphertextBlob"])
    for members in (call.arguments, call.value) if call.is_ok else ():
        if "CiphertextBlob" in members:
            yield material_of(members["CiphertextBlob"])


def _in_force(disables: Iterable[Call], enables: Sequence[Call], use: Call) -> Call | None:
    """Returns a DisableKeyMaterial that had returned before the use, and that nothing can have undone."""
    for disable in disables:
        is_undone = any(one.began < use.ended and _end_of(one) > disable.began for one in enables)
        if _end_of(disable) < use.began and not is_undone:
            return disable
    return None


def _may_hold(disable: Call, enables: Iterable[Call], use: Call) -> bool:
    is_undone = any(one.began > _end_of(disable) and _end_of(one) < use.began for one in enables)
    return disable.began < use.ended and not is_undone


def _end_of(write: Call) -> int:
    return write.ended if write.is_ok else NEVER


def _failure(call: Call, problem: str) -> Failure:
    return Failure(CHECKER, f"{call.describe()}: {problem}", call.returned_ns)
