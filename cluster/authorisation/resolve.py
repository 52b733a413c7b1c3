"""Finds the key that a key id, key ARN, alias name or alias ARN refers to.

A bare key id or alias name is looked up in the caller's own account, so another account's key is indistinguishable from
a missing one. An ARN may name another account. That account's key is found only if its policy or a grant may give the
caller access. Otherwise the response and the work done are the same whether or not the key exists (security.md, 10).

Small index rows list each account's keys, and the keys that others share with it (`sharing.py`). They are read first,
so the row of a key that is unrelated to the caller's account is never read. Error messages and codes are AWS's.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from keycluster.cluster.authorisation.denials import not_shared, unseen
from keycluster.cluster.authorisation.sharing import is_shared, owns_key
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.policies import BETWEEN_ACCOUNTS
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.keys.aliases import AliasRecord, alias_row
from keycluster.cluster.schema.keys.records import KeyRecord, load_key
from keycluster.cluster.schema.limits import ALIAS_PREFIX
from keycluster.cluster.schema.records import StateReader, Table, load
from keycluster.cluster.schema.region.records import RegionRecord, load_region
from keycluster.cluster.types import AccountId, KeyId
from keycluster.cluster.wire.arn import Arn
from keycluster.cluster.wire.errors import InvalidArnException, NotFoundException
from keycluster.cluster.wire.key_ids import is_key_id

ACCOUNT_PATTERN: Final = re.compile(r"[0-9]{12}", re.ASCII)
NO_KEY: Final = KeyId("00000000-0000-0000-0000-000000000000")


@dataclass(frozen=True, slots=True)
class Reference:
    """A parsed key reference. `name` is a key id, or an alias name that begins with `alias/`."""

    account: AccountId
    name: str

    @property
    def is_alias(self) -> bool:
        return self.name.startswith(ALIAS_PREFIX)


def key_arn(region: RegionRecord, account: AccountId, key_id: str) -> str:
    return f"arn:{region.partition}:kms:{region.region}:{account}:key/{key_id}"


def alias_arn(region: RegionRecord, account: AccountId, alias: str) -> str:
    return f"arn:{region.partition}:kms:{region.region}:{account}:{alias}"


def parse_reference(text: str, caller: Caller, region: RegionRecord, *, aliases: bool) -> Reference:
    """Parses a key reference without looking it up. `aliases` says whether the operation accepts aliases.

    Raises NotFoundException or InvalidArnException.
    """
    reference = _parse_arn(text, region) if text.startswith("arn:") else Reference(caller.account, text)
    if reference.is_alias:
        if not aliases:
            raise NotFoundException(f"Invalid keyId '{text}'")
    elif not is_key_id(reference.name):
        raise NotFoundException(f"Invalid keyId '{reference.name}'")
    return reference


def _parse_arn(text: str, region: RegionRecord) -> Reference:
    if (arn := Arn.parse(text)) is None:
        raise InvalidArnException(f"Invalid arn {text}")
    partition, service, place, account, resource = arn
    if partition != region.partition or service != "kms" or ACCOUNT_PATTERN.fullmatch(account) is None:
        raise InvalidArnException(f"Invalid arn {text}")
    if place != region.region:
        raise NotFoundException(f"Invalid arn {place}")
    if resource.startswith("key/"):
        return Reference(AccountId(account), resource.removeprefix("key/"))
    if resource.startswith(ALIAS_PREFIX):
        return Reference(AccountId(account), resource)
    raise InvalidArnException(f"Invalid arn {text}")


def resolve(
    state: StateReader,
    text: str,
    caller: Caller,
    region: RegionRecord,
    *,
    action: str,
    aliases: bool,
    own_key: Callable[[KeyId], KeyRecord | None] | None = None,
) -> KeyRecord:
    """Returns the key that `text` refers to. It doesn't check that `caller` may perform `action` on it.

    `own_key` loads a key of the caller's account through a cache, so that its row isn't read twice.

    Raises NotFoundException or InvalidArnException. Raises `HiddenKeyDenied` for another account's key that doesn't
    exist or isn't shared with the caller.
    """
    reference = parse_reference(text, caller, region, aliases=aliases)
    if reference.account != caller.account:
        return _shared_key(state, reference, caller, action)
    account, key_id = reference.account, KeyId(reference.name)
    if reference.is_alias:
        alias = load(state, Table.ALIASES, alias_row(account, reference.name), AliasRecord)
        if alias is None:
            raise NotFoundException(f"Alias {alias_arn(region, account, reference.name)} is not found.")
        key_id = alias.key_id
    if not owns_key(state, account, key_id):
        raise NotFoundException(f"Key '{key_arn(region, account, reference.name)}' does not exist")
    key = load_key(state, key_id) if own_key is None else own_key(key_id)
    if key is None or key.account != account:
        raise InvariantBroken(f"account {account} is to have key {key_id}, and its row says otherwise")
    return key


def _shared_key(state: StateReader, reference: Reference, caller: Caller, action: str) -> KeyRecord:
    key = None
    if action in BETWEEN_ACCOUNTS:
        key_id = _foreign_alias(state, reference) if reference.is_alias else KeyId(reference.name)
        if is_shared(state, caller, key_id):
            key = load_key(state, key_id)
    if key is None or key.account != reference.account:
        raise unseen(caller.principal, action, not_shared(reference.account, action))
    return key


def _foreign_alias(state: StateReader, reference: Reference) -> KeyId:
    """Returns the id of the key that another account's alias refers to, or `NO_KEY`.

    To keep the time constant, both cases read one row that exists and one that doesn't.
    """
    alias = load(state, Table.ALIASES, alias_row(reference.account, reference.name), AliasRecord)
    if alias is None:
        load_region(state)
        return NO_KEY
    load(state, Table.ALIASES, alias_row(reference.account, ""), AliasRecord)
    return alias.key_id
