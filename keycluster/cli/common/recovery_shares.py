"""Outputs the shares of a new recovery key, and reads shares to open a backup.

Shares are printed to a terminal, or written to files that the user names. They are never printed to a pipe or a file,
because a log with all of them would contain the recovery key.
"""

import argparse
import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from itertools import batched
from pathlib import Path
from typing import Final

from keycluster.cli.common.arguments import Noted
from keycluster.cli.common.output import CommandFailed, printable
from keycluster.cli.common.secret_places import check_clear_shares
from keycluster.cli.common.text_files import input_lines, read_bytes
from keycluster.host.text import read_text
lazy from keycluster.cli.common.custodians import Custodian, is_encrypted, read_custodians
lazy from keycluster.cli.common.files import write_new_files
lazy from keycluster.cli.common.questions import Dialogue
lazy from keycluster.cli.common.share_input import ShareCollector, ShareSplitter
lazy from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
lazy from keycluster.cluster.environment import Entropy
lazy from keycluster.node.common.identity.recovery_key import (
    SECRET_BYTES,
    NewRecoveryKey,
    OpenRecoveryKey,
    derive_recovery_key,
)
lazy from keycluster.node.kms.upkeep.identity.recovery_shares import (
    ShareOfOtherSet,
    ShareRefused,
    spelled_out,
    split_secret,
)

DEFAULT_SHARES: Final = (3, 5)
WORDS_IN_LINE: Final = 6
INPUT_BYTES_MAX: Final = 262_144  # A share with its heading is about 1,200 bytes in UTF-16.
CLEARED: Final = "\x1b[H\x1b[2J\x1b[3J"
"""The escape sequence that clears a terminal and its scrollback."""


def add_share_options(parser: argparse._ActionsContainer) -> None:
    """Adds --shares, --shares-to and --custodian."""
    threshold, count = DEFAULT_SHARES
    parser.add_argument(
        "--shares",
        type=_numbers,
        action=Noted,
        default=DEFAULT_SHARES,
        metavar="M/N",
        help=f"split the recovery key into N shares, of which any M recover it (at first: {threshold}/{count})",
    )
    parser.add_argument(
        "--shares-to",
        type=Path,
        metavar="DIR",
        help="write each share to its own file in this new directory instead of printing it; needs --custodian",
    )
    parser.add_argument(
        "--custodian",
        dest="custodians",
        type=Path,
        action="append",
        default=[],
        metavar="FILE",
        help="encrypt a share to the age, SSH or OpenPGP public key in this file (once for each share, in order)",
    )


def add_asking_options(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--shares-file",
        type=Path,
        action="append",
        default=[],
        metavar="FILE",
        help="read a share from this file (repeatable; default: prompt for shares)",
    )


def new_recovery_key(
    options: argparse.Namespace,
    region: str,
    entropy: Entropy,
    *,
    kind: str = "region",
    before_writing: Callable[[dict[str, bytes]], None] = lambda _: None,
    after_printing: Callable[[Sequence[str]], None] = lambda _: None,
) -> NewRecoveryKey:
    """Generates a recovery key whose shares are output as the options specify. Raises CommandFailed.

    `before_writing` gets the content of each file for --shares-to, by name, before the first is written.
    `after_printing` gets the words of each share.
    """
    threshold, count = options.shares
    secret = entropy.random_bytes(SECRET_BYTES)
    try:
        shares = split_secret(secret, threshold=threshold, count=count)
    except ValueError as error:
        raise CommandFailed(f"--shares: {error}", status=2) from None
    key = derive_recovery_key(secret).for_nodes
    name = f"recovery key {recovery_key_id(key.public_key)} of {kind} {region}"
    texts = [
        f"share {number} of {count} of {name}; any {threshold} open its backups\n\n{_in_lines(share)}\n"
        for number, share in enumerate(shares, start=1)
    ]
    custodians = _custodians(options.custodians, count)
    files = _share_files(texts, custodians)  # Now, so that an unusable key fails before anything changes.

    def hand_out() -> None:
        if options.shares_to is None:
            _print_shares(texts)
            after_printing(shares)
        else:
            before_writing(files)
            _write_shares(files, options.shares_to, is_secret=not custodians)
            # The command can still fail, and with --json scripts parse standard error as one JSON object.
            if custodians and not options.json:
                _print_recipients(custodians)

    return NewRecoveryKey(key, hand_out)


def can_hand_out(options: argparse.Namespace, *, json: bool) -> bool:
    """Whether a terminal or a directory can receive the shares. Raises CommandFailed for unencrypted files."""
    if options.custodians and options.shares_to is None:
        raise CommandFailed("--custodian needs --shares-to DIR", status=2)
    if options.shares_to is not None and not options.custodians:
        check_clear_shares()
    return options.shares_to is not None or (not json and sys.stdout is not None and sys.stdout.isatty())


def ask_for_recovery_key(files: list[Path], wanted: str) -> OpenRecoveryKey:
    """Reconstructs the recovery key from shares in files, at the terminal or on standard input.

    `wanted` is the id of the key that the backup needs. Raises CommandFailed.
    """
    collector = ShareCollector(wanted)
    at_terminal = not files and sys.stdin is not None and sys.stdin.isatty()
    if at_terminal:
        print(f"The backup opens with the shares of recovery key {wanted}.", file=sys.stderr)
    problems: list[str] = []
    for where, text in _from_files(files, problems) if files else _from_input(collector, at_terminal=at_terminal):
        try:
            key = collector.add(text)
        except ShareRefused as refusal:
            if not at_terminal:
                problems.append(f"{where}: {refusal}")
            else:
                advice = "both are kept" if isinstance(refusal, ShareOfOtherSet) else "type the share again"
                print(f"{refusal}; {advice}", file=sys.stderr)
            continue
        if key is not None:
            for problem in problems:
                print(f"keycluster: ignored {printable(problem)}", file=sys.stderr)
            return key
    shares = collector.largest
    if shares.needed is not None:
        problems.append(f"{shares.needed} shares are needed, and there are {shares.count}")
    raise CommandFailed("; ".join(problems) or "no share was given")


