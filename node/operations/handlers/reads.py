"""Control-plane reads: handlers that describe and list. A response is sent once every serving node has applied the
state that it read (rule L10).

Lists of an account's keys and aliases read one row more than a page, never a whole table. A key's aliases, tags and
rotations are found through its record. A page begins after the last entry of the previous page (pagination.py). An
entry that is created or deleted between two pages may or may not appear, but no other entry is skipped or repeated.
"""

from collections.abc import Callable
from typing import Final, TypeVar

from msgspec.structs import replace

from keycluster.cluster.authorisation.policy import POLICY_NAME, default_policy
from keycluster.cluster.authorisation.principal_names import shown_policy
from keycluster.cluster.authorisation.resolve import alias_arn, key_arn
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.schema import limits
from keycluster.cluster.schema.import_commands import expiration_model
from keycluster.cluster.schema.key_stores import (
    AWS_CLOUDHSM,
    KEY_STORES_MAX,
    KeyStoreRecord,
    hsm_clusters_of,
    key_stores_of,
    load_hsm_cluster,
)
from keycluster.cluster.schema.records import (
    DELETION_STATES,
    AliasRecord,
    BackingKey,
    KeyRecord,
    MemberState,
    RotationType,
    Table,
    account_key_row,
    alias_row,
    decode_record,
    load,
    load_authority,
    load_key_use,
    load_members,
)
from keycluster.cluster.state_machine.describe import key_material_id, key_metadata, unix_seconds
from keycluster.cluster.state_machine.key_material import material_state
from keycluster.cluster.types import SECOND, KeyId
from keycluster.cluster.wire import hsm_clusters, nodes
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import (
    CustomKeyStoreNotFoundException,
    UnsupportedOperationException,
    ValidationException,
)
from keycluster.node.audit.cloudtrail import uuid_text
from keycluster.node.identity.pki import AuthorityName, to_pem
from keycluster.node.operations.framework.invocation import Invocation
from keycluster.node.operations.handlers.pagination import Listing, Page, give, take

T = TypeVar("T")

_SERVING: Final = (MemberState.ACTIVE, MemberState.REMOVING)
_ROTATION_TYPES: Final = {RotationType.AUTOMATIC: "AUTOMATIC", RotationType.ON_DEMAND: "ON_DEMAND"}


def describe_key(call: Invocation, request: wire.DescribeKeyRequest) -> wire.DescribeKeyResponse:
    """Describes a key. This is the only control-plane operation whose KeyId may be an alias."""
    key = call.resolve(request.key_id)
    call.check_state(key)
    metadata = key_metadata(key.record, call.node.region_record, call.node.view, call.node.consensus.cluster_time())
    return wire.DescribeKeyResponse(key_metadata=metadata)


def list_keys(call: Invocation, request: wire.ListKeysRequest) -> wire.ListKeysResponse:
    """Lists the account's own keys. Keys of other accounts are never listed, so only `ResourceOwners` SELF has any."""
    call.authorise()
    if request.resource_owners is not None and "SELF" not in request.resource_owners:
        return wire.ListKeysResponse(keys=(), truncated=False)
    listing = Listing("ListKeys", call.caller)
    after = _position(call, listing, request.marker)
    limit = _page_size(request.limit, limits.KEYS_PAGE_DEFAULT, limits.KEYS_PAGE_MAX)
    prefix = call.caller.account.encode()
    rows = call.node.view.scan(
        Table.ACCOUNT_KEYS,
        prefix=prefix,
        after=None if after is None else account_key_row(call.caller.account, KeyId(after)),
        limit=limit + 1,
    )
    key_ids = [row[len(prefix) :].decode() for row, _ in rows]
    page = _page(call, listing, key_ids, limit, position=str)
    region = call.node.region_record
    entries = (wire.KeyListEntry(key_id=id_, key_arn=key_arn(region, call.caller.account, id_)) for id_ in page.entries)
    return wire.ListKeysResponse(keys=tuple(entries), next_marker=page.next_marker, truncated=page.truncated)


