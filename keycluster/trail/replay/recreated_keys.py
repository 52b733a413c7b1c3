"""Handles a special case of a restore: since the backup, a replica key was deleted and then replicated again.

The restore brings back the old replica, which has the same id and key material as the new one. That material is still
needed, so the deletion isn't repeated. Instead the old replica gets the new one's policy and tags.

The key is left disabled for the operator to review, because the old replica's grants and aliases are back too. They
can't be removed automatically, since the deletion's audit record doesn't name them.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from keycluster.cluster.authorisation.policy import default_policy
from keycluster.cluster.schema.declaration import Effect
from keycluster.cluster.schema.replay.revocations import Revocation
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.arn import Arn
from keycluster.trail.reading.events import CALL
from keycluster.trail.replay.effects import RULES, Rule
from keycluster.trail.replay.renames import Entry
from keycluster.trail.replay.steps import Incomplete, Step
from keycluster.trail.replay.writes import WriteRecord

RECREATION: Final = Rule(
    Effect.BOTH,
    advice="if the backup has the deleted replica with this id, it is kept but disabled: check its grants, aliases, "
    "tags and imported material, then enable it",
)


def follow_recreations(entries: Sequence[Entry]) -> Iterator[Entry]:
    """Yields the audited writes to replay after a restore, with extra actions for writes that recreated a replica.

    A replica key that was deleted and recreated keeps its id, and the restore has brought back the old replica. The
    extra actions cancel the old replica's deletion, apply the new one's policy and tags, and leave the key disabled.
    `entries` must be in time order.
    """
    deleted: set[str] = set()
    recreated: set[str] = set()
    for entry in entries:
        event, steps = entry.record.event, entry.steps
        key_id = event.key.rpartition("/")[2]
        if event.operation == "CreateKey" and event.event_type != CALL and key_id in deleted:
            steps = tuple(_steps(entry.record, key_id))
            if entry.is_trusted and not entry.is_ignored:
                recreated.add(key_id)
        elif event.operation == "EnableKey" and not entry.is_after_restore:  # It didn't enable the earlier grants.
            steps = tuple(step for step in steps if step.target not in recreated)
        deleted.update(step.target for step in steps if step.kind is Revocation.SCHEDULE_KEY_DELETION)
        yield entry._replace(steps=steps)


def is_recreation(entry: Entry) -> bool:
    """Whether this audited write recreated a deleted replica key. `entry` must come from `follow_recreations`."""
    return entry.record.event.operation == "CreateKey" and bool(entry.steps)


def _steps(record: WriteRecord, key_id: str) -> Iterator[Step]:
    yield Step(Revocation.CANCEL_KEY_DELETION, key_id)
    yield Step(Revocation.DISABLE_KEY, key_id)
    policy = record.parameters.get("policy")
    if not isinstance(policy, str):
        partition = arn.partition if (arn := Arn.parse(record.event.key)) else ""
        policy = default_policy(AccountId(record.event.recipient_account_id), partition)
    yield Step(Revocation.NARROW_KEY_POLICY, key_id, value=policy)
    with suppress(Incomplete):  # It has no tags.
        yield from RULES["TagResource"].steps(record)
