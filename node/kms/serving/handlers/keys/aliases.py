"""Request handlers for aliases."""

from typing import Final

from keycluster.cluster.authorisation.resolve import alias_arn
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.schema import limits
from keycluster.cluster.schema.keys.aliases import AliasRecord, CreateAlias, DeleteAlias, UpdateAlias, alias_row
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.records import Table, decode_record, load
from keycluster.cluster.state_machine.keys.descriptions import unix_seconds
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import NotAuthorizedException
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.pagination import Listing, page_of, page_size, position_of

_NamedAlias = tuple[str, AliasRecord]


def create_alias(call: Invocation, request: wire.CreateAliasRequest) -> CreateAlias:
    limits.check_alias_name(request.alias_name)
    if request.alias_name.startswith(limits.RESERVED_ALIAS_PREFIX):
        raise NotAuthorizedException(reason=f"Names that begin with {limits.RESERVED_ALIAS_PREFIX} are reserved.")
    return CreateAlias(request.alias_name, request.target_key_id)


def update_alias(call: Invocation, request: wire.UpdateAliasRequest) -> UpdateAlias:
    limits.check_alias_name(request.alias_name)
    return UpdateAlias(request.alias_name, request.target_key_id)


def delete_alias(call: Invocation, request: wire.DeleteAliasRequest) -> DeleteAlias:
    limits.check_alias_name(request.alias_name)
    return DeleteAlias(request.alias_name)


def list_aliases(call: Invocation, request: wire.ListAliasesRequest) -> wire.ListAliasesResponse:
    """Lists the account's aliases, or with a KeyId those of one key. In both cases only identity policies can grant the
    permission."""
    call.authorise()
    key = None if request.key_id is None else call.own_record(request.key_id)
    listing = Listing("ListAliases", call.caller, "" if key is None else key.key_id)
    after = position_of(call, listing, request.marker)
    limit = page_size(request.limit, limits.ALIASES_PAGE_DEFAULT, limits.ALIASES_PAGE_MAX)
    found = _key_aliases(call, key, after) if key is not None else _account_aliases(call, after, limit + 1)
    page = page_of(call, listing, found, limit, position=_alias_name)
    return wire.ListAliasesResponse(
        aliases=tuple(_alias_entry(call, name, alias) for name, alias in page.entries),
        next_marker=page.next_marker,
        truncated=page.truncated,
    )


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


HANDLERS: Final[dict[str, Handler]] = {
    "CreateAlias": create_alias,
    "UpdateAlias": update_alias,
    "DeleteAlias": delete_alias,
    "ListAliases": list_aliases,
}
