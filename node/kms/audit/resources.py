"""Finds the keys and roles of a failed call, for its audit record.

A successful call gets its resources from the code that authorised it (`Invocation`, `Receipt`). A call may be rejected
before its key is looked up, and for another account's key it must be (security.md, 10). So resources are looked up
here, after the decision and, for other accounts, while the error response is being delayed.

The caller's own record lists only resources that the request named explicitly, that it was authorised for, or that its
account owns. So the record is the same whether or not another account's key or role exists. Only if its policy allows
the caller's account does the record say which of the caller's own policies denied the call.
"""

from collections.abc import Iterator
from typing import Any, Final

import msgspec

from keycluster.cluster.authorisation.denials import not_shared
from keycluster.cluster.authorisation.resolve import key_arn, parse_reference
from keycluster.cluster.authorisation.resources import is_role
from keycluster.cluster.authorisation.sharing import owns_key
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.identities import load_role, role_arn
from keycluster.cluster.schema.iam.sessions import is_role_session
from keycluster.cluster.schema.keys.aliases import AliasRecord, alias_row
from keycluster.cluster.schema.keys.grants import RetireGrant
from keycluster.cluster.schema.keys.records import key_row
from keycluster.cluster.schema.operation import Operation, Plane
from keycluster.cluster.schema.records import StateReader, Table, load
from keycluster.cluster.schema.region.records import RegionRecord, load_region
from keycluster.cluster.types import AccountId, KeyId
from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.errors import AccessDeniedException, KmsError
from keycluster.node.kms.audit.call_result import Audience, CallDetails

_ROLE_FIELDS: Final = ("role_arn", "role_name")


class _KeyOwner(msgspec.Struct, frozen=True, array_like=True):
    """The leading fields of `KeyRecord`, enough to find a key's account without decoding the whole record."""

    key_id: KeyId
    account: AccountId


def find_resources(
    state: StateReader,
    operation: Operation,
    caller: Caller,
    request: Any,
    details: CallDetails,
    *,
    error: KmsError | None,
) -> None:
    """Adds to `details` the keys and roles that a failed request named or was denied on, and a denial's cause."""
    region = load_region(state)
    if region is None:
        return
    found, is_write = details.resources, operation.plane is Plane.WRITE
    references = list(_key_references(operation, request, details))
    named = [*_named_keys(state, region, caller, references), *_named_roles(state, region, operation, caller, request)]
    for arn in named:
        # Writes name other accounts' resources only by ARN, and `apply` doesn't report at which check a write failed.
        found.setdefault(arn, Audience.BOTH if is_write and _exists(state, region, arn) else Audience.CALLER)
    denied = _denied_key(state, region, caller, details)
    if denied and found.get(denied) is not Audience.BOTH:
        is_known = denied in named or account_of(denied) == caller.account
        found[denied] = Audience.BOTH if is_known else Audience.OWNER
    if not isinstance(error, AccessDeniedException):
        details.denial = None
    elif error.denial is not None:
        details.denial = error.denial
    elif details.denial is None and details.denied_key_id and denied:  # No policy had to be evaluated.
        details.denial = msgspec.structs.replace(not_shared(account_of(denied), operation.action), resource=denied)


def names_other_account(operation: Operation, request: Any, caller: Caller, details: CallDetails) -> bool:
    """Whether a write names a key or role of another account."""
    texts = (
        *_key_references(operation, request, details),
        request.role_arn if "role_arn" in operation.resources else "",
    )
    return any(account_of(text) not in ("", caller.account) for text in texts)


def _key_references(operation: Operation, request: Any, details: CallDetails) -> Iterator[str]:
    if isinstance(details.command, RetireGrant):  # The request may contain only a grant token.
        return iter((details.command.key,))
    return filter(None, (getattr(request, name) for name in operation.resources if name not in _ROLE_FIELDS))


def _named_keys(state: StateReader, region: RegionRecord, caller: Caller, references: list[str]) -> Iterator[str]:
    """Yields the key ARNs for the references, resolving only the aliases of the caller's own account."""
    for text in references:
        try:
            named = parse_reference(text, caller, region, aliases=True)
        except KmsError:
            continue
        if not named.is_alias:
            yield key_arn(region, named.account, named.name)
        elif named.account == caller.account and (arn := aliased_key(state, region, named.account, named.name)):
            yield arn


def _named_roles(
    state: StateReader, region: RegionRecord, operation: Operation, caller: Caller, request: Any
) -> Iterator[str]:
    if "role_arn" in operation.resources and is_role(arn := request.role_arn):
        yield arn
    if "role_name" in operation.resources and (name := request.role_name or _role_of_session(state, caller, request)):
        role = load_role(state, caller.account, name)
        path = getattr(request, "path", None) or "/"
        if role is not None:
            yield role_arn(region.partition, role)
        elif is_role(arn := f"arn:{region.partition}:iam::{caller.account}:role{path}{name}"):
            yield arn


def _role_of_session(state: StateReader, caller: Caller, request: Any) -> str:
    """Returns the role name of the session whose access key id the request names, if it is in the caller's account."""
    access_key_id = getattr(request, "access_key_id", None)
    session = load_access_key(state, access_key_id) if access_key_id else None
    if session is None or session.account != caller.account or not is_role_session(session):
        return ""
    return session.principal.split("/")[1]


def _exists(state: StateReader, region: RegionRecord, arn: str) -> bool:
    account, name = AccountId(account_of(arn)), arn.rpartition("/")[2]
    if not is_role(arn):
        return owns_key(state, account, KeyId(name))
    role = load_role(state, account, name)
    return role is not None and role_arn(region.partition, role) == arn


def aliased_key(state: StateReader, region: RegionRecord, account: AccountId, name: str) -> str:
    alias = load(state, Table.ALIASES, alias_row(account, name), AliasRecord)
    return "" if alias is None else key_arn(region, account, alias.key_id)


def _denied_key(state: StateReader, region: RegionRecord, caller: Caller, details: CallDetails) -> str:
    """Returns the ARN of the key to which a read or key use was denied, or "" if there is no such key."""
    if details.denied_key_id:
        row = state.get(Table.KEYS, key_row(KeyId(details.denied_key_id)))
        key = None if row is None else msgspec.msgpack.decode(row, type=_KeyOwner)
        return "" if key is None else key_arn(region, key.account, key.key_id)
    if not details.denied_reference:
        return ""
    reference = parse_reference(details.denied_reference, caller, region, aliases=True)  # Already parsed once.
    if reference.is_alias:
        return aliased_key(state, region, reference.account, reference.name)
    is_there = owns_key(state, reference.account, KeyId(reference.name))
    return key_arn(region, reference.account, reference.name) if is_there else ""
