"""Request handlers that list and describe accounts."""

from functools import partial
from typing import Any, Final

from msgspec.structs import asdict

from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN
from keycluster.cluster.schema.accounts.records import (
    AccountState,
    account_named,
    is_account,
    load_suspension,
)
from keycluster.cluster.schema.records import StateReader, Table, account_of_row, account_row, decode_record
from keycluster.cluster.schema.region.quotas import AccountRecord, default_rate_limit, load_account
from keycluster.cluster.state_machine.quotas import as_response
from keycluster.cluster.types import SECOND, AccountId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import NotFoundException
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.kms.serving.handlers.accounts.evidence import StateEvidence, erasure_of, read_evidence

PAGE_DEFAULT: Final = 100


async def list_accounts(
    node: OperatorContext, call: OperatorCall[admin.ListAccountsRequest]
) -> admin.ListAccountsResponse:
    return await node.read(partial(_page, call.request))


async def describe_account(
    node: OperatorContext, call: OperatorCall[admin.DescribeAccountRequest]
) -> admin.DescribeAccountResponse:
    return await description_of(node, call.request.account)


async def description_of(node: OperatorContext, name_or_id: str) -> admin.DescribeAccountResponse:
    fields, known = await node.read(partial(_description, name_or_id))
    return admin.DescribeAccountResponse(**fields, erasure=None if known is None else await erasure_of(node, known))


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
    wanted = (
        one for one in found if request.creator in (None, one[1].creator, one[1].person) and is_account(view, one[0])
    )
    return admin.ListAccountsResponse(
        accounts=tuple(_entry(view, *one) for one in wanted),
        next_marker=marker,
        default_calls_per_second=default_rate_limit(view) or None,
    )


def _find(view: StateReader, text: str) -> AccountId | None:
    return AccountId(text) if ACCOUNT_PATTERN.fullmatch(text) else account_named(view, text)


def _entry(view: StateReader, account: AccountId, record: AccountRecord) -> admin.AccountEntry:
    suspension = load_suspension(view, account)
    return admin.AccountEntry(
        **asdict(as_response(account, record, default_rate_limit(view))),
        name=record.name or None,
        state=(AccountState.ACTIVE if suspension is None else suspension.state).value,
        created=_seconds(record.created),
        creator=record.creator or None,
        person=record.person or None,
        suspended=None if suspension is None else _seconds(suspension.since.time),
        closes_at=None if suspension is None else _seconds(suspension.closes_at),
    )


def _description(text: str, view: StateReader) -> tuple[dict[str, Any], StateEvidence | None]:
    account = _find(view, text)
    if account is None:
        raise NotFoundException(f"There is no account with the name {text}")
    fields, closure = asdict(_entry(view, account, load_account(view, account))), load_suspension(view, account)
    if not is_account(view, account):
        fields["state"] = None
    return fields, None if closure is None or closure.closes_at is None else read_evidence(view, account, closure)


def _seconds(time: int | None) -> float | None:
    return time / SECOND if time else None


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "ListAccounts": list_accounts,
    "DescribeAccount": describe_account,
}