def list_aliases(call: Invocation, request: wire.ListAliasesRequest) -> wire.ListAliasesResponse:
    """Lists the account's aliases, or with a KeyId those of one key. In both cases only identity policies can grant the
    permission."""
    call.authorise()
    key = None if request.key_id is None else call.own_record(request.key_id)
    listing = Listing("ListAliases", call.caller, "" if key is None else key.key_id)
    after = _position(call, listing, request.marker)
    limit = _page_size(request.limit, limits.ALIASES_PAGE_DEFAULT, limits.ALIASES_PAGE_MAX)
    found = _key_aliases(call, key, after) if key is not None else _account_aliases(call, after, limit + 1)
    page = _page(call, listing, found, limit, position=_alias_name)
    return wire.ListAliasesResponse(
        aliases=tuple(_alias_entry(call, name, alias) for name, alias in page.entries),
        next_marker=page.next_marker,
        truncated=page.truncated,
    )


_NamedAlias = tuple[str, AliasRecord]


def _account_aliases(call: Invocation, after: str | None, count: int) -> list[_NamedAlias]:
    prefix = call.caller.account.encode()
    start = None if after is None else alias_row(call.caller.account, after)
    rows = call.node.view.scan(Table.ALIASES, prefix=prefix, after=start, limit=count)
    return [(row[len(prefix) :].decode(), decode_record(alias, AliasRecord)) for row, alias in rows]


def _key_aliases(call: Invocation, key: KeyRecord, after: str | None) -> list[_NamedAlias]:
    return [(name, _alias(call, key, name)) for name in key.aliases if after is None or name > after]


def _alias(call: Invocation, key: KeyRecord, name: str) -> AliasRecord:
    alias = load(call.node.view, Table.ALIASES, alias_row(key.account, name), AliasRecord)
    if alias is None:
        raise InvariantBroken(f"key {key.key_id} names alias {name}, which doesn't exist")
    return alias


def _alias_name(named: _NamedAlias) -> str:
    return named[0]


def _alias_entry(call: Invocation, name: str, alias: AliasRecord) -> wire.AliasListEntry:
    return wire.AliasListEntry(
        alias_name=name,
        alias_arn=alias_arn(call.node.region_record, call.caller.account, name),
        target_key_id=alias.key_id,
        creation_date=unix_seconds(alias.created),
        last_updated_date=unix_seconds(alias.updated),
    )


def list_resource_tags(call: Invocation, request: wire.ListResourceTagsRequest) -> wire.ListResourceTagsResponse:
    key = call.record(request.key_id)
    listing = Listing("ListResourceTags", call.caller, key.key_id)
    after = _position(call, listing, request.marker)
    limit = _page_size(request.limit, limits.TAGS_PAGE_DEFAULT, limits.TAGS_PAGE_MAX)
    left = [tag for tag in key.tags if after is None or tag[0] > after]
    page = _page(call, listing, left, limit, position=lambda tag: tag[0])
    return wire.ListResourceTagsResponse(
        tags=tuple(wire.Tag(tag_key=tag_key, tag_value=value) for tag_key, value in page.entries),
        next_marker=page.next_marker,
        truncated=page.truncated,
    )


def get_key_policy(call: Invocation, request: wire.GetKeyPolicyRequest) -> wire.GetKeyPolicyResponse:
    key = call.record(request.key_id)
    if request.policy_name not in (None, POLICY_NAME):
        raise ValidationException("Invalid policy name", reason=f"The only name is {POLICY_NAME}.")
    policy = key.policy
    if policy is None:
        policy = default_policy(key.account, call.node.region_record.partition)
    return wire.GetKeyPolicyResponse(
        policy=shown_policy(call.node.view, policy, key.policy_names), policy_name=POLICY_NAME
    )


def list_key_policies(call: Invocation, request: wire.ListKeyPoliciesRequest) -> wire.ListKeyPoliciesResponse:
    """Lists a key's only policy name. There is just one page, so no response has a marker."""
    key = call.record(request.key_id)
    after = _position(call, Listing("ListKeyPolicies", call.caller, key.key_id), request.marker)
    return wire.ListKeyPoliciesResponse(policy_names=() if after == POLICY_NAME else (POLICY_NAME,), truncated=False)


def get_key_rotation_status(
    call: Invocation, request: wire.GetKeyRotationStatusRequest
) -> wire.GetKeyRotationStatusResponse:
    """Returns the rotation status. It is reported as off while the key is pending deletion, but the setting is kept."""
    key = call.record(request.key_id)
    arn = key_arn(call.node.region_record, key.account, key.key_id)
    started = next((unix_seconds(one.created) for one in key.held if one.rotation is RotationType.ON_DEMAND), None)
    if key.rotation_next is None or key.state in DELETION_STATES:
        return wire.GetKeyRotationStatusResponse(
            key_rotation_enabled=False, key_id=arn, on_demand_rotation_start_date=started
        )
    return wire.GetKeyRotationStatusResponse(
        key_rotation_enabled=True,
        key_id=arn,
        rotation_period_in_days=key.rotation_period_days,
        next_rotation_date=unix_seconds(key.rotation_next),
        on_demand_rotation_start_date=started,
    )


