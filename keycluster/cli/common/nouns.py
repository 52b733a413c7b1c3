"""The top-level words of the command line, and their summaries."""

import argparse
from typing import Final, Unpack

from keycluster.cli.common.traits import Traits, traits_of

SUMMARIES: Final = {
    "dev": "run a local region for development and testing",
    "setup": "set up this machine as a production node",
    "status": "show the region's health, its leader, and the state of every node",
    "doctor": "check whether the region is fit for production",
    "console": "serve the web console",
    "env": "print environment variables or a profile for AWS's SDKs and tools",
    "completion": "print a shell completion script",
    "login": "sign on at your identity provider, and choose a role or scope",
    "logout": "end your login and its sessions",
    "whoami": "show who you are logged in as",
    "key": "create, inspect and manage KMS keys",
    "alias": "manage key aliases",
    "data": "encrypt, decrypt, sign and verify",
    "iam": "manage IAM users, roles, policies and access keys",
    "grant": "manage grants on a key",
    "account": "open, restrict, suspend and close accounts, and review access",
    "access-key": "manage root and operator access keys",
    "operator": "let people sign on as operators, list them and revoke them",
    "service": "manage services that use keys on behalf of other accounts",
    "audit": "search and verify the audit trail, and report usage",
    "region": "create, restore, link and administer regions",
    "node": "run, add and remove nodes",
    "config": "check a node's configuration, or generate one for HAProxy, Prometheus or systemd",
    "seal": "manage the seals that protect a node's secrets",
    "endpoints": "manage the endpoints file that clients use to find a region",
    "backup": "back up a region, or verify a backup",
    "recovery-key": "manage the recovery key, which decrypts backups",
    "kubernetes": "encrypt Secrets, and set up the Helm chart's pods",
    "theft": "recover from the theft of a node or an operator's key",
    "hsm": "run and administer dedicated HSM nodes",
    "key-store": "manage custom key stores backed by your HSM cluster",
    "test": "benchmark Keycluster, or search it for bugs",
}
"""They are kept apart from the commands, so that `keycluster --help` imports none of those."""


def noun(
    root: argparse._SubParsersAction[argparse.ArgumentParser], name: str, **traits: Unpack[Traits]
) -> argparse._SubParsersAction[argparse.ArgumentParser]:
    """Returns the subcommands of a top-level word, which is added at its first use."""
    parser = root.choices.get(name) or root.add_parser(name, help=SUMMARIES[name])
    traits_of(parser).update(traits)
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            return action
    return parser.add_subparsers(title="commands", metavar="COMMAND", required=True)


def add_group(
    parent: argparse._SubParsersAction[argparse.ArgumentParser],
    name: str,
    help_text: str,
    *,
    description: str | None = None,
    **traits: Unpack[Traits],
) -> argparse._SubParsersAction[argparse.ArgumentParser]:
    """Adds a word that only groups commands, such as `link` in `region link`. Returns its subcommands."""
    parser = parent.add_parser(name, help=help_text, description=description, **traits)
    return parser.add_subparsers(title="commands", metavar="COMMAND", required=True)
