"""The arguments of `keycluster iam …`: users, roles, policies, access keys, sessions, issuers and simulation.

The commands are implemented in `iam_identities.py`, `iam_policies.py`, `iam_credentials.py`, `iam_sessions.py`,
`iam_temporary.py`, `iam_issuers.py` and `iam_simulate.py`.
"""

import argparse
from pathlib import Path
from typing import Final

from keycluster.cli.access import (
    iam_credentials,
    iam_identities,
    iam_issuers,
    iam_policies,
    iam_sessions,
    iam_simulate,
    iam_temporary,
)
from keycluster.cli.common.connection import region_command
from keycluster.cli.common.new_credentials import add_file_options

DESCRIPTION: Final = "Manages IAM users, roles and policies, which work as in AWS. See docs/access.md for examples."
WHO: Final = "an ARN, or its resource part, such as user/alice, role/backup or service/objects"
REVOKE_DESCRIPTION: Final = (
    "Revokes sessions, and all sessions chained from them. When the command returns, no node accepts them. To keep a "
    "caller from starting new ones, deactivate its access key or change the role's trust policy."
)
ROLE_DESCRIPTION: Final = (
    "A role has permissions that other principals assume temporarily. Specify who may assume it with --trusts, with "
    "--issuer and --subject, or with --trust-policy."
)


def add_to(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    parser = commands.add_parser(
        "iam", help="manage IAM users, roles, policies and access keys", description=DESCRIPTION
    )
    group = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)
    _add_users(_group(group, "user", "manage IAM users"))
    _add_roles(_group(group, "role", "manage IAM roles"))
    _add_policies(_group(group, "policy", "manage the inline policies of users and roles"))
    _add_access_keys(_group(group, "access-key", "manage a user's access keys (at most two)"))
    _add_sessions(_group(group, "session", "list and revoke the temporary credentials of roles"))
    _add_issuers(_group(group, "issuer", "manage OIDC identity providers (operators only)"))
    region_command(group, "whoami", "show the caller's ARN", iam_credentials.whoami)
    iam_temporary.add_to(group)
    iam_simulate.add_to(group)


def _group(
    commands: "argparse._SubParsersAction[argparse.ArgumentParser]", name: str, help_text: str
) -> "argparse._SubParsersAction[argparse.ArgumentParser]":
    parser = commands.add_parser(name, help=help_text, description=help_text)
    return parser.add_subparsers(title="commands", metavar="COMMAND", required=True)


