"""Request handlers for organisations."""

from typing import Final

from keycluster.cluster.schema.iam.organisations import (
    AddAccountToOrganisation,
    MembershipRecord,
    RemoveAccountFromOrganisation,
)
from keycluster.cluster.schema.records import Table, account_row, decode_record
from keycluster.cluster.types import SECOND, AccountId
from keycluster.cluster.wire import admin
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction

ORGANISATION_ACCOUNTS_PAGE_DEFAULT = 100


async def add_account_to_organisation(
    node: OperatorContext, call: OperatorCall[admin.AddAccountToOrganisationRequest]
) -> admin.AddAccountToOrganisationResponse:
    asked = call.request
    await node.propose(
        call, AddAccountToOrganisation(AccountId(asked.account), asked.organisation_id, asked.path or "")
    )
    return admin.AddAccountToOrganisationResponse()


async def remove_account_from_organisation(
    node: OperatorContext, call: OperatorCall[admin.RemoveAccountFromOrganisationRequest]
) -> admin.RemoveAccountFromOrganisationResponse:
    await node.propose(call, RemoveAccountFromOrganisation(AccountId(call.request.account)))
    return admin.RemoveAccountFromOrganisationResponse()


async def list_organisation_accounts(
    node: OperatorContext, call: OperatorCall[admin.ListOrganisationAccountsRequest]
) -> admin.ListOrganisationAccountsResponse:
    """Lists the members of all organisations in order of account."""
    request, limit = call.request, call.request.limit or ORGANISATION_ACCOUNTS_PAGE_DEFAULT
    after = None if request.marker is None else account_row(AccountId(request.marker))
    rows = await node.read(lambda view: view.scan(Table.ORGANISATION_ACCOUNTS, after=after, limit=limit + 1))
    found = tuple(_organisation_account(account, row) for account, row in rows[:limit])
    marker = found[-1].account if len(rows) > limit else None
    return admin.ListOrganisationAccountsResponse(accounts=found, next_marker=marker)


def _organisation_account(account: bytes, row: bytes) -> admin.OrganisationAccount:
    membership = decode_record(row, MembershipRecord)
    return admin.OrganisationAccount(
        account=account.decode(),
        organisation_id=membership.organisation_id,
        path=membership.path or None,
        added=membership.added / SECOND,
    )


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "AddAccountToOrganisation": add_account_to_organisation,
    "RemoveAccountFromOrganisation": remove_account_from_organisation,
    "ListOrganisationAccounts": list_organisation_accounts,
}
