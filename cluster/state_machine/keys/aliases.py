"""Applies the alias commands. Each alias has its own row, and its name is also stored in its target key's record."""

from typing import Final

from keycluster.cluster.authorisation.resolve import alias_arn
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.key_specs import KEY_SPECS
from keycluster.cluster.schema.keys.aliases import AliasRecord, CreateAlias, DeleteAlias, UpdateAlias, alias_row
from keycluster.cluster.schema.keys.records import KeyRecord, load_key
from keycluster.cluster.schema.limits import check_alias_count, check_alias_name, check_new_alias_name
from keycluster.cluster.schema.records import Table, load, store
from keycluster.cluster.state_machine.quotas import aliases_max
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.wire import operations
from keycluster.cluster.wire.errors import AlreadyExistsException, NotFoundException, ValidationException


def create_alias(transition: Transition, body: CreateAlias) -> operations.CreateAliasResponse:
    account = transition.caller.account
    check_new_alias_name(body.alias)
    transition.authorise_alias(body.alias)
    key = transition.key(body.key)
    if load(transition.state, Table.ALIASES, alias_row(account, body.alias), AliasRecord) is not None:
        arn = alias_arn(transition.region, account, body.alias)
        raise AlreadyExistsException(f"An alias with the name {arn} already exists")
    _name(transition, key, body.alias)
    alias = AliasRecord(key.key_id, created=transition.now, updated=transition.now)
    store(transition.state, Table.ALIASES, alias_row(account, body.alias), alias)
    return operations.CreateAliasResponse()


def update_alias(transition: Transition, body: UpdateAlias) -> operations.UpdateAliasResponse:
    check_alias_name(body.alias)
    alias, old = _existing(transition, body.alias)
    new = transition.key(body.key)
    if new.usage != old.usage or KEY_SPECS[new.spec].is_pair != KEY_SPECS[old.spec].is_pair:
        raise ValidationException(
            f"Alias {body.alias} names a {old.spec} key for {old.usage}. It can only be moved to a key of the same "
            "type and key usage."
        )
    if new.key_id != old.key_id:
        _name(transition, new, body.alias)
        _unname(transition, old, body.alias)
    row = alias_row(transition.caller.account, body.alias)
    updated = AliasRecord(new.key_id, created=alias.created, updated=transition.now)
    store(transition.state, Table.ALIASES, row, updated)
    return operations.UpdateAliasResponse()


def delete_alias(transition: Transition, body: DeleteAlias) -> operations.DeleteAliasResponse:
    check_alias_name(body.alias)
    _, key = _existing(transition, body.alias)
    _unname(transition, key, body.alias)
    transition.state.delete(Table.ALIASES, alias_row(transition.caller.account, body.alias))
    return operations.DeleteAliasResponse()


def _existing(transition: Transition, name: str) -> tuple[AliasRecord, KeyRecord]:
    """Returns an alias of the caller's account and its target key, after authorising the operation on both.

    Raises NotFoundException or AccessDeniedException.
    """
    account = transition.caller.account
    transition.authorise_alias(name)
    alias = load(transition.state, Table.ALIASES, alias_row(account, name), AliasRecord)
    if alias is None:
        raise NotFoundException(f"Alias {alias_arn(transition.region, account, name)} is not found.")
    key = load_key(transition.state, alias.key_id)
    if key is None:
        raise InvariantBroken(f"alias {name} of {account} names key {alias.key_id}, which doesn't exist")
    transition.authorise(key)
    return alias, key


def _name(transition: Transition, key: KeyRecord, alias: str) -> None:
    check_alias_count(len(key.aliases), aliases_max(transition.state, transition.region, key.account))
    transition.change_key(key, aliases=tuple(sorted((*key.aliases, alias))))


def _unname(transition: Transition, key: KeyRecord, alias: str) -> None:
    transition.change_key(key, aliases=tuple(name for name in key.aliases if name != alias))


HANDLERS: Final[Handlers] = {CreateAlias: create_alias, UpdateAlias: update_alias, DeleteAlias: delete_alias}
