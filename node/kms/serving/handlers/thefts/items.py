"""Describes a theft, and lists the work that it has left. The items are computed from the rows at each request."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import trio
from msgspec.structs import replace

from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.schema.accounts.records import root_keys_of
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, load_access_key
from keycluster.cluster.schema.iam.identities import UserRecord
from keycluster.cluster.schema.key_stores.records import load_key_store
from keycluster.cluster.schema.keys.records import KeyRecord, KeyState, load_key
from keycluster.cluster.schema.multi_region.records import rotates_itself
from keycluster.cluster.schema.records import StateReader, Table, account_of_row, decode_record
from keycluster.cluster.schema.region.members import load_members
from keycluster.cluster.schema.thefts.records import TheftRecord, load_theft
from keycluster.cluster.state_machine.accounts.register import check_known
from keycluster.cluster.state_machine.keys.descriptions import key_material_id
from keycluster.cluster.state_machine.thefts.bulk_changes import exposed_old_materials, is_rotatable, lacks_root_key
from keycluster.cluster.state_machine.thefts.containment import obstacles, review_token
from keycluster.cluster.types import SECOND, AccountId, KeyId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.admin import TheftItem, TheftItemKind, TheftItemStatus
from keycluster.cluster.wire.errors import InvalidMarkerException
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.node_context import NodeContext
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.kms.serving.handlers.iam.access_keys import last_use_of
from keycluster.node.kms.serving.handlers.keys.last_use import material_last_use, may_be_in_use

STEP_ROWS: Final = 64
"""The rows that are read between two steps of the event loop, which takes a few milliseconds."""
PAGE_STEPS: Final = 32
PAGE_ITEMS: Final = 500
"""A page ends with the row that gives it this many items."""

_ACCOUNT_CHARACTERS: Final = 12


@dataclass(frozen=True, slots=True)
class _Search:
    """Finds the items of one account, or of the whole region."""

    node: NodeContext
    theft: TheftRecord
    account: str
    request: admin.ListTheftItemsRequest | admin.ListOwnTheftItemsRequest

    def step(self, marker: bytes | None) -> tuple[list[TheftItem], bytes | None]:
        """Returns the items of the next rows. A marker has the number of a table in `_TABLES`, and a row's key."""
        items = [] if marker or self.account else self._wanted(self._of_region())
        number, after = (marker[0], marker[1:] or None) if marker else (0, None)
        if after is not None and not after.startswith(self.account.encode()):
            raise InvalidMarkerException("Invalid marker")
        rows_left = STEP_ROWS
        for table, kinds, items_of in _TABLES[number:]:
            if self.request.kinds is None or any(kind in self.request.kinds for kind in kinds):
                for row, stored in self.node.view.scan(
                    table, prefix=self.account.encode(), after=after, limit=rows_left
                ):
                    items += self._wanted(items_of(self, row, stored))
                    rows_left -= 1
                    if not rows_left or len(items) >= PAGE_ITEMS:
                        return items, bytes((number,)) + row
            number, after = number + 1, None
        return items, None

    def _wanted(self, items: Iterable[TheftItem]) -> list[TheftItem]:
        kinds, includes_done = self.request.kinds or TheftItemKind, self.request.includes_done
        return [one for one in items if one.kind in kinds and (includes_done or one.status != TheftItemStatus.DONE)]

    def _item(self, kind: TheftItemKind, subject: str, account: str, advice: str, **fields: Any) -> TheftItem:
        is_accepted = any((kind, name) in self.theft.accepted for name in {"", subject, account})
        return TheftItem(
            kind=kind.value,
            subject=subject or None,
            account=account or None,
            status=(TheftItemStatus.ACCEPTED if is_accepted else TheftItemStatus.OPEN).value,
            advice=advice,
            **fields,
        )

    def _of_region(self) -> Iterator[TheftItem]:
        for kind, subject, advice in obstacles(self.node.view, self.theft):
            yield self._item(kind, subject, "", advice)
        if not self.theft.contained_index:
            yield self._item(TheftItemKind.CUSTODY_REVIEW, "", "", "`keycluster theft rotate` asks for this review")
        advice = "search the trail as docs/incidents/theft.md says, undo the thief's writes, and accept this item"
        yield self._item(TheftItemKind.TRAIL_REVIEW, "", "", advice)

    def of_account(self, row: bytes, _stored: bytes) -> Iterator[TheftItem]:
        view, account = self.node.view, account_of_row(row)
        yield from self._of_access_keys(key for key in root_keys_of(view, account) if key.active)
        if lacks_root_key(view, account):
            yield self._item(TheftItemKind.ROOT, account, account, "run `keycluster theft replace-roots`")

    def of_user(self, _row: bytes, stored: bytes) -> Iterator[TheftItem]:
        """An inactive key counts too, because the user's account can activate it."""
        ids = decode_record(stored, UserRecord).access_keys
        return self._of_access_keys(filter(None, (load_access_key(self.node.view, one) for one in ids)))

    def _of_access_keys(self, keys: Iterable[AccessKeyRecord]) -> Iterator[TheftItem]:
        for key in keys:
            if not self.theft.lock_out or key.lock_outs < self.node.region_record.lock_outs:
                use = last_use_of(self.node, key.access_key_id) if key.identity else None
                yield self._item(
                    TheftItemKind.ACCESS_KEY,
                    key.access_key_id,
                    key.account,
                    "`keycluster theft lock-out` deactivates it",
                    principal=key.principal,
                    last_used=None if use is None else use.time / SECOND,
                )

    def of_key_store(self, row: bytes, _stored: bytes) -> Iterator[TheftItem]:
        store = load_key_store(self.node.view, row[_ACCOUNT_CHARACTERS:].decode())
        if store is not None and self.theft.exposes_secret(store.lock_outs):
            advice = "after the lock-out, have the HSM officer set a new password for kmsuser, and update the store"
            yield self._item(TheftItemKind.KEY_STORE, store.store_id, store.account, advice)

    def of_key(self, row: bytes, _stored: bytes) -> Iterator[TheftItem]:
        # This bypasses the cache, from which a pass over all keys would evict those in use.
        key = load_key(self.node.view, KeyId(row[_ACCOUNT_CHARACTERS:].decode()))
        if key is None or not key.backing_keys:
            return
        regions = () if key.multi_region is None else key.multi_region.known_regions
        # Material without a token is in HSMs, or has been deleted.
        if key.current.token and self.theft.exposes(key.current) and (remedy := _remedy(key)) is not None:
            material = key_material_id(key.key_id, key.current.id) if key.spec == SYMMETRIC_DEFAULT else None
            kind, advice = remedy
            yield self._item(kind, key.key_id, key.account, advice, key_material_id=material, replica_regions=regions)
        # The region can't see whether these are done. Disabling or deleting the material here ends neither.
        if not key.custom_key_store_id and any(map(self.theft.exposes, key.backing_keys)):
            if key.public_key:
                advice = "remove its public key from all verifiers, trust anchors and issuers. Then accept this item"
                yield self._item(TheftItemKind.PUBLIC_KEY, key.key_id, key.account, advice)
            if regions:
                advice = "have the exposed material or the key disabled in those regions too. Then accept this item"
                yield self._item(TheftItemKind.REPLICA, key.key_id, key.account, advice, replica_regions=regions)
        disabled = {one.id: one for one in key.disabled_materials}
        for material_id in exposed_old_materials(self.theft, key):
            use = material_last_use(self.node, key, material_id)
            item = self._item(
                TheftItemKind.MATERIAL,
                key.key_id,
                key.account,
                "re-encrypt its data, and disable it",
                key_material_id=material_id.hex(),
                last_used=None if use is None else use.time / SECOND,
                is_recently_used=may_be_in_use(self.node, key, use),
                replica_regions=regions,
            )
            if (done := disabled.get(material_id)) is not None:
                status = TheftItemStatus.DONE.value
                item = replace(item, status=status, advice=None, is_disabled_by_operator=done.by_operator)
            yield item


