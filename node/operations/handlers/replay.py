"""Prepares the command of a ReplayRevocation, which repeats a revocation after a restore from a backup.

Narrowing a stored policy, so that it no longer allows the revoked access, is too slow for `apply`. The proposing node
does it.
"""

from functools import partial
from hashlib import sha256

import trio
from msgspec.structs import replace

from keycluster.cluster.authorisation.principal_names import current_arn, with_renamed_principals
from keycluster.cluster.policies import PolicyKind, read_policy
from keycluster.cluster.policies.budget import SERVING
from keycluster.cluster.schema.identities import BY_ID_SINCE
from keycluster.cluster.schema.records import RegionRecord, StateReader
from keycluster.cluster.schema.replay_commands import USER_BY_ID, ReplayRevocation, Revocation
from keycluster.cluster.state_machine.apply_replay import POLICY_KINDS, StoredPolicy, stored_policy
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ValidationException
from keycluster.node.policy_narrowing.narrowing import NO_POLICY, Narrowing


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
    restored, deleted = _with_current_principals(view, stored, kind)
    later = with_renamed_principals(body.value or NO_POLICY, partial(_resolved, view))
    narrow = Narrowing(kind, region.partition, key_arn=stored.resource).narrow
    narrowed = await trio.to_thread.run_sync(partial(narrow, restored, later, deleted=deleted), abandon_on_cancel=True)
    body = replace(body, replaces=sha256(stored.text.encode()).digest())
    if narrowed == restored:  # Nothing is revoked, so the principals keep their unique ids.
        return replace(body, narrowed=stored.text)
    return replace(body, narrowed=narrowed, rebinds=bool(stored.unique_ids) and region.version >= BY_ID_SINCE)


def _resolved(view: StateReader, arn: str) -> str:
    """Returns the current ARN of a user that is named by its unique id, if the backup has that user."""
    return current_arn(view, arn, arn.partition(USER_BY_ID)[2]) or arn


def _with_current_principals(view: StateReader, stored: StoredPolicy, kind: PolicyKind) -> tuple[str, set[str]]:
    """Returns the policy with its principals' current ARNs, and the ARNs in it that stand for nobody."""
    names = read_policy(stored.text, kind, SERVING.for_stored_policy()).names if stored.text else ()
    current = {arn: now for arn, unique_id in stored.unique_ids if (now := current_arn(view, arn, unique_id))}
    # A placeholder account keeps a deleted principal apart from a user that has taken its name.
    deleted = {one.arn: one.arn.replace(one.account, "000000000000", 1) for one in names if one.arn not in current}
    renamed = current | deleted
    return with_renamed_principals(stored.text, lambda arn: renamed.get(arn, arn)), set(deleted.values())
