"""Handlers of the grant operations. Writes return commands, and lists return pages."""

from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any, Final

from keycluster.cluster.authorisation.grants import UnknownPrincipal, principal_named
from keycluster.cluster.authorisation.principal_names import shown_principal
from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.authorisation.sharing import owns_key
from keycluster.cluster.schema.keys.grant_tokens import parse_grant_token
from keycluster.cluster.schema.keys.grants import (
    GRANT_ID_BYTES,
    GRANTS_PAGE_DEFAULT,
    GRANTS_PAGE_MAX,
    CreateGrant,
    GrantPrincipal,
    GrantRecord,
    Pairs,
    RetireGrant,
    RevokeGrant,
    grant_id_in,
    grantee_row,
    grants_of,
    load_grant,
    operation_names,
    parse_retirable_row,
)
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.requests import principal_row
from keycluster.cluster.state_machine.keys.descriptions import unix_seconds
from keycluster.cluster.state_machine.keys.grants import check_new_grant, parse_grant_id
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.errors import AccessDeniedException, ValidationException
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.pagination import Listing, give, take

_Found = tuple[bytes, GrantRecord | None]
"""A position in a list, and the grant at that position, or None if its key has just been deleted."""

# Writes.


def create_grant(call: Invocation, request: wire.CreateGrantRequest) -> CreateGrant:
    constraints = request.constraints or wire.GrantConstraints()
    equals, subset = constraints.encryption_context_equals, constraints.encryption_context_subset
    if equals is not None and subset is not None:  # Terraform always sends both, and leaves the unused one empty.
        equals, subset = equals or None, subset or None
    body = CreateGrant(
        key=request.key_id,
        grantee_principal=request.grantee_principal,
        retiring_principal=request.retiring_principal,
        operations=tuple(dict.fromkeys(request.operations)),
        encryption_context_subset=_pairs(subset),
        encryption_context_equals=_pairs(equals),
        source_arn=constraints.source_arn,
        name=request.name,
        grantee_service_principal=request.grantee_service_principal,
        retiring_service_principal=request.retiring_service_principal,
        drawn=call.node.entropy.random_bytes(GRANT_ID_BYTES),
        dry_run=bool(request.dry_run),
    )
    check_new_grant(body)
    return body


def _pairs(context: Mapping[str, str] | None) -> Pairs | None:
    return None if context is None else tuple(sorted(context.items()))


def retire_grant(call: Invocation, request: wire.RetireGrantRequest) -> RetireGrant:
    """Builds the command for a grant that is identified by a token, or by its id and its key's id or ARN."""
    dry_run, by_id = bool(request.dry_run), (request.key_id, request.grant_id)
    if request.grant_token is not None and by_id == (None, None):
        named = parse_grant_token(request.grant_token)
        arn = key_arn(call.node.region_record, named.account, named.key_id)
        return RetireGrant(arn, named.grant_id.hex(), dry_run)
    if request.grant_token is not None or request.key_id is None or request.grant_id is None:
        raise ValidationException("You must specify either a GrantToken, or both a KeyId and a GrantId.")
    parse_grant_id(request.grant_id)
    return RetireGrant(request.key_id, request.grant_id, dry_run)


def revoke_grant(call: Invocation, request: wire.RevokeGrantRequest) -> RevokeGrant:
    parse_grant_id(request.grant_id)
    return RevokeGrant(request.key_id, request.grant_id, bool(request.dry_run))


# Lists.


def list_grants(call: Invocation, request: wire.ListGrantsRequest) -> wire.ListGrantsResponse:
    """Lists a key's grants in order of id or, if filtered by grantee, in the order of the grantee index."""
    if request.grantee_service_principal is not None:
        _refuse_service(call, request.grantee_principal)
    wanted = None if request.grant_id is None else parse_grant_id(request.grant_id)
    key = call.record(request.key_id)
    grantee = None if request.grantee_principal is None else _named(call, request.grantee_principal)

    def one(after: bytes | None, _count: int) -> list[_Found]:
        grant = load_grant(call.node.view, key.key_id, wanted or b"") if after is None else None
        return [] if grant is None or grantee not in (None, grant.grantee.identity) else [(grant.grant_id, grant)]

    def of_key(after: bytes | None, count: int) -> list[_Found]:
        return [(grant.grant_id, grant) for grant in grants_of(call.node.view, key.key_id, after=after, limit=count)]

    def of_grantee(after: bytes | None, count: int) -> list[_Found]:
        prefix = grantee_row(key.key_id, grantee or "")
        begin = None if after is None else prefix + after
        rows = call.node.view.scan(Table.GRANTEE_GRANTS, prefix=prefix, after=begin, limit=count)
        return [(row[len(prefix) :], load_grant(call.node.view, key.key_id, grant_id_in(row))) for row, _ in rows]

    find = one if wanted is not None else of_key if grantee is None else of_grantee
    subject = f"{key.key_id} {grantee or ''}"
    return wire.ListGrantsResponse(**_page(call, Listing("ListGrants", call.caller, subject), request, find))


