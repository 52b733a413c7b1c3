"""Request handlers for multi-Region keys."""

import re
from hashlib import sha256
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from keycluster.cluster.authorisation.policy import default_policy
from keycluster.cluster.schema import limits
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.keys.records import KeyRecord, load_key
from keycluster.cluster.schema.multi_region.records import (
    ROW_PREFIX,
    load_update,
    material_ids,
    may_lack_admissions,
    related_keys,
)
from keycluster.cluster.schema.multi_region.replicas import (
    AcceptSingleCopy,
    DropReplica,
    PromoteReplica,
    ReadmitReplica,
    ReplicateKey,
    UpdatePrimaryRegion,
)
from keycluster.cluster.schema.records import StateReader, Table
from keycluster.cluster.state_machine.keys.descriptions import current_material_id
from keycluster.cluster.state_machine.multi_region.settle import shared_of
from keycluster.cluster.types import ClusterTime, KeyId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import error_of
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.kms.serving.handlers.keys.policies import authorised_policy, check_new_policy
from keycluster.node.kms.serving.handlers.keys.tags import checked_tags
from keycluster.node.kms.upkeep.consensus.interface import ServerConsensus
from keycluster.node.kms.upkeep.multi_region.problems import lost_copy_of, problems_of

WAIT_S_MAX: Final = 3.0
FIRST_POLL_S: Final = 0.01
POLL_S_MAX: Final = 0.2
RELATED_KEYS_PAGE_DEFAULT: Final = 100
_STRING_OR_SPACE: Final = re.compile(r'("(?:[^"\\]|\\.)*")|\s+')
CROSS_REGION_WRITES: Final = ("ReplicateKey", "UpdatePrimaryRegion")
"""The other region records these calls too, under the request id in their command."""


def replicate_key(call: Invocation, request: wire.ReplicateKeyRequest) -> ReplicateKey:
    limits.check_description(request.description or "")
    tags = checked_tags(request.tags or ())
    # A key stores the default policy as None, and the replica's region compares its new key with this request (M11).
    is_default = request.policy == default_policy(call.caller.account, call.node.region_record.partition)
    bypasses = bool(request.bypass_policy_lockout_safety_check)
    body = ReplicateKey(
        request.key_id,
        request.replica_region,
        request.description or "",
        None if is_default else request.policy,
        tags,
        bypasses,
        call.request_id,
    )
    if request.policy is not None:  # A replica may copy its primary's statements.
        check_new_policy(call, request.policy, lambda: authorised_policy(call, request.key_id, body))
    return body


def update_primary_region(call: Invocation, request: wire.UpdatePrimaryRegionRequest) -> UpdatePrimaryRegion:
    return UpdatePrimaryRegion(request.key_id, request.primary_region, call.request_id)


async def promote_replica(
    node: OperatorContext, call: OperatorCall[admin.PromoteReplicaRequest]
) -> admin.PromoteReplicaResponse:
    response = await node.propose(call, PromoteReplica(KeyId(call.request.key_id)))
    return msgspec.msgpack.decode(response, type=admin.PromoteReplicaResponse)


async def drop_replica(
    node: OperatorContext, call: OperatorCall[admin.DropReplicaRequest]
) -> admin.DropReplicaResponse:
    response = await node.propose(call, DropReplica(KeyId(call.request.key_id), call.request.replica_region))
    return msgspec.msgpack.decode(response, type=admin.DropReplicaResponse)


async def readmit_replica(
    node: OperatorContext, call: OperatorCall[admin.ReadmitReplicaRequest]
) -> admin.ReadmitReplicaResponse:
    request = call.request
    body = ReadmitReplica(KeyId(request.key_id), request.replica_region, request.region_id or "")
    response = await node.propose(call, body)
    return msgspec.msgpack.decode(response, type=admin.ReadmitReplicaResponse)


async def accept_single_copy(
    node: OperatorContext, call: OperatorCall[admin.AcceptSingleCopyRequest]
) -> admin.AcceptSingleCopyResponse:
    response = await node.propose(call, AcceptSingleCopy(KeyId(call.request.key_id)))
    return msgspec.msgpack.decode(response, type=admin.AcceptSingleCopyResponse)


async def list_related_keys(
    node: OperatorContext, call: OperatorCall[admin.ListRelatedKeysRequest]
) -> admin.ListRelatedKeysResponse:
    return await node.read(lambda view: related_keys_page(view, call.request, node.context.consensus.cluster_time()))


