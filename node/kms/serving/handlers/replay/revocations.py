"""Prepares the command of a ReplayRevocation, which repeats a revocation after a restore from a backup.

Narrowing a stored policy, so that it no longer allows the revoked access, is too slow for `apply`. The proposing node
does it.
"""

from collections.abc import Callable, Iterable
from hashlib import sha256
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from keycluster.cluster.authorisation.principal_names import current_arn, with_renamed_principals
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.policies.principal_element import named_identity
from keycluster.cluster.schema import commands
from keycluster.cluster.schema.iam.identities import UNIQUE_ID_PATTERN, load_identity
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.schema.replay.revocations import (
    ADMINISTRATOR_STEPS,
    ROOT_MANAGES,
    UNKNOWN_KIND,
    WITH_ID,
    ReplayRevocation,
    Revocation,
)
from keycluster.cluster.state_machine.iam.identities import current_unique_id
from keycluster.cluster.state_machine.iam.policy_holders import holder_by_id
from keycluster.cluster.state_machine.iam.targets import holder_arn
from keycluster.cluster.state_machine.replay.revocations import (
    POLICY_KINDS,
    find_change,
    stored_policy,
)
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ValidationException
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.kms.serving.policy_narrowing.narrowing import (
    NO_POLICY,
    BoundPolicy,
    Identity,
    Narrowing,
    unique_ids_in,
)

_DATED: Final = (
    Revocation.SCHEDULE_KEY_DELETION,
    Revocation.EXPIRE_KEY_MATERIAL,
    Revocation.SUSPEND_ACCOUNT,
    Revocation.CLOSE_ACCOUNT,
    Revocation.POSTPONE_DELETIONS,
    Revocation.LIMIT_PROFILE_SESSIONS,
    Revocation.DECLARE_THEFT,
    Revocation.LOCK_OUT,
)


async def replay_revocation(
    node: OperatorContext, call: OperatorCall[admin.ReplayRevocationRequest]
) -> admin.ReplayRevocationResponse:
    context, body = node.context, replay_command(call.request)
    commands.check_version(body, context.region_record.version)
    body = await with_narrowed_policy(body, context.view, context.region_record)
    if not call.request.dry_run:
        return msgspec.msgpack.decode(await node.propose(call, body), type=admin.ReplayRevocationResponse)
    change = await node.read(lambda view: find_change(view, context.region_record, body))
    return admin.ReplayRevocationResponse(changed=change is not None, resource=change.resource if change else None)


def replay_command(request: admin.ReplayRevocationRequest) -> ReplayRevocation:
    """Builds a ReplayRevocation command, which `with_narrowed_policy` then completes. Raises ValidationException."""
    try:
        kind = Revocation(request.kind)
    except ValueError:
        raise ValidationException(f"{UNKNOWN_KIND}: {', '.join(Revocation)}") from None
    needs_no_policy = kind is Revocation.NARROW_KEY_POLICY and request.name in ADMINISTRATOR_STEPS
    if (
        request.value is None
        and not needs_no_policy
        and POLICY_KINDS.get(kind, PolicyKind.IDENTITY) is not PolicyKind.IDENTITY
    ):
        raise ValidationException(f"{kind} needs a policy as its Value")
    if request.time is None and kind in _DATED:
        raise ValidationException(f"{kind} needs a Time")
    return ReplayRevocation(
        kind=kind,
        account=request.account or "",
        target=request.target or "",
        name=request.name or "",
        value=request.value,
        time=request.time or 0,
        event_id=request.event_id or "",
    )


async def with_narrowed_policy(body: ReplayRevocation, view: StateReader, region: RegionRecord) -> ReplayRevocation:
    """If the revocation concerns a policy, adds the restricted policy that will replace the stored one. Raises KmsError
    if the stored policy and the revocation's can't be combined."""
    kind = POLICY_KINDS.get(body.kind)
    stored = None if kind is None else stored_policy(view, region, body)
    if kind is None or stored is None:
        return body
    restored = later = _bound(view, region, stored.text, stored.unique_ids)
    if body.value is not None or kind is not PolicyKind.KEY:
        later = _later(view, region, body.value or NO_POLICY)
    narrowing = Narrowing(kind, region.partition, restored, later, stored.resource)
    work: Callable[[], str | None] = narrowing.narrow
    if kind is PolicyKind.KEY and body.name in ADMINISTRATOR_STEPS:
        work = narrowing.with_root_as_administrator if body.name == ROOT_MANAGES else narrowing.check_administrator
    narrowed = await trio.to_thread.run_sync(work, abandon_on_cancel=True)
    body = replace(body, replaces=sha256(stored.text.encode()).digest())
    if narrowed is None:
        return replace(body, narrowed=stored.text)
    return replace(
        body,
        narrowed=narrowed,
        rebinds=bool(stored.unique_ids),
    )


def _later(view: StateReader, region: RegionRecord, text: str) -> BoundPolicy:
    """Binds a replayed policy's principals: by the unique id that follows the ARN, or by name if none does."""
    unique_ids: list[tuple[str, str]] = []

    def bind(principal: str) -> str:
        arn, _, recorded = principal.partition(WITH_ID)
        named = named_identity(arn)
        unique_id = None if named is None else recorded or current_unique_id(view, named)
        if unique_id is not None and UNIQUE_ID_PATTERN.fullmatch(unique_id):
            unique_ids.append((arn, unique_id))
        return arn

    plain = with_renamed_principals(text, bind)
    return _bound(view, region, plain, unique_ids)


def _bound(view: StateReader, region: RegionRecord, text: str, unique_ids: Iterable[tuple[str, str]]) -> BoundPolicy:
    found = ((written, current_arn(view, written, unique_id), unique_id) for written, unique_id in unique_ids)
    identities = {written: Identity(arn, unique_id) for written, arn, unique_id in found if arn}
    for unique_id in sorted(unique_ids_in(text)):  # Conditions on `aws:userid` name principals too.
        if (known := load_identity(view, unique_id)) is not None:
            arn = holder_arn(region.partition, holder_by_id(view, known.account, unique_id))
            identities[unique_id] = Identity(arn, unique_id)
    return BoundPolicy(text, identities)


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {"ReplayRevocation": replay_revocation}
