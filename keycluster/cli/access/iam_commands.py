"""The arguments of `keycluster iam …`: users, roles, policies, access keys, sessions, issuers and simulation.

The commands are implemented in `iam_identities.py`, `iam_policies.py`, `iam_credentials.py`, `iam_sessions.py`,
`iam_issuers.py` and `iam_simulate.py`.
"""

import argparse
from pathlib import Path
from typing import Final

from keycluster.cli.access import iam_credentials, iam_identities, iam_issuers, iam_policies, iam_sessions, iam_simulate
from keycluster.cli.common.connection import region_command
from keycluster.cli.common.new_credentials import add_file_options

DESCRIPTION: Final = "Who may do what, by AWS's rules. docs/access.md has recipes."
WHO: Final = "an ARN, or its end, as in user/alice, role/backup or service/objects"
SIMULATE_DESCRIPTION: Final = (
    "Says whether somebody may do something, and which statement or grant decides, or which statement is missing. "
    "Nothing is done. Exit status: 0 allowed, 1 not allowed, 2 can't say."
)
REVOKE_DESCRIPTION: Final = (
    "Revokes sessions, and all sessions chained from them. When the command returns, no node accepts them. To keep a "
    "caller from starting new ones, deactivate its access key or change the role's trust policy."
)
ROLE_DESCRIPTION: Final = (
    "A role has rights that others take for a while. Say who may take it: by --trusts, by --issuer and --subject, or "
    "in a trust policy."
)


def add_to(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    parser = commands.add_parser("iam", help="users, roles, their rights and access keys", description=DESCRIPTION)
    group = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)
    _add_users(_group(group, "user", "people and programs with access keys that last"))
    _add_roles(_group(group, "role", "manage IAM roles"))
    _add_policies(_group(group, "policy", "what a user or role may do"))
    _add_access_keys(_group(group, "access-key", "a user's access keys: two at most"))
    _add_sessions(_group(group, "session", "list and revoke the temporary credentials of roles"))
    _add_issuers(_group(group, "issuer", "operators: whose identity tokens may take roles"))
    region_command(group, "whoami", "say whose access key this is", iam_credentials.whoami)
    assume = region_command(
        group, "assume-role", "take a role: make an access key that ends by itself", iam_credentials.assume_role
    )
    assume.add_argument("role", metavar="ROLE", help="an ARN, or a name in this account")
    assume.add_argument(
        "--session", default="keycluster", metavar="NAME", help="for audit records (default: keycluster)"
    )
    assume.add_argument("--minutes", type=int, default=60, metavar="N", help="15 to 720 (default: 60)")
    assume.add_argument("--external-id", metavar="ID", help="if the role's trust policy asks for one")
    add_file_options(assume)
    _add_simulate(group)


def _group(
    commands: "argparse._SubParsersAction[argparse.ArgumentParser]", name: str, help_text: str
) -> "argparse._SubParsersAction[argparse.ArgumentParser]":
    parser = commands.add_parser(name, help=help_text, description=help_text)
    return parser.add_subparsers(title="commands", metavar="COMMAND", required=True)