def list_key_rotations(call: Invocation, request: wire.ListKeyRotationsRequest) -> wire.ListKeyRotationsResponse:
    """Lists rotations, oldest first. The key's first material is left out unless the caller asks for all material."""
    key = call.record(request.key_id)
    if request.include_key_material is not None and key.spec != SYMMETRIC_DEFAULT:
        raise UnsupportedOperationException(f"IncludeKeyMaterial is not valid for a key with KeySpec {key.spec}")
    scope = request.include_key_material or "ROTATIONS_ONLY"
    listing = Listing(f"ListKeyRotations/{scope}", call.caller, key.key_id)
    after = _position(call, listing, request.marker)
    limit = _page_size(request.limit, limits.ROTATIONS_PAGE_DEFAULT, limits.ROTATIONS_PAGE_MAX)
    shown = [
        backing
        for backing in key.materials
        if scope == "ALL_KEY_MATERIAL" or not (backing.held or backing.rotation is RotationType.INITIAL)
    ]
    left = shown if after is None else shown[_index_after(shown, after) :]
    page = _page(call, listing, left, limit, position=lambda backing: backing.id.hex())
    return wire.ListKeyRotationsResponse(
        rotations=tuple(_rotation_entry(call, key, backing) for backing in page.entries),
        next_marker=page.next_marker,
        truncated=page.truncated,
    )


def _index_after(shown: list[BackingKey], position: str) -> int:
    """Returns the index after the backing key in a marker. It is stable, because backing keys are only appended."""
    return next((index + 1 for index, backing in enumerate(shown) if backing.id.hex() == position), len(shown))


def _rotation_entry(call: Invocation, key: KeyRecord, backing: BackingKey) -> wire.RotationsListEntry:
    rotated = backing.rotation is not RotationType.INITIAL and not backing.held
    entry = wire.RotationsListEntry(
        key_id=key.key_id,
        key_material_id=key_material_id(key.key_id, backing.id),
        key_material_state=material_state(key, backing),
        rotation_date=unix_seconds(backing.created) if rotated else None,
        rotation_type=_ROTATION_TYPES.get(backing.rotation) if rotated else None,
    )
    if key.imported is None:
        return entry
    entry = replace(entry, key_material_description=backing.description)
    if not backing.is_usable(call.node.now()):
        return replace(entry, import_state="PENDING_IMPORT")
    valid_to = None if backing.valid_to is None else unix_seconds(backing.valid_to)
    return replace(
        entry, import_state="IMPORTED", expiration_model=expiration_model(backing.valid_to), valid_to=valid_to
    )


def get_key_last_usage(call: Invocation, request: wire.GetKeyLastUsageRequest) -> wire.GetKeyLastUsageResponse:
    """Returns the key's newest use, from the replicated state or from this node's own unreported uses.

    There is no tracking start date until all nodes are upgraded, because older ones don't report key usage.
    """
    key, region = call.record(request.key_id), call.node.region_record
    told, own = load_key_use(call.node.view, key.key_id), call.node.uses.last(key_arn(region, key.account, key.key_id))
    use = own if told is None or (own is not None and own.time > told.time) else told
    return wire.GetKeyLastUsageResponse(
        key_id=key.key_id,
        key_last_usage=wire.KeyLastUsageData()
        if use is None
        else wire.KeyLastUsageData(
            operation=use.operation,
            timestamp=use.time // SECOND,  # Whole seconds, to match the audit record.
            cloud_trail_event_id=uuid_text(use.event),
            kms_request_id=uuid_text(use.request) if use.request else None,
        ),
        tracking_start_date=unix_seconds(max(key.created, region.uses_since)) if region.uses_since else None,
        key_creation_date=unix_seconds(key.created),
    )


