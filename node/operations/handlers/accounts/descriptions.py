"""Request handlers that list and describe accounts, with the evidence of an erasure (rule A7)."""

from collections.abc import Iterator
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import asdict

from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN
from keycluster.cluster.schema.accounts.records import (
    MULTI_REGION_PREFIX,
    AccountState,
    SuspensionRecord,
    account_named,
    due_closure,
    is_account,
    keys_of,
    load_suspension,
    must_outlive_closure,
)
from keycluster.cluster.schema.key_stores.records import key_stores_of
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.records import StateReader, Table, account_of_row, account_row, decode_record
from keycluster.cluster.schema.region.archive import SNAPSHOT_EVERY_NS, load_archive
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.schema.region.quotas import AccountRecord, load_account
from keycluster.cluster.state_machine.quotas import as_response
from keycluster.cluster.types import SECOND, AccountId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import NotFoundException
from keycluster.node.operations.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction

PAGE_DEFAULT: Final = 100
_LOOKED_AT_KEYS: Final = 32


async def list_accounts(node: OperatorContext, call: OperatorCall) -> msgspec.Struct:
    return await node.read(partial(_page, call.request))


async def describe_account(node: OperatorContext, call: OperatorCall) -> msgspec.Struct:
    return await node.read(partial(_description, call.request.account))


def _page(request: admin.ListAccountsRequest, view: StateReader) -> admin.ListAccountsResponse:
    limit, marker = request.limit or PAGE_DEFAULT, None
    if request.name is not None:
        account = _find(view, request.name)
        found = [] if account is None else [(account, load_account(view, account))]
    else:
        after = None if request.marker is None else account_row(AccountId(request.marker))
        rows = view.scan(Table.ACCOUNTS, after=after, limit=limit + 1)
        found = [(account_of_row(row), decode_record(stored, AccountRecord)) for row, stored in rows[:limit]]
        marker = found[-1][0] if len(rows) > limit else None
    wanted = (one for one in found if request.creator in (None, one[1].creator) and is_account(view, one[0]))
    return admin.ListAccountsResponse(accounts=tuple(_entry(view, *one) for one in wanted), next_marker=marker)


def _find(view: StateReader, text: str) -> AccountId | None:
    return AccountId(text) if ACCOUNT_PATTERN.fullmatch(text) else account_named(view, text)


def _entry(view: StateReader, account: AccountId, record: AccountRecord) -> admin.AccountEntry:
    suspension = load_suspension(view, account)
    return admin.AccountEntry(
        **asdict(as_response(account, record)),
        name=record.name or None,
        state=(AccountState.ACTIVE if suspension is None else suspension.state).value,
        created=_seconds(record.created),
        creator=record.creator or None,
        suspended=None if suspension is None else _seconds(suspension.since.time),
        closes_at=None if suspension is None else _seconds(suspension.closes_at),
    )


def _description(text: str, view: StateReader) -> admin.DescribeAccountResponse:
    account = _find(view, text)
    if account is None:
        raise NotFoundException(f"There is no account with the name {text}")
    fields, closure = asdict(_entry(view, account, load_account(view, account))), load_suspension(view, account)
    if not is_account(view, account):
        fields["state"] = None
    erasure = None if closure is None or closure.closes_at is None else _erasure(view, account, closure)
    return admin.DescribeAccountResponse(**fields, erasure=erasure)


def _erasure(view: StateReader, account: AccountId, closure: SuspensionRecord) -> admin.AccountErasure:
    archive, is_pruned, loses_keys = load_archive(view), None, None
    if archive is not None:
        is_pruned = closure.erased is not None and archive.oldest >= closure.erased_index
        if not is_pruned:  # The next snapshot lacks the keys, and the older objects go once it is `keep_days` old.
            loses_keys = (closure.erased or closure.closes_at or 0) + SNAPSHOT_EVERY_NS + archive.keep_days * DAY
    stores = tuple(store.store_id for store in key_stores_of(view, account))
    return admin.AccountErasure(
        erased=_seconds(closure.erased),
        waiting=_waiting(view, account, closure),
        key_stores_left=stores,
        archive_loses_keys=_seconds(loses_keys),
        is_archive_pruned=is_pruned,
        remaining_copies=tuple(
            admin.RemainingCopy(kind=kind, text=text)
            for kind, text in _remaining_copies(view, account, closure, has_stores=bool(stores))
        ),
    )


def _waiting(view: StateReader, account: AccountId, closure: SuspensionRecord) -> str | None:
    clock = load_clock(view)
    if clock is None or closure.due is None or closure.due > clock.time:
        return None
    if due_closure(view, clock, account) is None:
        return "the region hasn't run for the whole waiting period, or was restored: see `keycluster status`"
    for key in keys_of(view, account, prefix=MULTI_REGION_PREFIX, limit=_LOOKED_AT_KEYS):
        if must_outlive_closure(view, key):
            return f"key {key.key_id} is a primary that may have replicas: delete or drop them"
    return None


def _remaining_copies(
    view: StateReader, account: AccountId, closure: SuspensionRecord, *, has_stores: bool
) -> Iterator[tuple[str, str]]:
    yield "backup-files", "backup files from before the erasure"
    yield "bucket-versions", "old versions of the archive's objects, if its bucket keeps them, and copies of the bucket"
    yield "timelines", "the archive's other timelines, and any earlier archive"
    if closure.related_regions or keys_of(view, account, prefix=MULTI_REGION_PREFIX, limit=1):
        regions = ", ".join(closure.related_regions) if closure.erased else "other regions"
        yield "related-keys", f"related keys in {regions}, with those regions' archives and backups"
    if closure.had_hsm_keys or has_stores:
        yield "hsm-backups", "backups of the HSM clusters of its custom key stores"
    yield "trail", "the audit trail, which has names, aliases and encryption contexts, but no key material"


def _seconds(time: int | None) -> float | None:
    return time / SECOND if time else None


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "ListAccounts": list_accounts,
    "DescribeAccount": describe_account,
}
