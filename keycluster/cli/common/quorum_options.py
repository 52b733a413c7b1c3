"""The arguments that `keycluster region quorum …` and `keycluster hsm quorum …` share."""

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Unpack

from keycluster.cli.common.output import Output
from keycluster.cli.common.traits import Traits
lazy from keycluster.cli.common.officer_keys import approve, new_key

APPROVE_DESCRIPTION: Final = (
    "Shows a request that another command has written, and signs it with your key. It needs no other credentials, and "
    "no network."
)


def add_officer_commands(
    group: argparse._SubParsersAction[argparse.ArgumentParser], *, examples: Sequence[str] = ()
) -> None:
    """Adds `new-key` and `approve`, which officers run on their own machines."""
    new_key = offline_command(group, "new-key", "generate an officer's key", "")
    new_key.add_argument(
        "out", type=Path, metavar="FILE", help="write the private key here, and the public to FILE.pub"
    )
    _add_key_passphrase(new_key)
    new_key.set_defaults(run=_new_key)
    approve = offline_command(group, "approve", "sign a request as an officer", APPROVE_DESCRIPTION, examples=examples)
    approve.add_argument("request", type=Path, metavar="REQUEST", help="the request's file")
    approve.add_argument("--key-file", dest="key", type=Path, required=True, metavar="FILE", help="your private key")
    _add_key_passphrase(approve)
    approve.add_argument("--out", type=Path, metavar="FILE", help="the approval's file (default: beside the request)")
    approve.add_argument("--yes", action="store_true", help="don't ask for confirmation")
    approve.set_defaults(run=_approve)


def add_quorum_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--threshold", type=int, required=True, metavar="M", help="how many officers must approve")
    parser.add_argument(
        "--officer",
        action="append",
        required=True,
        metavar="NAME=FILE",
        help="an officer's name and public key (repeatable)",
    )
    parser.add_argument(
        "--valid-for",
        type=int,
        metavar="SECONDS",
        help="the time that officers have to approve: 300 to 86400 (default: unchanged, or 1800 at first)",
    )


def offline_command(
    group: argparse._SubParsersAction[argparse.ArgumentParser],
    name: str,
    help_text: str,
    description: str,
    **traits: Unpack[Traits],
) -> argparse.ArgumentParser:
    parser = group.add_parser(name, help=help_text, description=description or help_text, **traits)
    parser.add_argument("--json", action="store_true", help="print JSON")
    return parser


def _add_key_passphrase(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--passphrase-file",
        type=Path,
        metavar="FILE",
        help="read the key's passphrase from this file (default: prompt, or the first line of standard input)",
    )


def _new_key(options: argparse.Namespace, output: Output) -> None:
    new_key(options, output)


def _approve(options: argparse.Namespace, output: Output) -> None:
    approve(options, output)
