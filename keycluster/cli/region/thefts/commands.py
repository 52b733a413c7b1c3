"""The arguments of `keycluster theft …`."""

import argparse
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

from keycluster.cli.common.account_names import ACCOUNT_HELP
from keycluster.cli.common.arguments import RECENT_USE
from keycluster.cli.common.connection import region_command, seconds
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import Output
from keycluster.cluster.wire.admin import TheftItemKind
lazy from keycluster.cli.region.thefts import acceptance, declaration, lock_out, material, roots, rotation, status

DECLARE: Final = (
    "Records that somebody may have all keys and secrets of the region, as after the theft of an operator's access "
    "key. It replaces the domain key and both CAs, and restarts a recovery that is under way. For a stolen node, run "
    "`keycluster node remove NODE --stolen` instead. See docs/incidents/theft.md."
)
STATUS: Final = (
    "Lists the work that the latest theft has left: for an operator in all accounts, and for anybody else in their "
    "own. Exit status: 0 if no listed item is open, 1 if one is, 2 if the list can't be read."
)
LOCK_OUT: Final = (
    "Ends every session and access key of every account in one write, including your own. It then deactivates the "
    "exposed access keys one by one, so that each owner's trail shows that. If the theft has had its lock-out, it only "
    "finishes that second part."
)
REPLACE_ROOTS: Final = (
    "Creates an access key for each root that has lost its keys in the lock-out, and writes it to the endpoints file "
    "ACCOUNT.json. One approval covers all accounts. If it is interrupted, run it again."
)
ROTATE: Final = (
    "Rotates each key that encrypts with exposed material, in all accounts and whatever its state. It refuses while "
    "the thief could obtain the new material, and until you have reviewed the custody changes. If it is interrupted, "
    "run it again."
)
DISABLE: Final = (
    "Disables the exposed material of rotated keys, so that it decrypts neither forged ciphertexts nor genuine ones. "
    "Have the owners re-encrypt their data first. It skips accepted keys. One approval covers all accounts."
)
ACCEPT: Final = (
    "Records that these items stay as they are, so that `theft status` and `doctor` are satisfied without them. The "
    "bulk commands then skip them. An acceptance lasts until the next theft is declared."
)
WAIT_S: Final = 120.0
KINDS: Final = [kind.value for kind in TheftItemKind]

Run = Callable[[argparse.Namespace, Output], int | None]


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    theft = noun(commands, "theft")
    help_text = "begin the recovery from the theft of an operator's key"
    region_command(theft, "declare", help_text, _later(lambda: declaration.declare), description=DECLARE)

    parser = region_command(
        theft,
        "status",
        "list what is left to do",
        _later(lambda: status.show),
        description=STATUS,
        examples=["--kind material --csv", "--account payments"],
    )
    parser.set_defaults(failed=2)
    _add_accounts(parser)
    _add_kinds(parser, "--kind", "list every open item of this kind, and no others (repeatable)", action="append")
    parser.add_argument("--all", action="store_true", help="list every item, also accepted ones and disabled material")
    parser.add_argument("--csv", action="store_true", help="print CSV")

    parser = region_command(
        theft,
        "lock-out",
        "end all sessions and access keys",
        _later(lambda: lock_out.lock_out),
        description=LOCK_OUT,
        destructive=True,
        custody=True,
        has_secret=True,
        examples=["--dry-run", "--save operator.json"],
    )
    parser.add_argument(
        "--save",
        type=Path,
        metavar="FILE",
        help="first write a new access key with the scope all to this endpoints file (mode 0600), which the lock-out "
        "spares. Needed unless you have signed on. Only this option affects custody",
    )
    parser.add_argument(
        "--again", action="store_true", help="lock out once more. All later steps of the recovery must then be repeated"
    )

    parser = region_command(
        theft,
        "replace-roots",
        "give the accounts' roots new access keys",
        _later(lambda: roots.replace_roots),
        description=REPLACE_ROOTS,
        custody=True,
        has_secret=True,
        examples=["--save-to roots"],
    )
    parser.add_argument(
        "--save-to", type=Path, required=True, metavar="DIR", help="the directory for the files, which get mode 0600"
    )
    _add_accounts(parser)

    help_text = "rotate all keys with exposed material"
    parser = region_command(theft, "rotate", help_text, _later(lambda: rotation.rotate), description=ROTATE)
    parser.add_argument(
        "--reviewed",
        type=_review_token,
        metavar="TOKEN",
        help="confirm without a prompt that no custody change of the thief's is in force. `theft status` shows the "
        "changes and their review token",
    )
    parser.add_argument(
        "--wait",
        type=seconds,
        default=WAIT_S,
        metavar="SECONDS",
        help=f"how long to wait for the archive and for replicas to get the new material (default: {WAIT_S:.0f})",
    )

    parser = region_command(
        theft,
        "disable-material",
        "stop exposed material from decrypting, in many accounts",
        _later(lambda: material.disable),
        description=DISABLE,
        destructive=True,
        custody=True,
        examples=["--dry-run", "--account payments"],
    )
    _add_accounts(parser)
    parser.add_argument(
        "--accept-risk",
        dest="accepted_use",
        choices=[RECENT_USE],
        metavar="RISK",
        help=f"{RECENT_USE}: also disable material that was used, or may have been, in the last 7 days",
    )
    help_text = "undo `theft disable-material`, but not what owners have disabled"
    _add_accounts(region_command(theft, "enable-material", help_text, _later(lambda: material.enable), custody=True))

    parser = region_command(
        theft,
        "accept",
        "accept items as they are",
        _later(lambda: acceptance.accept),
        description=ACCEPT,
        examples=["trail-review", "replacement --subject 123456789012"],
    )
    _add_kinds(parser, "kinds", "the kinds of items to accept", nargs="+")
    parser.add_argument(
        "--subject",
        dest="subjects",
        action="extend",
        nargs="+",
        metavar="SUBJECT",
        help="only the items with these subjects, or of the accounts with these ids (default: all of these kinds)",
    )


def _add_accounts(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--account",
        dest="accounts",
        action="extend",
        nargs="+",
        metavar="ACCOUNT",
        help=f"{ACCOUNT_HELP} (repeatable; default: all accounts)",
    )


def _add_kinds(
    parser: argparse.ArgumentParser, name: str, help_text: str, *, action: str = "store", nargs: str | None = None
) -> None:
    help_text = f"{help_text}: {', '.join(KINDS)}"
    parser.add_argument(name, action=action, nargs=nargs, choices=KINDS, metavar="KIND", help=help_text)


def _review_token(text: str) -> str:
    if not re.fullmatch("[0-9a-f]{12}", text):
        raise argparse.ArgumentTypeError("expected the 12 characters that `keycluster theft status` shows")
    return text


def _later(find: Callable[[], Run]) -> Run:
    """Returns a command's function, which is imported only when it runs."""

    def run(options: argparse.Namespace, output: Output) -> int | None:
        return find()(options, output)

    return run
