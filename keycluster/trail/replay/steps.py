"""A *step* is one revocation to repeat after a restore. This module also reads the audit records' fields for steps."""

from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Any, Final, NamedTuple

from keycluster.cluster.schema.replay.revocations import BY_OPERATOR, NOUNS, Revocation
from keycluster.trail.replay.writes import WriteRecord

DELETION_DAYS_DEFAULT: Final = 30


class Incomplete(Exception):
    """An audit record lacks a field that is needed to repeat its write after a restore."""

    def __init__(self, missing: str, steps: Iterable[Step] = ()) -> None:
        """`steps` are the write's steps that can be repeated nevertheless."""
        super().__init__(missing)
        self.steps = tuple(steps)


class Step(NamedTuple):
    """One revocation to repeat after a restore, such as disabling a key.

    It has the fields of a ReplayRevocation request.
    """

    kind: Revocation
    target: str = ""
    name: str = ""
    value: str | None = None
    account: str = ""
    time: int | None = None
    is_undo: bool = False
    """Whether the write re-grants the access that this revocation removes. Such a step is never replayed."""

    @property
    def slot(self) -> tuple[str, ...]:
        """Identifies the setting that this revocation changes, such as one key's policy or one alias.

        If several revocations change the same setting, the latest one supersedes the others.
        """
        name = "" if self.kind in (Revocation.NARROW_ISSUER, Revocation.SET_ORGANISATION) else self.name
        target = self.target
        if self.kind in NOUNS or target.startswith(("user/", "role/", "group/")):  # Their names ignore case.
            target, name = target.lower(), name.lower() if self.kind in _CASELESS_NAMES else name
        if self.kind is Revocation.SET_BOUNDARY:
            name = ""
        if self.kind is Revocation.LOCK_OUT:  # The deactivations between two lock-outs need the first one.
            name = f"{self.time}"
        if self.kind is Revocation.RENAME_USER:
            name = "name" if name else "path"
        return _SLOTS.get(self.kind, self.kind), self.account, target, name


_SLOTS: Final = {
    Revocation.CANCEL_KEY_DELETION: Revocation.SCHEDULE_KEY_DELETION,
    Revocation.CANCEL_CLOSURE: Revocation.CLOSE_ACCOUNT,
    Revocation.EXPIRE_KEY_MATERIAL: Revocation.DELETE_KEY_MATERIAL,
    Revocation.NARROW_ISSUER: Revocation.DEREGISTER_ISSUER,
    Revocation.NARROW_BINDING: Revocation.UNBIND_OPERATOR,
    Revocation.DELETE_POLICY: Revocation.NARROW_MANAGED_POLICY,
    Revocation.COPY_POLICY_DENIALS: Revocation.DETACH_POLICY,
    Revocation.COPY_GROUP_DENIALS: Revocation.LEAVE_GROUP,
}
_CASELESS_NAMES: Final = (Revocation.LEAVE_GROUP, Revocation.COPY_GROUP_DENIALS, Revocation.SET_IAM_TAG)

Steps = Callable[[WriteRecord], Iterable[Step]]
"""A function that turns a record into steps. It may raise `Incomplete`."""


def material_step(key_id: str, material_id: str, *, by_operator: bool = False, is_undo: bool = False) -> Step:
    """Returns the step that disables a key's material or, with `is_undo`, the marker of its enabling."""
    value = BY_OPERATOR if by_operator else None
    return Step(Revocation.DISABLE_KEY_MATERIAL, key_id, material_id, value, is_undo=is_undo)


# Fields of records.


def text_in(fields: Any, name: str) -> str:
    value = fields.get(name) if isinstance(fields, dict) else None
    if not isinstance(value, str):
        raise Incomplete(name)
    return value


def texts_in(fields: dict[str, Any], name: str) -> list[str]:
    values = fields.get(name)
    if not isinstance(values, list) or not all(isinstance(value, str) for value in values):
        raise Incomplete(name)
    return values


def key_in(record: WriteRecord, name: str = "keyId") -> str:
    """Returns the id of the KMS key that a write's audit record names.

    No alias has to be resolved, because the API operations handled here don't accept aliases.
    """
    named = record.parameters.get(name) or record.event.key
    if not isinstance(named, str) or not named:
        raise Incomplete(name)
    return named.rpartition("/")[2]


def end_of_window(record: WriteRecord) -> int:
    """Returns the end of the waiting period that a write began, in Unix seconds."""
    days = record.parameters.get("pendingWindowInDays") or DELETION_DAYS_DEFAULT
    if not isinstance(days, int) or not 0 < days <= DELETION_DAYS_DEFAULT:
        raise Incomplete("pendingWindowInDays")
    return int((record.event.event_time + timedelta(days=days)).timestamp())