def _add_users(users: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    create = region_command(users, "create", "make a user, who may do nothing yet", iam_identities.create_user)
    create.add_argument("name", metavar="NAME")
    create.add_argument("--path", metavar="/PATH/", help="part of the ARN, so that policies can speak of many users")
    region_command(users, "list", "list the account's users", iam_identities.list_users)
    show = region_command(users, "describe", "show a user with policies and access keys", iam_identities.describe_user)
    show.add_argument("name", metavar="NAME")
    delete = region_command(users, "delete", "delete a user", iam_identities.delete_user)
    delete.add_argument("name", metavar="NAME")
    delete.add_argument("--all", action="store_true", help="with policies and access keys, which end at once")


def _add_roles(roles: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    create = region_command(
        roles,
        "create",
        "make a role, which may do nothing yet",
        iam_identities.create_role,
        description=ROLE_DESCRIPTION,
    )
    create.add_argument("name", metavar="NAME")
    create.add_argument("--path", metavar="/PATH/", help="part of the ARN")
    create.add_argument("--description", help="what the role is for")
    create.add_argument("--hours", type=int, metavar="N", help="how long it may be taken, 1 to 12 (default: 1)")
    _add_trust_options(create)
    region_command(roles, "list", "list the account's roles", iam_identities.list_roles)
    show = region_command(roles, "describe", "show a role with its policies", iam_identities.describe_role)
    show.add_argument("name", metavar="NAME")
    trust = region_command(
        roles, "trust", "change who may take a role", iam_identities.change_trust, description=ROLE_DESCRIPTION
    )
    trust.add_argument("name", metavar="NAME")
    _add_trust_options(trust)
    delete = region_command(
        roles, "delete", "delete a role; whoever has taken it loses it at once", iam_identities.delete_role
    )
    delete.add_argument("name", metavar="NAME")
    delete.add_argument("--all", action="store_true", help="with its policies")


def _add_trust_options(parser: argparse.ArgumentParser) -> None:
    whom = parser.add_mutually_exclusive_group(required=True)
    whom.add_argument("--trust-policy", type=Path, metavar="FILE", help="JSON")
    whom.add_argument(
        "--trusts",
        action="append",
        metavar="WHO",
        help=f"{WHO}, or root for whoever in the account has a policy that allows it; may be given several times",
    )
    whom.add_argument("--issuer", metavar="URL", help="whoever has an identity token of this issuer for --subject")
    parser.add_argument(
        "--subject", metavar="SUB", help="as in system:serviceaccount:NAMESPACE:NAME; * stands for any characters"
    )


def _add_policies(policies: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    put = region_command(policies, "put", "add a policy to a user or role, or replace it", iam_policies.put_policy)
    put.add_argument("name", metavar="NAME")
    what = put.add_mutually_exclusive_group(required=True)
    what.add_argument("--document", type=Path, metavar="FILE", help="JSON")
    what.add_argument("--allow", metavar="ACTION[,ACTION]", help="as in kms:Encrypt,kms:Decrypt; takes --on")
    put.add_argument(
        "--on",
        action="append",
        metavar="KEY",
        help="key id, ARN or alias; * for everything; may be given several times",
    )
    show = region_command(policies, "show", "print a policy", iam_policies.show_policy)
    show.add_argument("name", metavar="NAME")
    delete = region_command(policies, "delete", "take a policy from a user or role", iam_policies.delete_policy)
    delete.add_argument("name", metavar="NAME")
    listed = region_command(policies, "list", "list a user's or role's policies", iam_policies.list_policies)
    for parser in (put, show, delete, listed):
        whose = parser.add_mutually_exclusive_group(required=True)
        whose.add_argument("--user", metavar="NAME")
        whose.add_argument("--role", metavar="NAME")


def _add_access_keys(keys: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    create = region_command(
        keys, "create", "make an access key; its secret is shown once", iam_credentials.create_access_key
    )
    add_file_options(create)
    listed = region_command(
        keys, "list", "list a user's access keys, without their secrets", iam_credentials.list_access_keys
    )
    others = [
        region_command(keys, name, help_text, run)
        for name, help_text, run in (
            ("deactivate", "deactivate an access key, and revoke its sessions", iam_credentials.deactivate_access_key),
            ("activate", "reactivate an access key, but not its sessions", iam_credentials.activate_access_key),
            ("delete", "delete an access key, and revoke its sessions", iam_credentials.delete_access_key),
        )
    ]
    for parser in others:
        parser.add_argument("access_key_id", metavar="ID")
    for parser in (create, listed, *others):
        parser.add_argument("--user", metavar="NAME", help="(default: whoever calls)")


def _add_sessions(sessions: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    listed = region_command(sessions, "list", "list sessions, and who started them", iam_sessions.list_sessions)
    listed.add_argument("--role", metavar="NAME", help="(default: all roles of the account)")
    revoke = region_command(
        sessions, "revoke", "revoke one session, or all of a role", iam_sessions.revoke, description=REVOKE_DESCRIPTION
    )
    which = revoke.add_mutually_exclusive_group(required=True)
    which.add_argument("access_key_id", nargs="?", metavar="ID", help="the session's access key id (ASIA…)")
    which.add_argument("--role", metavar="NAME", help="revoke all current sessions of this role")


def _add_issuers(issuers: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    register = region_command(
        issuers, "register", "accept an issuer's identity tokens, or replace its keys", iam_issuers.register
    )
    register.add_argument("url", metavar="URL", help="as its tokens have it under `iss`")
    register.add_argument(
        "--keys", type=Path, required=True, metavar="FILE", help="its public keys: a JSON Web Key Set, or PEM"
    )
    register.add_argument(
        "--audience",
        action="append",
        metavar="AUD",
        help="whom its tokens are for (default: sts.amazonaws.com); may be given several times",
    )
    region_command(issuers, "list", "list the region's issuers", iam_issuers.list_issuers)
    deregister = region_command(
        issuers, "deregister", "reject an issuer's tokens, and revoke their sessions", iam_issuers.deregister
    )
    deregister.add_argument("url", metavar="URL")


def _add_simulate(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    simulate = region_command(
        commands, "simulate", "say whether somebody may do something, and why", iam_simulate.simulate,
        description=SIMULATE_DESCRIPTION,
    )  # fmt: skip
    simulate.add_argument("who", metavar="WHO", help=f"{WHO}; token:FILE is whoever has this identity token")
    simulate.add_argument("action", metavar="ACTION", help="as in kms:Decrypt")
    simulate.add_argument(
        "resource", metavar="KEY", nargs="?", help="key id, ARN or alias; for actions of IAM and STS a user or role"
    )
    simulate.add_argument(
        "--context",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="encryption context, as often as needed",
    )
    simulate.add_argument(
        "--condition",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="what else policies may ask, as in aws:SourceIp=192.0.2.7 (default: as in a call from here and now)",
    )
    simulate.set_defaults(failed=2)
