"""Assembles `keycluster iam …` from the commands in the `iam_…` modules."""

import argparse
from typing import Final

from keycluster.cli.access import (
    iam_allow_certificates,
    iam_certificates,
    iam_credentials,
    iam_crl_import,
    iam_groups,
    iam_identities,
    iam_issuers,
    iam_managed_policies,
    iam_policies,
    iam_providers,
    iam_sessions,
    iam_simulate,
    iam_temporary,
)
from keycluster.cli.common.connection import region_command
from keycluster.cli.common.new_credentials import add_file_options
from keycluster.cli.common.nouns import SUMMARIES, add_group
from keycluster.cli.common.traits import Traits

DESCRIPTION: Final = (
    "Manages IAM users, roles and policies, which work as in AWS. See docs/access/policies.md for examples."
)
REVOKE_DESCRIPTION: Final = (
    "Revokes sessions, and all sessions chained from them. When the command returns, no node accepts them. To keep a "
    "caller from starting new ones, deactivate its access key or change the role's trust policy."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    group = add_group(commands, "iam", SUMMARIES["iam"], description=DESCRIPTION)
    iam_identities.add_users(_group(group, "user", "manage IAM users"))
    iam_identities.add_roles(roles := _group(group, "role", "manage IAM roles"))
    iam_allow_certificates.add_to(roles)
    iam_groups.add_to(_group(group, "group", "manage groups of users"))
    iam_policies.add_to(_group(group, "policy", "manage the inline policies of users, roles and groups"))
    iam_managed_policies.add_to(_group(group, "managed-policy", "manage policies that can be shared and have versions"))
    _add_access_keys(_group(group, "access-key", "manage a user's access keys (at most two)"))
    _add_sessions(_group(group, "session", "list and revoke temporary credentials"))
    iam_issuers.add_commands(_group(group, "issuer", "manage the issuers of identity tokens (operators only)"))
    iam_providers.add_commands(
        _group(group, "oidc-provider", "manage the audiences that the account accepts in identity tokens")
    )
    iam_certificates.add_anchors(_group(group, "trust-anchor", "manage the CAs whose certificates may log in"))
    iam_certificates.add_profiles(
        _group(group, "certificate-profile", "manage the profiles, which list the roles that certificates may assume")
    )
    iam_crl_import.add_to(crls := _group(group, "crl", "manage certificate revocation lists"))
    iam_certificates.add_crls(crls)
    region_command(group, "whoami", "show the caller's ARN", iam_credentials.whoami)
    iam_temporary.add_to(group)
    iam_simulate.add_to(group)


def _group(
    commands: argparse._SubParsersAction[argparse.ArgumentParser], name: str, help_text: str
) -> argparse._SubParsersAction[argparse.ArgumentParser]:
    return add_group(commands, name, help_text, description=help_text)


def _add_access_keys(keys: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    create = region_command(
        keys,
        "create",
        "create an access key; its secret is shown only once",
        iam_credentials.create_access_key,
        has_secret=True,
        examples=["--user alice --save alice.json"],
    )
    add_file_options(create)
    listed = region_command(
        keys, "list", "list a user's access keys with their last use", iam_credentials.list_access_keys
    )
    others = [
        region_command(keys, name, help_text, run, **traits)
        for name, help_text, run, traits in (
            (
                "deactivate",
                "deactivate an access key, and revoke its sessions",
                iam_credentials.deactivate_access_key,
                Traits(destructive=True),
            ),
            (
                "activate",
                "reactivate an access key, but not its sessions",
                iam_credentials.activate_access_key,
                Traits(),
            ),
            (
                "delete",
                "delete an access key, and revoke its sessions",
                iam_credentials.delete_access_key,
                Traits(destructive=True),
            ),
        )
    ]
    for parser in others:
        parser.add_argument("access_key_id", metavar="ID", help="the access key id")
    for parser in (create, listed, *others):
        parser.add_argument("--user", metavar="NAME", help="the user (default: the caller)")


def _add_sessions(sessions: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    listed = region_command(sessions, "list", "list sessions, and who started them", iam_sessions.list_sessions)
    listed.add_argument("--role", metavar="NAME", help="list only this role's sessions (default: all in the account)")
    revoke = region_command(
        sessions,
        "revoke",
        "revoke one session, or all sessions of a role",
        iam_sessions.revoke,
        description=REVOKE_DESCRIPTION,
        destructive=True,
    )
    which = revoke.add_mutually_exclusive_group(required=True)
    which.add_argument("access_key_id", nargs="?", metavar="ID", help="the session's access key id (ASIA…)")
    which.add_argument("--role", metavar="NAME", help="revoke all current sessions of this role")