async def wait_for_other_region(consensus: ServerConsensus, body: Body | None, deadline: float) -> None:
    """Waits until a committed call has taken effect in the other region, and raises that region's refusal.

    If the region is slow or unreachable, the call succeeds and takes effect later. Other commands don't wait.
    """
    if not isinstance(body, ReplicateKey | UpdatePrimaryRegion):
        return
    now, pause = trio.current_time(), FIRST_POLL_S
    with trio.move_on_after(min(WAIT_S_MAX, (deadline - now) / 2)):
        while not _is_finished(consensus.view, body):
            await trio.sleep(pause)
            pause = min(pause * 1.25, POLL_S_MAX)


def _is_finished(state: StateReader, body: ReplicateKey | UpdatePrimaryRegion) -> bool:
    key = load_key(state, KeyId(body.key.rpartition("/")[2]))
    if key is None or (shared := key.multi_region) is None:
        return True
    config = shared.config
    if isinstance(body, ReplicateKey):
        region = body.replica_region
        has_failed, has_succeeded = region not in config.members, shared.related_in(region).is_complete
    else:
        region = body.primary_region
        has_failed = config.primary != region
        has_succeeded = config.handover is None and load_update(state, region, key.key_id) is None
    if has_failed and config.refusal is not None and config.refusal.region == region:
        raise error_of(config.refusal.code, f"Region {region} refused: {config.refusal.message}")
    return has_failed or has_succeeded


def related_keys_page(
    state: StateReader, request: admin.ListRelatedKeysRequest, now: ClusterTime | None
) -> admin.ListRelatedKeysResponse:
    limit = request.limit or RELATED_KEYS_PAGE_DEFAULT
    after, is_incomplete = request.marker or "", bool(request.include_unlisted) and may_lack_admissions(state)
    if is_incomplete or request.with_settings or request.include_single_copies:  # No index has these keys.
        rows = state.scan(Table.KEYS, prefix=ROW_PREFIX, after=max(after.encode(), ROW_PREFIX), limit=limit + 1)
        key_ids = [KeyId(row.decode()) for row, _ in rows]
    else:
        key_ids = related_keys(state, request.related_region, after=after, limit=limit + 1)
    keys = (key for key_id in key_ids[:limit] if (key := load_key(state, key_id)) is not None)
    entries = tuple(
        replace(
            _related_key_entry(state, key, request.related_region, now, is_outdated=is_incomplete),
            settings=_settings(key, request.related_region) if request.with_settings else None,
        )
        for key in keys
        if is_incomplete or request.with_settings or _is_requested(key, request)
    )
    return admin.ListRelatedKeysResponse(keys=entries, next_marker=key_ids[limit - 1] if key_ids[limit:] else None)


def _settings(key: KeyRecord, other_region: str) -> admin.ReplicaSettings:
    policy = _STRING_OR_SPACE.sub(r"\1", key.policy or "")
    for region in (shared_of(key).region, other_region):
        policy = re.sub(rf'("arn:[^:"]*:[^:"]*:){re.escape(region)}:', r"\1:", policy)
    return admin.ReplicaSettings(
        aliases=key.aliases,
        policy_sha256=sha256(policy.encode()).hexdigest(),
        materials=len(material_ids(key)),
        current_material_id=current_material_id(key),
    )


def _is_requested(key: KeyRecord, request: admin.ListRelatedKeysRequest) -> bool:
    shared, region = shared_of(key), request.related_region
    if request.include_single_copies and lost_copy_of(key) == region:
        return True
    return region in (shared.known_regions if request.include_unlisted else shared.others)


def _related_key_entry(
    state: StateReader, key: KeyRecord, region: str, now: ClusterTime | None, *, is_outdated: bool
) -> admin.RelatedKeyEntry:
    shared = shared_of(key)
    is_dropped = shared.roster is not None and shared.roster.entry(region).is_dropped
    problems = (one.describe(shared.region) for one in problems_of(state, key) if one.region in ("", region))
    return admin.RelatedKeyEntry(
        key_id=key.key_id,
        account=key.account,
        primary_region=shared.config.primary,
        is_rotating=any(held.is_bound for held in key.held),
        key_state=(key.state if now is None else key.state_at(now)).value,
        is_listed=region in shared.others and not is_dropped and not shared.is_stray(region),
        is_dropped=is_dropped,
        may_be_outdated=is_outdated,
        problem="; ".join(problems) or None,
        is_single_copy=lost_copy_of(key) == region or None,
    )


HANDLERS: Final[dict[str, Handler]] = {"ReplicateKey": replicate_key, "UpdatePrimaryRegion": update_primary_region}

OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "PromoteReplica": promote_replica,
    "DropReplica": drop_replica,
    "ReadmitReplica": readmit_replica,
    "AcceptSingleCopy": accept_single_copy,
    "ListRelatedKeys": list_related_keys,
}