def describe_custom_key_stores(
    call: Invocation, request: wire.DescribeCustomKeyStoresRequest
) -> wire.DescribeCustomKeyStoresResponse:
    """Describes the account's stores in the order of their ids, or the one that is named."""
    call.authorise()
    if request.custom_key_store_id is not None and request.custom_key_store_name is not None:
        raise ValidationException("You can specify a CustomKeyStoreId or a CustomKeyStoreName, but not both")
    wanted = request.custom_key_store_id or request.custom_key_store_name
    listing = Listing("DescribeCustomKeyStores", call.caller, wanted or "")
    after = _position(call, listing, request.marker)
    found = [
        store
        for store in key_stores_of(call.node.view, call.caller.account)
        if wanted in (None, store.store_id if request.custom_key_store_id is not None else store.name)
    ]
    if wanted is not None and not found:
        raise CustomKeyStoreNotFoundException(f"There is no custom key store {wanted}")
    left = [store for store in found if after is None or store.store_id > after]
    limit = _page_size(request.limit, KEY_STORES_MAX, KEY_STORES_MAX)
    page = _page(call, listing, left, limit, position=lambda store: store.store_id)
    return wire.DescribeCustomKeyStoresResponse(
        custom_key_stores=tuple(_key_store_entry(call, store) for store in page.entries),
        next_marker=page.next_marker,
        truncated=page.truncated,
    )


def _key_store_entry(call: Invocation, store: KeyStoreRecord) -> wire.CustomKeyStoresListEntry:
    cluster = load_hsm_cluster(call.node.view, store.account, store.cluster_id)
    if cluster is None:
        raise InvariantBroken(f"{store} uses {store.cluster_id}, which isn't registered")
    return wire.CustomKeyStoresListEntry(
        custom_key_store_id=store.store_id,
        custom_key_store_name=store.name,
        cloud_hsm_cluster_id=store.cluster_id,
        trust_anchor_certificate=to_pem(cluster.trust_anchor),
        connection_state=store.shown_state,
        connection_error_code=store.shown_error,
        creation_date=unix_seconds(store.created),
        custom_key_store_type=AWS_CLOUDHSM,
    )


def list_hsm_clusters(
    call: Invocation, request: hsm_clusters.ListHsmClustersRequest
) -> hsm_clusters.ListHsmClustersResponse:
    call.authorise()
    used_by = {store.cluster_id: store.store_id for store in key_stores_of(call.node.view, call.caller.account)}
    return hsm_clusters.ListHsmClustersResponse(
        hsm_clusters=tuple(
            hsm_clusters.HsmCluster(
                cluster_id=cluster.cluster_id,
                trust_anchor=cluster.trust_anchor,
                hsms=tuple(
                    hsm_clusters.Hsm(node_id=hsm.node, az=hsm.az, address=hsm.address, identity_key=hsm.identity_key)
                    for hsm in cluster.members
                ),
                active=bool(cluster.certificate),
                custom_key_store_id=used_by.get(cluster.cluster_id),
            )
            for cluster in hsm_clusters_of(call.node.view, call.caller.account)
        )
    )


def _position(call: Invocation, listing: Listing, marker: str | None) -> str | None:
    return None if marker is None else take(call.node.keyring, listing, marker)


def _page_size(asked: int | None, default: int, most: int) -> int:
    """The number of entries in a page. A request for more than `most` gets `most`, and a marker for the rest."""
    return default if asked is None else min(asked, most)


def _page(call: Invocation, listing: Listing, found: list[T], limit: int, *, position: Callable[[T], str]) -> Page[T]:
    """The first `limit` entries of `found`. If `found` has more, the page gets a marker."""
    entries = found[:limit]
    if len(found) <= limit:
        return Page(entries, None)
    return Page(entries, give(call.node.keyring, call.node.region_record.generation, listing, position(entries[-1])))


def list_nodes(call: Invocation, request: nodes.ListNodesRequest) -> nodes.ListNodesResponse:
    """Lists the serving members, including those being removed, which serve until they have left."""
    authority = load_authority(call.node.view, AuthorityName.CLIENT)
    return nodes.ListNodesResponse(
        authority=None if authority is None else authority.certificate,
        sealed_by=call.node.sealed_by or None,
        nodes=tuple(
            nodes.RegionNode(
                node_id=member.node,
                az=member.az,
                role=(member.role or member.wanted).value,
                native_address=member.native_address,
                aws_address=member.aws_address,
            )
            for member in load_members(call.node.view)
            if member.state in _SERVING
        ),
    )
