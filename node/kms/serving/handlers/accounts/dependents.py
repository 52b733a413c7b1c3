"""Finds the other accounts, services and regions that depend on an account. It reads a slice of rows at a time."""

from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Final, NamedTuple

import msgspec
import trio

from keycluster.cluster.authorisation.assuming import trust_policy_of
from keycluster.cluster.policies.budget import IN_THREAD
from keycluster.cluster.schema.accounts.records import keys_of
from keycluster.cluster.schema.iam.identities import RoleRecord
from keycluster.cluster.schema.iam.services import service_of
from keycluster.cluster.schema.keys.grants import grants_of
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.records import StateReader, Table, account_row, decode_record
from keycluster.cluster.state_machine.accounts.register import check_known
from keycluster.cluster.types import AccountId, KeyId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.errors import ValidationException
from keycluster.cluster.wire.key_ids import MULTI_REGION_PREFIX
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction

REPLICA: Final = "replica"
SLICE_ROWS: Final = 64
"""The rows that are read in one step of the event loop."""
PAGE_SLICES: Final = 64

_Counts = Counter[tuple[str, str]]


class _Position(NamedTuple):
    """The last row that was counted: one of the account's roles, or a key, or one of that key's grants."""

    role: bytes | None = b""  # None once all roles are counted.
    key_id: str = ""
    grant_id: bytes | None = None  # Set while the key has further grants.


async def related_keys(node: OperatorContext, account: AccountId) -> tuple[admin.AccountDependent, ...]:
    """Counts the replicas and primaries that the account's multi-Region keys have in each other region."""
    counts, after = _Counts(), None
    read = partial(keys_of, account=account, prefix=MULTI_REGION_PREFIX, limit=SLICE_ROWS)
    while keys := await node.read(partial(read, after=after)):
        counts.update(related for key in keys for related in _related(key))
        after = keys[-1].key_id
        await trio.lowlevel.checkpoint()
    return _listed(counts)


async def list_account_dependents(
    node: OperatorContext, call: OperatorCall[admin.ListAccountDependentsRequest]
) -> admin.ListAccountDependentsResponse:
    account, marker, counts = AccountId(call.request.account), call.request.marker, _Counts()
    await node.read(partial(check_known, account=account))
    try:
        at: _Position | None = _Position() if marker is None else msgspec.msgpack.decode(marker, type=_Position)
    except msgspec.DecodeError, UnicodeDecodeError:
        raise ValidationException("The Marker is not from a previous response") from None
    if marker is None and (service := service_of(node.context.view, account)):
        counts[service, "service"] += 1
    for _ in range(PAGE_SLICES):
        if at is not None:
            at = await node.read(partial(_count_slice, account, at, counts))
            await trio.lowlevel.checkpoint()
    return admin.ListAccountDependentsResponse(
        dependents=_listed(counts), next_marker=None if at is None else msgspec.msgpack.encode(at)
    )


def _count_slice(account: AccountId, at: _Position, counts: _Counts, view: StateReader) -> _Position | None:
    """Counts the rows after `at`. Returns the new position, or None at the end."""
    if at.role is not None:  # One at a time, because compiling a trust policy can take milliseconds.
        for row, stored in view.scan(Table.ROLES, prefix=account_row(account), after=at.role or None, limit=1):
            counts.update((name, "role") for name in _trusted(decode_record(stored, RoleRecord)) - {account})
            return _Position(role=row)
        return _Position(role=None)
    if at.grant_id is not None:
        grants = grants_of(view, KeyId(at.key_id), after=at.grant_id or None, limit=SLICE_ROWS)
        grantees = (one.name if one.is_service else account_of(one.name) for one in (grant.grantee for grant in grants))
        counts.update((name, "grant") for name in grantees if name != account)
        return at._replace(grant_id=grants[-1].grant_id if len(grants) == SLICE_ROWS else None)
    keys = keys_of(view, account, after=KeyId(at.key_id), limit=SLICE_ROWS // 8)
    for key in keys:
        counts.update([*_related(key), *((name, "key-policy") for name in key.shared_with)])
        if grants_of(view, key.key_id, limit=1):
            return _Position(None, key.key_id, b"")
    return _Position(None, keys[-1].key_id) if keys else None


def _trusted(role: RoleRecord) -> set[str]:
    allows = (one.named for one in trust_policy_of(role, IN_THREAD).document.statements if not one.is_deny)
    names: set[str] = set()
    for named in allows:
        names.update(named.accounts, named.services, (identity.account for identity in named.identities))
        names.update(provider.partition(":oidc-provider/")[2] or provider for provider in named.providers)
        names.update(["*"] if named.everybody else [])
    return names


def _related(key: KeyRecord) -> Iterator[tuple[str, str]]:
    if (shared := key.multi_region) is not None:
        for region in shared.others:
            yield region, REPLICA if shared.has_replicas else "primary" if region == shared.config.primary else ""


def _listed(counts: _Counts) -> tuple[admin.AccountDependent, ...]:
    return tuple(
        admin.AccountDependent(name=name, via=via or "sibling", count=count)
        for (name, via), count in sorted(counts.items())
    )


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {"ListAccountDependents": list_account_dependents}
