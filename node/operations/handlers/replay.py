"""Prepares the command of a ReplayRevocation, which repeats a revocation after a restore from a backup.

Narrowing a stored policy, so that it no longer allows the revoked access, is too slow for `apply`. The proposing node
does it.
"""

from functools import partial
from hashlib import sha256

import trio
from msgspec.structs import replace

from keycluster.cluster.authorisation.resources import owner_of
from keycluster.cluster.policies import PolicyKind, read_policy
from keycluster.cluster.policies.budget import SERVING
from keycluster.cluster.schema.identities import IdentityKind
from keycluster.cluster.schema.records import RegionRecord, StateReader
from keycluster.cluster.schema.replay_commands import ReplayRevocation, Revocation
from keycluster.cluster.state_machine.apply_replay import POLICY_KINDS, current_unique_id, stored_policy
from keycluster.cluster.state_machine.iam_targets import holder_arn
from keycluster.cluster.state_machine.policy_holders import find_holder_by_id
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ValidationException
from keycluster.node.policy_narrowing.narrowing import NO_POLICY, Narrowing
from keycluster.node.policy_narrowing.principals import with_renamed_principals


def replay_command(request: admin.ReplayRevocationRequest) -> ReplayRevocation:
    """Builds a ReplayRevocation command, which `with_narrowed_policy` then completes. Raises ValidationException."""
    try:
        kind = Revocation(request.kind)
    except ValueError:
        raise ValidationException(f"Kind must be one of: {', '.join(Revocation)}") from None
    if request.value is None and POLICY_KINDS.get(kind, PolicyKind.IDENTITY) is not PolicyKind.IDENTITY:
        raise ValidationException(f"{kind} needs a policy as its Value")
    if request.time is None and kind in (Revocation.SCHEDULE_KEY_DELETION, Revocation.EXPIRE_KEY_MATERIAL):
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
    names, bound = (
        read_policy(stored.text, kind, SERVING.for_stored_policy()).names if stored.text else (),
        dict(stored.unique_ids),
    )
    deleted = {named.arn for named in names if current_unique_id(view, named) != bound.get(named.arn, "")}
    renamed = _renamed_users(view, region, {arn: bound[arn] for arn in deleted if arn in bound})
    restored = with_renamed_principals(stored.text, lambda arn: renamed.get(arn, arn))
    deleted -= {*renamed, *renamed.values()}
    narrow = Narrowing(kind, region.partition, key_arn=stored.resource).narrow
    narrowed = await trio.to_thread.run_sync(
        partial(narrow, restored, body.value or NO_POLICY, deleted=deleted), abandon_on_cancel=True
    )
    return replace(body, narrowed=narrowed, replaces=sha256(stored.text.encode()).digest())


def _renamed_users(view: StateReader, region: RegionRecord, unique_ids: dict[str, str]) -> dict[str, str]:
    """Returns the current ARN of each of these users that still exists, by the ARN that the policy has."""
    found = {
        arn: find_holder_by_id(view, AccountId(owner_of(arn)), unique_id)
        for arn, unique_id in unique_ids.items()
        if unique_id.startswith(IdentityKind.USER.value)
    }
    return {arn: holder_arn(region.partition, user) for arn, user in found.items() if user is not None}
