"""Issues, lists and revokes join tokens, and reads one for `keycluster node join`."""

import argparse
import json
import re
import sys
from pathlib import Path
from typing import Final
lazy import termios

from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import CommandFailed, Output, when
from keycluster.cli.common.secret_delivery import check_stdout, revoked_unless_delivered, uninterrupted
from keycluster.cli.common.text_files import STANDARD_INPUT, input_lines, read_bytes
from keycluster.host.text import read_text
from keycluster.reports.listings import all_join_tokens
lazy from keycluster.node.kms.upkeep.membership.join_token import parse_join_token

BYTES_MAX: Final = 16_384  # The longest token has 2,900 characters, and may be in UTF-16 and within JSON.


def issue(options: argparse.Namespace, output: Output) -> None:
    """Prints a new token, or revokes it if that fails. Raises CommandFailed."""

    def revoke() -> None:
        token_id = parse_join_token(issued.token).token_id.hex()
        with_client(options, lambda client: client.revoke_join_token(token_id=token_id))

    check_stdout()
    with uninterrupted():
        issued = with_client(options, lambda client: client.issue_join_token(az=options.az, role=options.role))
        expiry = f"it expires at {when(issued.expires)}"
        with revoked_unless_delivered("the join token", revoke, by_hand=expiry):
            output.result(issued, lines=[issued.token])
    if not output.json:
        print(f"treat it as a password; {expiry}", file=sys.stderr)


def list_tokens(options: argparse.Namespace, output: Output) -> None:
    tokens = sorted(with_client(options, all_join_tokens), key=lambda token: token.expires)
    rows = [
        [one.token_id, one.az, one.role, when(one.expires), one.issued_by or "-", one.used_by or "-"] for one in tokens
    ]
    output.table(["ID", "AZ", "ROLE", "EXPIRES", "ISSUED BY", "USED BY"], rows, value={"Tokens": tokens})


def revoke_token(options: argparse.Namespace, output: Output) -> None:
    if re.fullmatch("[0-9a-f]{32}", options.token_id) is None:  # The region's error would quote a whole token.
        raise CommandFailed("a token's id has 32 hexadecimal digits: see `keycluster node list-tokens`", status=2)
    if options.dry_run:
        token = next((one for one in with_client(options, all_join_tokens) if one.token_id == options.token_id), None)
        if token is None or token.used_by is not None:
            raise CommandFailed("the join token is unknown, used, revoked or expired")
        line = f"nothing was changed: this would revoke the token for a {token.role} in AZ {token.az}"
        output.result({"DryRun": True, "Token": token}, lines=[line])
        return
    with_client(options, lambda client: client.revoke_join_token(token_id=options.token_id))
    output.result({"TokenId": options.token_id}, lines=[f"join token {options.token_id} is revoked"])


def read_token(path: Path | None) -> str:
    """The token in a file, or in the first line of standard input. Raises CommandFailed.

    Both may have it as `keycluster node create-token --json` prints it.
    """
    if path is None:
        text = _from_input()
    else:
        text = read_text(read_bytes(path, "a join token", bytes_max=BYTES_MAX), lenient=True)
    text = text.strip()
    try:
        token = str(json.loads(text)["Token"]) if text.startswith("{") else text
    except RecursionError:
        raise CommandFailed(f"{path or STANDARD_INPUT} has no join token: the JSON is nested too deeply") from None
    except (ValueError, KeyError) as error:
        raise CommandFailed(f"{path or STANDARD_INPUT} has no join token: {error}") from None
    if not token:
        raise CommandFailed(f"{path or STANDARD_INPUT} has no join token: it is empty")
    return "".join(token.split())  # Terminals and mail programs wrap long lines.


def _from_input() -> str:
    if sys.stdin is None or not sys.stdin.isatty():
        return _read_lines()
    before, modes = termios.tcgetattr(0), termios.tcgetattr(0)
    modes[3] &= ~termios.ECHO  # The local modes.
    termios.tcsetattr(0, termios.TCSADRAIN, modes)
    try:
        print("join token: ", end="", file=sys.stderr, flush=True)
        return _read_lines()
    finally:
        termios.tcsetattr(0, termios.TCSADRAIN, before)
        print(file=sys.stderr)


def _read_lines() -> str:
    lines = input_lines(bytes_max=BYTES_MAX)
    text = next(lines, "")
    if text.strip() == "{":
        for line in lines:
            text += line
            if line.rstrip().endswith("}"):
                break
    return text