def list_retirable_grants(
    call: Invocation, request: wire.ListRetirableGrantsRequest
) -> wire.ListRetirableGrantsResponse:
    """Lists a principal's retirable grants on keys of all accounts. The caller needs no permission on those keys."""
    if request.retiring_service_principal is not None:
        _refuse_service(call, request.retiring_principal)
    if request.retiring_principal is None:
        raise ValidationException("You must specify either a RetiringPrincipal or a RetiringServicePrincipal.")
    arn, view = request.retiring_principal, call.node.view
    if account_of(arn) == call.caller.account:
        call.authorise_on(arn)
    elif arn.startswith("arn:"):  # Don't reveal which principals exist in other accounts.
        raise AccessDeniedException(
            f"User: {call.caller.principal} is not authorized to perform: {call.operation.action} on resource: {arn}"
        )
    identity = _named(call, arn)

    def find(after: bytes | None, count: int) -> list[_Found]:
        prefix = principal_row(identity)
        begin = None if after is None else prefix + after
        found: list[_Found] = []
        for row, _ in view.scan(Table.RETIRABLE_GRANTS, prefix=prefix, after=begin, limit=count):
            key_id, grant_id = parse_retirable_row(row)
            grant = load_grant(view, key_id, grant_id)
            is_there = grant is not None and owns_key(view, grant.account, key_id)
            found.append((row[len(prefix) :], grant if is_there else None))
        return found

    listing = Listing("ListRetirableGrants", call.caller, identity)
    return wire.ListRetirableGrantsResponse(**_page(call, listing, request, find))


def _page(
    call: Invocation,
    listing: Listing,
    request: wire.ListGrantsRequest | wire.ListRetirableGrantsRequest,
    find: Callable[[bytes | None, int], list[_Found]],
) -> dict[str, Any]:
    """Returns the fields of a list response. `find` receives the position to start after, and the maximum count."""
    node = call.node
    limit = GRANTS_PAGE_DEFAULT if request.limit is None else min(request.limit, GRANTS_PAGE_MAX)
    after = None if request.marker is None else bytes.fromhex(take(node.keyring, listing, request.marker))
    found = find(after, limit + 1)
    is_truncated = len(found) > limit
    marker = (
        give(node.keyring, node.region_record.generation, listing, found[limit - 1][0].hex()) if is_truncated else None
    )
    shown = cache(partial(_shown, call))  # Most grants of a page have the same few principals.
    entries = tuple(_entry(call, grant, shown) for _, grant in found[:limit] if grant is not None)
    return {"grants": entries, "next_marker": marker, "truncated": is_truncated}


def _entry(call: Invocation, grant: GrantRecord, shown: Callable[[GrantPrincipal], str]) -> wire.GrantListEntry:
    region, constraints = call.node.region_record, grant.constraints
    context = dict(constraints.context)
    is_constrained = context or constraints.exact or constraints.source_arn
    return wire.GrantListEntry(
        key_id=key_arn(region, grant.account, grant.key_id),
        grant_id=grant.grant_id.hex(),
        name=grant.name,
        creation_date=unix_seconds(grant.created),
        grantee_principal=shown(grant.grantee),
        retiring_principal=shown(grant.retiring) if grant.retiring and grant.retiring.identity else None,
        issuing_account=f"arn:{region.partition}:iam::{grant.issuer}:root",
        operations=operation_names(grant.operations),
        constraints=wire.GrantConstraints(
            encryption_context_subset=context if context and not constraints.exact else None,
            encryption_context_equals=context if constraints.exact else None,
            source_arn=constraints.source_arn or None,
        )
        if is_constrained
        else None,
        grantee_service_principal=grant.grantee.name if grant.grantee.is_service else None,
        retiring_service_principal=grant.retiring.name if grant.retiring and not grant.retiring.identity else None,
    )


def _shown(call: Invocation, principal: GrantPrincipal) -> str:
    return shown_principal(call.node.view, principal.name, principal.identity)


def _named(call: Invocation, arn: str) -> str:
    """Returns the identity to filter by. Another account's missing principal has no grants, like an existing one."""
    try:
        return principal_named(call.node.view, arn, call.node.region_record.partition).identity
    except UnknownPrincipal:
        if account_of(arn) == call.caller.account:
            raise
        return arn


def _refuse_service(call: Invocation, principal: str | None) -> None:
    """Rejects listing by service principal. AWS allows that only to its own services, which never call a region."""
    if principal is not None:
        raise ValidationException("You cannot specify both a principal and a service principal.")
    raise AccessDeniedException(
        f"User: {call.caller.principal} is not authorized to perform: {call.operation.action} by service principal"
    )


HANDLERS: Final[dict[str, Handler]] = {
    "CreateGrant": create_grant,
    "ListGrants": list_grants,
    "ListRetirableGrants": list_retirable_grants,
    "RetireGrant": retire_grant,
    "RevokeGrant": revoke_grant,
}
