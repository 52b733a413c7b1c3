"""The row, commands and operations for the region's guardrail, and for resetting a key's policy."""

from typing import Annotated, ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.invariant import require
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import AfterRestore, Effect, SentBy, no_details, read, size_only, write
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.schema.records import ONLY_ROW, Record, StateReader, Table, load
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.types import ClusterTime, KeyId
from keycluster.cluster.versions import Since


class GuardrailRecord(Record, frozen=True):
    policy: str
    updated: ClusterTime


def load_guardrail(state: StateReader, region: RegionRecord) -> GuardrailRecord | None:
    if not region.has_guardrail:
        return None
    guardrail = load(state, Table.GUARDRAIL, ONLY_ROW, GuardrailRecord)
    # If damage hid the row, the node would allow all that it forbids (security.md, 5).
    require(guardrail is not None, """the guardrail's row is missing: see "Damaged store" in the runbook""")
    return guardrail


class SetGuardrail(Body, frozen=True, tag=135):
    """Replaces the guardrail, or with None removes it."""

    since: ClassVar[int] = features.ACCOUNTS.since

    policy: str | None
    losses: Annotated[str, Since(features.GUARDRAIL_CHANGES.since)] = ""
    """Lines that tell the officers which access would end. The proposer computes them, because that takes seconds."""


class ResetKeyPolicy(Body, frozen=True, tag=136):
    """An operator gives a key of any account the default policy."""

    since: ClassVar[int] = features.ACCOUNTS.since

    key_id: KeyId


DECLARATIONS: Final = (
    read(
        operator_operation(
            "GetGuardrail", "Returns the region's guardrail.", custody=False, scopes=(Scope.READ,), shown=()
        ),
        recorded=(),
        resources=(),
    ),
    read(
        operator_operation(
            "PreviewGuardrail",
            "Lists the access that a new guardrail would end, in all accounts (paginated).",
            custody=False,
            scopes=(),
            shown=(),
            is_daily=False,
        ),
        recorded=(),
        resources=(),
    ),
    write(
        SetGuardrail,
        operator_operation(
            "SetGuardrail",
            "Replaces or removes the policy of Deny statements that applies to all accounts.",
            custody=True,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"policy": lambda body: body.policy or ""},
        resources=(),
        details=no_details,
        restore=AfterRestore(
            Effect.BOTH,
            has_steps=True,
            advice="the replay removes no statement: set the last guardrail again if it had fewer",
        ),
    ),
    write(
        ResetKeyPolicy,
        operator_operation(
            "ResetKeyPolicy",
            "Gives a key of any account the default policy, so that its account can manage it again.",
            custody=True,
            scopes=(),
            shown=("Arn",),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"key_id": lambda body: body.key_id},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(
            Effect.BOTH, has_steps=True, advice="the replay only narrows the key's policy: reset it again"
        ),
    ),
)
