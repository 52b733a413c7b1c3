"""The handler of the tagging API's GetResources, which finds the account's keys by their tags.

As at AWS, identity policies alone decide it, so the result doesn't depend on key policies. A tool that got no tags for
a key would take it for untagged, and might delete it.

There is no index. Keys are read in the order of their ids, in short slices and past the cache of rows.

Source: Resource Groups Tagging API Reference, "GetResources".
"""

import re
from dataclasses import dataclass, field
from typing import Final

import msgspec

from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.authorisation.sharing import owns_key
from keycluster.cluster.schema.keys.records import KeyRecord, account_key_row, key_row
from keycluster.cluster.schema.records import Table, decode_record
from keycluster.cluster.types import KeyId
from keycluster.cluster.wire.access import (
    ComplianceDetails,
    GetResourcesRequest,
    GetResourcesResponse,
    ResourceTag,
    ResourceTagMapping,
)
from keycluster.cluster.wire.errors import (
    InvalidMarkerException,
    InvalidParameterException,
)
from keycluster.cluster.wire.key_ids import is_key_id
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.slow import SliceDone, authorised_once
from keycluster.node.kms.serving.handlers.pagination import Listing, give, take

RESOURCES_MAX: Final = 100
TAGS_PER_PAGE: Final = range(100, 501)
PAGE_KEYS: Final = 1_000
PAGE_ROW_BYTES: Final = 2 << 20
"""A page ends once it has read `PAGE_KEYS` keys, or this much of their rows."""
RESPONSE_BYTES: Final = 384 << 10
SLICE_KEYS: Final = 16
SLICE_BYTES: Final = 64 << 10

_KEY_TYPES: Final = frozenset({"kms", "kms:key"})
_RESOURCE_TYPE: Final = re.compile(r"[a-z0-9-]+(:\S+)?", re.ASCII)
_COMPLIANT: Final = ComplianceDetails(noncompliant_keys=(), keys_with_noncompliant_values=(), compliance_status=True)
"""There are no tag policies, so every key complies."""


@dataclass(slots=True)
class _Progress:
    after: str
    """The id of the last key that was read."""
    named: list[KeyId] | None
    """The sorted ids from the request's ARNs, or None if it has none."""
    filters: list[tuple[str, frozenset[str]]]
    keys: int = 0
    row_bytes: int = 0
    found: list[ResourceTagMapping] = field(default_factory=list)
    found_tags: int = 0
    found_bytes: int = 0
    is_full: bool = False


def get_resources(call: Invocation, request: GetResourcesRequest) -> GetResourcesResponse:
    authorised_once(call, None, call.authorise)
    node, listing = call.node, Listing(call.operation.name, call.caller)
    kept = {} if call.computed is None else call.computed
    if _Progress not in kept:
        kept[_Progress] = _begin(call, request, listing)
    progress: _Progress = kept[_Progress]
    if not progress.is_full:
        _read_slice(call, request, progress)
    token = ""
    if _next_keys(call, progress, limit=1):
        if not progress.is_full:
            raise SliceDone
        if progress.named is not None:  # Callers don't expect a second page, and would miss its tags.
            raise InvalidParameterException(f"The keys' tags exceed {RESPONSE_BYTES:,} bytes. Give fewer ARNs.")
        token = give(node.keyring, node.region_record.generation, listing, progress.after)
    return GetResourcesResponse(pagination_token=token, resource_tag_mapping_list=tuple(progress.found))


def _begin(call: Invocation, request: GetResourcesRequest, listing: Listing) -> _Progress:
    _check(request)
    try:
        after = take(call.node.keyring, listing, request.pagination_token) if request.pagination_token else ""
    except InvalidMarkerException:
        raise InvalidParameterException("The PaginationToken is invalid. Start again without it.") from None
    named = None
    if request.exclude_compliant_resources or _KEY_TYPES.isdisjoint(request.resource_type_filters or _KEY_TYPES):
        named = list[KeyId]()
    elif request.resource_arn_list is not None:
        prefix = key_arn(call.node.region_record, call.caller.account, "")
        names = {arn.removeprefix(prefix) for arn in request.resource_arn_list if arn.startswith(prefix)}
        named = sorted(KeyId(name) for name in names if is_key_id(name))
    return _Progress(after, named, [(one.key or "", frozenset(one.values or ())) for one in request.tag_filters or ()])


