"""`keycluster operator left-behind`: what came from a person's logins, and outlasts their revocation."""

import argparse
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from keycluster.cli.common.completeness import require_complete
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import Output, Section, printable, when
from keycluster.cli.common.step_progress import step_progress
from keycluster.cli.operators.people import identifying, person_of
from keycluster.reports.access_keys import owner_of, state_of
from keycluster.reports.listings import all_access_keys, all_accounts, all_join_tokens
lazy from keycluster import KeyClient
lazy from keycluster.reports.command_lines import command
lazy from keycluster.reports.impacts.operators import label
lazy from keycluster.reports.last_use import if_allowed
lazy from keycluster.reports.leaked_grants import find_grants

if TYPE_CHECKING:  # A dataclass evaluates its fields' annotations, which would trigger a lazy import.
    from keycluster.cluster.wire.admin import AccessKeyEntry, AccountEntry, Person
    from keycluster.cluster.wire.custody import JoinTokenEntry
    from keycluster.reports.leaked_grants import LeakedGrants


@dataclass(frozen=True, slots=True)
class Findings:
    person: Person
    access_keys: list[AccessKeyEntry]
    grants: LeakedGrants | None
    """None if the caller's scope may not search them."""
    join_tokens: list[JoinTokenEntry]
    accounts: list[AccountEntry]


def show(options: argparse.Namespace, output: Output) -> None:
    async def search(client: KeyClient) -> Findings:
        person = await person_of(client, options)
        # A user's inactive key counts, because the account can activate it again.
        keys = [
            key
            for key in await all_access_keys(client)
            if key.person == person.person and (key.active or key.name is None)
        ]
        grants = await if_allowed(find_grants(client, person.person, progress))
        tokens = [one for one in await all_join_tokens(client) if one.person == person.person and one.used_by is None]
        accounts = [one for one in await all_accounts(client, creator=person.person) if one.state != "Closed"]
        return Findings(person, keys, grants, tokens, accounts)

    with step_progress(is_quiet=output.json) as progress:
        found = with_client(options, search)
    if output.json:
        lists = {"AccessKeys": found.access_keys, "Grants": found.grants and found.grants.grants}
        output.result(
            {**identifying(found.person), **lists, "JoinTokens": found.join_tokens, "Accounts": found.accounts}
        )
    else:
        print(printable(f"from the logins of {label(found.person)}:"), end="\n\n")
        output.sections(*_sections(found))
    require_complete(_omissions(found))


def _sections(found: Findings) -> Iterator[Section]:
    yield Section(
        ["ACCESS KEY", "ACCOUNT", "WHOSE", "STATE", "NAME", "LAST USE"],
        [
            [key.access_key_id, key.account, owner_of(key), state_of(key), key.name or "-", _last_use(key)]
            for key in found.access_keys
        ],
        if_empty="no access keys",
        footer="to end one: keycluster access-key deactivate ID",
    )
    yield Section(
        ["GRANT", "KEY", "CREATED"],
        [[one.grant_id, one.key_arn, when(one.created)] for one in (found.grants.grants if found.grants else ())],
        if_empty="no grants" if found.grants else "grants weren't searched",
        footer=f"to end all: {command('grant revoke', made_by=found.person.person)}",
    )
    yield Section(
        ["JOIN TOKEN", "AZ", "ROLE", "EXPIRES"],
        [[one.token_id, one.az, one.role, when(one.expires)] for one in found.join_tokens],
        if_empty="no unused join tokens",
        footer="to end one: keycluster node revoke-token ID",
    )
    yield Section(
        ["ACCOUNT", "NAME", "STATE", "KEYS", "CREATED"],
        [
            [one.account, one.name or "-", one.state or "-", f"{one.keys:,}", when(one.created)]
            for one in found.accounts
        ],
        if_empty="no accounts",
        footer="to stop one: keycluster account suspend ACCOUNT",
    )


def _last_use(key: AccessKeyEntry) -> str:
    """A root's key must not look unused, because its deactivation is permanent."""
    is_root = not key.operator and key.name is not None
    return "not tracked" if is_root else when(key.last_used)


def _omissions(found: Findings) -> Iterator[str]:
    if found.grants is None:
        yield "searching the grants needs the scope daily, custody, audit or all"
        return
    yield from found.grants.unknown_origins
    is_empty = not (found.access_keys or found.grants.grants or found.join_tokens or found.accounts)
    if is_empty and not found.grants.is_known:  # A typing error must not pass for an all-clear.
        yield "the region has no record of this person: check the issuer and the subject"