def _remedy(key: KeyRecord) -> tuple[TheftItemKind, str] | None:
    """Returns the item for a key whose current material is exposed. None if the key can't be rotated, and is off."""
    if is_rotatable(key):
        waits = "a rotation waits for the archive or for the key's replicas: see `keycluster status`"
        return TheftItemKind.ROTATION, "run `keycluster theft rotate`" if rotates_itself(key) else waits
    if key.state is not KeyState.ENABLED:
        return None
    if key.spec != SYMMETRIC_DEFAULT:
        return TheftItemKind.REPLACEMENT, "create a new key, move its users to that, and disable this one"
    if key.imported is not None or key.multi_region is None:
        return TheftItemKind.REPLACEMENT, "import new material, and rotate to it"
    return TheftItemKind.REPLACEMENT, f"rotate its primary in {key.multi_region.config.primary}"


_OF_KEYS: Final = (
    *(TheftItemKind.ROTATION, TheftItemKind.REPLACEMENT, TheftItemKind.MATERIAL),
    *(TheftItemKind.PUBLIC_KEY, TheftItemKind.REPLICA),
)
_TABLES: Final[
    tuple[tuple[Table, tuple[TheftItemKind, ...], Callable[[_Search, bytes, bytes], Iterable[TheftItem]]], ...]
] = (
    (Table.ACCOUNTS, (TheftItemKind.ACCESS_KEY, TheftItemKind.ROOT), _Search.of_account),
    (Table.USERS, (TheftItemKind.ACCESS_KEY,), _Search.of_user),
    (Table.ACCOUNT_KEY_STORES, (TheftItemKind.KEY_STORE,), _Search.of_key_store),
    (Table.ACCOUNT_KEYS, _OF_KEYS, _Search.of_key),
)
"""The keys of these tables' rows begin with an account."""