def _check(request: GetResourcesRequest) -> None:
    """Raises InvalidParameterException for a mistake that the types of the fields don't rule out."""
    sizes = request.resources_per_page, request.tags_per_page
    is_paged = request.pagination_token or sizes != (None, None)
    if request.resource_arn_list is not None and (request.tag_filters or request.resource_type_filters or is_paged):
        raise InvalidParameterException("ResourceARNList can't be combined with filters or pagination parameters")
    if any(not arn.startswith("arn:") or arn.count(":") < 5 for arn in request.resource_arn_list or ()):
        raise InvalidParameterException("ResourceARNList must contain only ARNs")
    if request.resources_per_page is not None and not 1 <= request.resources_per_page <= RESOURCES_MAX:
        raise InvalidParameterException(f"ResourcesPerPage must be from 1 to {RESOURCES_MAX}")
    if request.tags_per_page is not None and request.tags_per_page not in TAGS_PER_PAGE:
        raise InvalidParameterException(f"TagsPerPage must be from {TAGS_PER_PAGE[0]} to {TAGS_PER_PAGE[-1]}")
    if any(one.key is None for one in request.tag_filters or ()):
        raise InvalidParameterException("Each of TagFilters must have a Key")
    if not all(map(_RESOURCE_TYPE.fullmatch, request.resource_type_filters or ())):
        raise InvalidParameterException("Each of ResourceTypeFilters must be SERVICE or SERVICE:TYPE, such as kms:key")
    if request.exclude_compliant_resources and not request.include_compliance_details:
        raise InvalidParameterException("ExcludeCompliantResources requires IncludeComplianceDetails")


def _next_keys(call: Invocation, progress: _Progress, *, limit: int) -> list[KeyId]:
    if progress.named is not None:
        return [key_id for key_id in progress.named if key_id > progress.after][:limit]
    account = call.caller.account
    last = account_key_row(account, KeyId(progress.after))
    rows = call.node.view.scan(Table.ACCOUNT_KEYS, prefix=account.encode(), after=last, limit=limit)
    return [KeyId(row[len(account) :].decode()) for row, _ in rows]


def _read_slice(call: Invocation, request: GetResourcesRequest, progress: _Progress) -> None:
    view, until = call.node.view, progress.row_bytes + SLICE_BYTES
    for key_id in _next_keys(call, progress, limit=SLICE_KEYS):
        # The index comes first, so that the work doesn't reveal whether another account has a key with this id.
        is_own = progress.named is None or owns_key(view, call.caller.account, key_id)
        row = view.get(Table.KEYS, key_row(key_id)) if is_own else None
        if row is not None and not _add(call, request, progress, decode_record(row, KeyRecord)):
            progress.is_full = True
            return
        progress.after = key_id
        progress.keys += 1
        progress.row_bytes += len(row or b"")
        progress.is_full = progress.named is None and (
            len(progress.found) == (request.resources_per_page or RESOURCES_MAX)
            or progress.keys == PAGE_KEYS
            or progress.row_bytes >= PAGE_ROW_BYTES
        )
        if progress.is_full or progress.row_bytes >= until:
            return


def _add(call: Invocation, request: GetResourcesRequest, progress: _Progress, key: KeyRecord) -> bool:
    """Adds the key to the page if it matches. Returns False if its tags don't fit, which one key's always do."""
    tags = dict(key.tags)
    if not tags or not all(name in tags and (not values or tags[name] in values) for name, values in progress.filters):
        return True
    mapping = ResourceTagMapping(
        resource_arn=key_arn(call.node.region_record, key.account, key.key_id),
        tags=tuple(ResourceTag(key=name, value=value) for name, value in key.tags),
        compliance_details=_COMPLIANT if request.include_compliance_details else None,
    )
    progress.found_tags += len(tags)
    progress.found_bytes += len(msgspec.msgpack.encode(mapping))
    if progress.found_bytes > RESPONSE_BYTES or progress.found_tags > (request.tags_per_page or progress.found_tags):
        return False
    progress.found.append(mapping)
    return True


HANDLERS: Final[dict[str, Handler]] = {"GetResources": get_resources}
