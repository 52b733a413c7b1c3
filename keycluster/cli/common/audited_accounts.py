"""The options --account and --all-accounts, with which an auditor reads other accounts."""

import argparse
from typing import Final, NamedTuple, override
lazy from collections.abc import Mapping

from keycluster.cli.common.account_names import ACCOUNT_HELP, account_id_of
from keycluster.cli.common.output import CommandFailed, reason
from keycluster.cli.common.trail_files import ACCOUNT, MISTAKEN
from keycluster.client.default_messages import default_message
from keycluster.cluster.wire.account_names import is_account_name
from keycluster.reports.listings import all_accounts, all_services
lazy from keycluster import KeyClient, errors
lazy from keycluster.client.operations import Operations

FAILURES_MAX: Final = 5
"""After this many unreadable accounts in a row, the others aren't tried: each could take a timeout."""
NEEDS_TEXT: Final = "needs an access key with the scope audit, or the trail's files: give PLACE"


class Account(NamedTuple):
    id: str
    name: str = ""
    is_own: bool = False
    """Whether the access key reads it as its own account, and not as an auditor."""

    @override
    def __str__(self) -> str:
        return f"{self.name} ({self.id})" if self.name else self.id

    def reader(self, client: KeyClient, node: str | None = None) -> Operations:
        if self.is_own:
            return client if node is None else client.at(node)
        reads = client.for_account(self.id)
        return reads if node is None else reads.at(node)


def add_account_options(parser: argparse.ArgumentParser, *, one: str, every: str) -> None:
    """`one` and `every` begin the help of the two options."""
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--account", type=_name_or_id, help=f"{one}: {ACCOUNT_HELP}")
    which.add_argument(
        "--all-accounts", action="store_true", help=f"{every}. Without PLACE, both options need the scope audit"
    )


def _name_or_id(text: str) -> str:
    if not (ACCOUNT.fullmatch(text) or is_account_name(text)):
        raise argparse.ArgumentTypeError(f"an account's name, or its id of twelve digits, not {text[:70]!r}")
    return text


async def one_in_region(client: KeyClient, text: str | None) -> Account:
    """Returns the account with this name or id, or else the access key's."""
    try:
        own = (await client.sts.get_caller_identity()).account or ""
    except errors.AccessDeniedException:
        if text is None:
            raise
        own = ""  # Rule A3: an operator whose own account is suspended still reads the others, as an auditor.
    account = own if text is None else await account_id_of(client, text)
    return Account(account, is_own=account == own)


async def all_in_region(client: KeyClient, *, needs: str = NEEDS_TEXT) -> list[Account]:
    """Includes closed accounts, and those of services."""
    try:
        named = {one.account: one.name or "" for one in await all_accounts(client)}
        of_services = {one.account: "" for one in await all_services(client)}
    except errors.AccessDeniedException:
        raise CommandFailed(f"--all-accounts {needs}", status=MISTAKEN) from None
    return [Account(*one) for one in sorted((of_services | named).items())]


def check_auditor(error: Exception, account: Account) -> None:
    """Raises CommandFailed if the error shows that the access key can read no other account."""
    if not account.is_own and isinstance(error, errors.AccessDeniedException):
        raise CommandFailed(f"reading account {account} {NEEDS_TEXT}", code=error.code, status=MISTAKEN) from None


def id_in_files(text: str, names: Mapping[str, str]) -> str:
    """Returns the id for a name, given each account's name. Raises CommandFailed."""
    for account, name in names.items():
        if name == text:
            return account
    hint = "give its id: the record that named it may have expired, or be in a trail that isn't among these files"
    raise CommandFailed(f"no record in these files names an account {text}", hint=hint, status=MISTAKEN)


class Failures:
    """Describes the accounts that couldn't be read, and tells when to give up on the others."""

    def __init__(self, subject: str = "trail") -> None:
        self._subject = subject
        self._in_a_row = 0

    @property
    def are_too_many(self) -> bool:
        return self._in_a_row >= FAILURES_MAX

    def reset(self) -> None:
        self._in_a_row = 0

    def add(self, account: Account, error: Exception | None) -> str:
        """Returns the omission. `error` is None if the account wasn't tried."""
        self._in_a_row += 1
        if error is None:
            why = f"it wasn't tried, because {FAILURES_MAX} accounts in a row had failed"
        elif isinstance(error, errors.KmsError):
            check_auditor(error, account)
            why = error.message or default_message(error.code)
        else:
            why = reason(error) if isinstance(error, OSError) else str(error) or type(error).__name__
        return f"The {self._subject} of account {account} couldn't be read: {why.rstrip('.')}."
