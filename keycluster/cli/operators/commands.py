"""The arguments of `keycluster operator …`."""

import argparse
from typing import Final

from keycluster.cli.common.account_names import ACCOUNT_HELP
from keycluster.cli.common.arguments import OPERATOR_SCOPES, positive
from keycluster.cli.common.connection import region_command
from keycluster.cli.common.nouns import noun
from keycluster.cli.operators import bindings, left_behind, listing, people

BIND: Final = (
    "Creates a binding: everybody whose identity token has this issuer, audience and claim can then run `keycluster "
    "login` and get the scope. Whoever controls that claim at the provider therefore chooses operators. To change a "
    "binding, remove it first."
)
UNBIND: Final = (
    "Removes a binding, ends its sessions and revokes their unused join tokens. Every node enforces that when the "
    "command returns. It needs no approval."
)
REVOKE: Final = (
    "Ends a person's sessions, as an operator and in all accounts' roles, revokes their unused join tokens, and "
    "refuses their later logins. Every node enforces that when the command returns. It needs no approval. The access "
    "keys, grants and accounts that they created remain: see `operator left-behind`."
)
LEFT_BEHIND: Final = (
    "Lists the access keys, grants, unused join tokens and accounts that came from a person's logins, in all "
    "accounts, with the command that ends each kind. It changes nothing. It needs the scope daily, custody, audit or "
    "all; with the scope read it omits the grants, and exits with 1."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    group = noun(commands, "operator")
    _add_bind(group)
    unbind = region_command(
        group, "unbind", "remove a binding, and end its sessions", bindings.unbind, description=UNBIND, destructive=True
    )
    unbind.add_argument("name", metavar="NAME", help="the binding's name")
    region_command(
        group, "list", "list the bindings, the people who have used them, and operators' permanent keys", listing.show
    )
    revoke = region_command(
        group,
        "revoke",
        "end a person's sessions, and refuse their later logins",
        people.revoke,
        description=REVOKE,
        destructive=True,
        examples=["bob@example.com", "--issuer https://login.example.com --subject 00u1a2b3c4"],
    )
    reinstate = region_command(group, "reinstate", "let a revoked person sign on again", people.reinstate, custody=True)
    search = region_command(
        group,
        "left-behind",
        "list the access keys, grants, join tokens and accounts that came from a person",
        left_behind.show,
        description=LEFT_BEHIND,
        examples=["bob@example.com"],
    )
    for parser in (revoke, reinstate, search):
        parser.add_argument("person", metavar="PERSON", nargs="?", help="a name or id, as `operator list` shows it")
        parser.add_argument("--issuer", metavar="URL", help="instead of PERSON: the claim `iss` of the person's tokens")
        parser.add_argument("--subject", metavar="SUB", help="with --issuer: the claim `sub` of the person's tokens")


def _add_bind(group: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    bind = region_command(
        group,
        "bind",
        "give an operator's scope to a group at your identity provider",
        bindings.bind,
        description=BIND,
        custody=True,
        examples=[
            "on-call --group kms-on-call --scope daily",
            "sign-up --issuer https://ci.example.com --audience kms --claim sub=job:sign-up --scope accounts "
            "--accounts-max 100",
        ],
    )
    bind.add_argument("name", type=bindings.binding_name, metavar="NAME", help="a name for the binding")
    claim = bind.add_mutually_exclusive_group(required=True)
    claim.add_argument("--group", metavar="GROUP", help="short for --claim groups=GROUP")
    claim.add_argument("--claim", metavar="NAME=VALUE", help="a claim that the token must have, with this exact value")
    bind.add_argument(
        "--scope",
        required=True,
        choices=OPERATOR_SCOPES,
        help="the scope, as for `access-key create`. custody is daily, and under a quorum may also request the "
        "commands that affect custody",
    )
    bind.add_argument(
        "--accounts-max",
        type=positive,
        metavar="N",
        help="with --scope accounts: the number of accounts that all its sessions together may create",
    )
    bind.add_argument(
        "--issuer", metavar="URL", help="a registered issuer (default: the only one that has a fitting audience)"
    )
    bind.add_argument(
        "--audience",
        metavar="AUD",
        help="the client id at the provider (default: the issuer's only audience other than sts.amazonaws.com)",
    )
    bind.add_argument(
        "--account", metavar="ACCOUNT", help=f"{ACCOUNT_HELP}; its trail records the sessions' calls (default: yours)"
    )