async def list_theft_items(
    node: OperatorContext, call: OperatorCall[admin.ListTheftItemsRequest]
) -> admin.ListTheftItemsResponse:
    account, marker, items = call.request.account or "", call.request.marker, list[TheftItem]()
    if (theft := await node.read(load_theft)) is None:
        return admin.ListTheftItemsResponse(items=())
    if account:  # Otherwise a mistyped id would pass for an account with nothing left.
        check_known(node.context.view, AccountId(account))
    search = _Search(node.context, theft, account, call.request)
    for _ in range(PAGE_STEPS):
        found, marker = await node.read(lambda _view: search.step(marker))  # noqa: B023  # It is called at once.
        items += found
        if marker is None or len(items) >= PAGE_ITEMS:
            break
        await trio.lowlevel.checkpoint()
    return admin.ListTheftItemsResponse(declared=theft.declared / SECOND, items=tuple(items), next_marker=marker)


def list_own_theft_items(call: Invocation, request: admin.ListOwnTheftItemsRequest) -> admin.ListOwnTheftItemsResponse:
    call.authorise()
    if (theft := load_theft(call.node.view)) is None:
        return admin.ListOwnTheftItemsResponse(items=())
    items, marker = _Search(call.node, theft, call.caller.account, request).step(request.marker)
    return admin.ListOwnTheftItemsResponse(declared=theft.declared / SECOND, items=tuple(items), next_marker=marker)


async def describe_theft(
    node: OperatorContext, call: OperatorCall[admin.DescribeTheftRequest]
) -> admin.DescribeTheftResponse:
    theft = await node.read(_description)
    stolen = () if theft is not None else tuple(one.node for one in load_members(node.context.view) if one.is_stolen)
    return admin.DescribeTheftResponse(theft=theft, undeclared_nodes=stolen)


def _description(view: StateReader) -> admin.Theft | None:
    if (theft := load_theft(view)) is None:
        return None
    return admin.Theft(
        number=theft.number,
        declared=theft.declared / SECOND,
        declared_by=theft.declared_by,
        node_id=theft.node or None,
        locked_out=theft.locked_out / SECOND or None,
        contained=theft.contained / SECOND or None,
        obstacles=tuple(advice for _, _, advice in obstacles(view, theft)),
        review=review_token(view, theft),
    )


HANDLERS: Final[dict[str, Handler]] = {"ListOwnTheftItems": list_own_theft_items}

OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "DescribeTheft": describe_theft,
    "ListTheftItems": list_theft_items,
}