def _add_users(users: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    create = region_command(users, "create", "create a user without permissions", iam_identities.create_user)
    create.add_argument("name", metavar="NAME", help="the user name")
    create.add_argument(
        "--path", metavar="/PATH/", help="the path in the user's ARN, which lets policies match groups of users"
    )
    region_command(users, "list", "list the account's users", iam_identities.list_users)
    show = region_command(
        users, "describe", "show a user with its policies and access keys", iam_identities.describe_user
    )
    show.add_argument("name", metavar="NAME", help="the user name")
    delete = region_command(users, "delete", "delete a user", iam_identities.delete_user)
    delete.add_argument("name", metavar="NAME", help="the user name")
    delete.add_argument("--all", action="store_true", help="also delete the user's policies and access keys")


def _add_roles(roles: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    create = region_command(
        roles,
        "create",
        "create a role without permissions",
        iam_identities.create_role,
        description=f"Creates a role. {ROLE_DESCRIPTION}",
    )
    create.add_argument("name", metavar="NAME", help="the role name")
    create.add_argument("--path", metavar="/PATH/", help="the path in the role's ARN")
    create.add_argument("--description", help="a description of the role")
    create.add_argument("--hours", type=int, metavar="N", help="maximum session duration, 1 to 12 (default: 1)")
    _add_trust_options(create)
    region_command(roles, "list", "list the account's roles", iam_identities.list_roles)
    show = region_command(roles, "describe", "show a role with its policies", iam_identities.describe_role)
    show.add_argument("name", metavar="NAME", help="the role name")
    trust = region_command(
        roles,
        "trust",
        "replace a role's trust policy",
        iam_identities.change_trust,
        description=f"Replaces a role's trust policy. {ROLE_DESCRIPTION}",
    )
    trust.add_argument("name", metavar="NAME", help="the role name")
    _add_trust_options(trust)
    delete = region_command(roles, "delete", "delete a role and revoke its sessions", iam_identities.delete_role)
    delete.add_argument("name", metavar="NAME", help="the role name")
    delete.add_argument("--all", action="store_true", help="also delete the role's policies")


def _add_trust_options(parser: argparse.ArgumentParser) -> None:
    whom = parser.add_mutually_exclusive_group(required=True)
    whom.add_argument("--trust-policy", type=Path, metavar="FILE", help="the trust policy, in JSON")
    whom.add_argument(
        "--trusts",
        action="append",
        metavar="WHO",
        help=f"trust this principal (repeatable): {WHO}. root trusts every principal in the account whose own policy "
        "allows assuming the role",
    )
    whom.add_argument("--issuer", metavar="URL", help="trust this issuer's identity tokens for --subject")
    parser.add_argument(
        "--subject",
        metavar="SUB",
        help="the token's subject, such as system:serviceaccount:NAMESPACE:NAME; * matches any characters",
    )


def _add_policies(policies: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    put = region_command(policies, "put", "add a policy to a user or role, or replace it", iam_policies.put_policy)
    put.add_argument("name", metavar="NAME", help="the policy name")
    what = put.add_mutually_exclusive_group(required=True)
    what.add_argument("--document", type=Path, metavar="FILE", help="the policy document, in JSON")
    what.add_argument(
        "--allow",
        metavar="ACTION[,ACTION]",
        help="allow these actions on the keys in --on, such as kms:Encrypt,kms:Decrypt",
    )
    put.add_argument(
        "--on",
        action="append",
        metavar="KEY",
        help="key id, ARN or alias, or * for all resources (repeatable)",
    )
    show = region_command(policies, "show", "print a policy", iam_policies.show_policy)
    show.add_argument("name", metavar="NAME", help="the policy name")
    delete = region_command(policies, "delete", "delete a policy from a user or role", iam_policies.delete_policy)
    delete.add_argument("name", metavar="NAME", help="the policy name")
    listed = region_command(policies, "list", "list a user's or role's policies", iam_policies.list_policies)
    for parser in (put, show, delete, listed):
        whose = parser.add_mutually_exclusive_group(required=True)
        whose.add_argument("--user", metavar="NAME", help="the user that the policy belongs to")
        whose.add_argument("--role", metavar="NAME", help="the role that the policy belongs to")


def _add_access_keys(keys: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    create = region_command(
        keys, "create", "create an access key; its secret is shown only once", iam_credentials.create_access_key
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
        parser.add_argument("access_key_id", metavar="ID", help="the access key id")
    for parser in (create, listed, *others):
        parser.add_argument("--user", metavar="NAME", help="the user (default: the caller)")


def _add_sessions(sessions: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    listed = region_command(sessions, "list", "list sessions, and who started them", iam_sessions.list_sessions)
    listed.add_argument(
        "--role", metavar="NAME", help="list only this role's sessions (default: all roles in the account)"
    )
    revoke = region_command(
        sessions,
        "revoke",
        "revoke one session, or all sessions of a role",
        iam_sessions.revoke,
        description=REVOKE_DESCRIPTION,
    )
    which = revoke.add_mutually_exclusive_group(required=True)
    which.add_argument("access_key_id", nargs="?", metavar="ID", help="the session's access key id (ASIA…)")
    which.add_argument("--role", metavar="NAME", help="revoke all current sessions of this role")


def _add_issuers(issuers: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    register = region_command(
        issuers, "register", "accept an issuer's identity tokens, or replace its keys", iam_issuers.register
    )
    register.add_argument("url", metavar="URL", help="the issuer URL, as in the `iss` claim of its tokens")
    register.add_argument(
        "--keys", type=Path, required=True, metavar="FILE", help="the issuer's public keys: a JSON Web Key Set, or PEM"
    )
    register.add_argument(
        "--audience",
        action="append",
        metavar="AUD",
        help="an accepted `aud` claim (repeatable; default: sts.amazonaws.com)",
    )
    region_command(issuers, "list", "list the region's issuers", iam_issuers.list_issuers)
    deregister = region_command(
        issuers, "deregister", "reject an issuer's tokens, and revoke their sessions", iam_issuers.deregister
    )
    deregister.add_argument("url", metavar="URL", help="the issuer URL")