def _from_files(files: list[Path], problems: list[str]) -> Iterator[tuple[str, str]]:
    """Reads recovery shares from files, each with its file's name. Adds files without a share to `problems`."""
    for path in files:
        try:
            content = read_text(read_bytes(path, "recovery shares", bytes_max=INPUT_BYTES_MAX), lenient=True)
        except CommandFailed as failure:
            problems.append(failure.message)
            continue
        texts = list(ShareSplitter().split(content.splitlines()))
        if not texts:
            why = "its custodian must decrypt it" if is_encrypted(content) else "there is no share in it"
            problems.append(f"{path}: {why}")
        yield from ((str(path), text) for text in texts)


def _from_input(collector: ShareCollector, *, at_terminal: bool) -> Iterator[tuple[str, str]]:
    """Reads recovery shares from standard input, and numbers them."""
    splitter, lines = ShareSplitter(), input_lines(bytes_max=INPUT_BYTES_MAX)

    def ask() -> str:
        if at_terminal:
            shares = collector.largest
            of = f" of {shares.needed}" if shares.needed else ""
            print(
                f"share {shares.count + 1}{of}, word {splitter.word_count + 1}: ", end="", file=sys.stderr, flush=True
            )
        return next(lines, "")

    for number, text in enumerate(splitter.split(iter(ask, "")), start=1):
        if at_terminal:  # The next person at this terminal must not see this share.
            print(CLEARED, end="", file=sys.stderr, flush=True)
        yield f"share {number}", text


def confirm_shares(dialogue: Dialogue, shares: Sequence[str]) -> None:
    """On a terminal, waits until the printed shares are written down, and offers to test the copies.

    The shares stay on the screen until then, so that a wrong copy can be corrected.
    """
    if not dialogue.can_ask:
        return
    question = "To test a copy, type check. Type yes once all shares are written down"
    try:
        while dialogue.ask(question, option="", check=_check_yes) == "check":
            dialogue.tell(_check_copy(shares))
    except KeyboardInterrupt, CommandFailed:
        dialogue.tell("stopped before the recovery key was set, so these shares open nothing")
        raise
    print(CLEARED, end="", file=sys.stderr, flush=True)


def _check_yes(answer: str) -> None:
    if answer not in ("yes", "check"):
        raise ValueError("without the shares, no backup can be restored. Ctrl-C stops here, and discards them")


def _check_copy(shares: Sequence[str]) -> str:
    """Reads a share from the terminal as a restore would, and returns a line that says whether it is one of these."""
    splitter, lines = ShareSplitter(), input_lines(bytes_max=INPUT_BYTES_MAX)

    def ask() -> str:
        print(f"your copy (Enter ends it), word {splitter.word_count + 1}: ", end="", file=sys.stderr, flush=True)
        return next(lines, "").strip()

    try:
        words = spelled_out(next(splitter.split(iter(ask, "")), ""))
    except ShareRefused as refusal:
        return f"this copy is WRONG: {refusal}"
    if words not in shares:
        return "this copy is WRONG: it is a share of another recovery key"
    return f"this is a correct copy of share {shares.index(words) + 1}"


def _print_shares(texts: list[str]) -> None:
    print("Write down each share, and give each to a different person. They are shown only once:\n")
    for text in texts:
        print(text)
    sys.stdout.flush()


def _write_shares(files: dict[str, bytes], folder: Path, *, is_secret: bool) -> None:
    if os.path.lexists(folder):
        raise CommandFailed(f"{folder} exists", hint="shares are only written to a new directory")
    write_new_files(folder, files, is_secret=is_secret)


def _print_recipients(custodians: list[Custodian]) -> None:
    for number, custodian in enumerate(custodians, start=1):
        print(printable(f"share {number} is encrypted to {custodian.path}: {custodian.recipient}"), file=sys.stderr)


def _custodians(public_keys: list[Path], count: int) -> list[Custodian]:
    if public_keys and len(public_keys) != count:
        message = f"{count} shares need {count} --custodian options, not {len(public_keys)}"
        raise CommandFailed(message, hint="--shares M/N sets their number", status=2)
    return read_custodians(public_keys)


def _share_files(texts: list[str], custodians: list[Custodian]) -> dict[str, bytes]:
    """Returns each share's file by name, encrypted if there are custodians."""
    if not custodians:
        return {f"share-{number}.txt": text.encode() for number, text in enumerate(texts, start=1)}
    pairs = enumerate(zip(custodians, texts, strict=True), start=1)
    return {f"share-{number}.{custodian.suffix}": custodian.encrypt(text) for number, (custodian, text) in pairs}


def _in_lines(share: str) -> str:
    words = [f"{number:2} {word:<10}" for number, word in enumerate(share.split(), start=1)]
    return "\n".join("  ".join(line).rstrip() for line in batched(words, WORDS_IN_LINE))


def _numbers(text: str) -> tuple[int, int]:
    found = re.fullmatch(r"(\d{1,2})/(\d{1,2})", text, re.ASCII)
    if found is None:
        raise argparse.ArgumentTypeError(f"two numbers as in 3/5, not {text[:20]!r}")
    return int(found[1]), int(found[2])
