"""`keycluster login`, `logout` and `whoami` (docs/access/login.md)."""

import argparse
import re
from typing import Final

from keycluster.cli.access import login
from keycluster.cli.common.arguments import OPERATOR_SCOPES
from keycluster.cli.common.connection import region_command
from keycluster.cli.common.nouns import SUMMARIES

LOGIN_DESCRIPTION: Final = (
    "Signs on at the identity provider that the endpoints file names, with a browser on any machine. Commands and "
    "Python clients then use the login, and renew its session. Without --role or --scope, it asks on a terminal; "
    "elsewhere it keeps your choice, or takes the file's only role, or without roles your only scope. To change the "
    "choice, run it again: that needs no new sign-on."
)
LOGOUT_DESCRIPTION: Final = (
    "Ends the login's sessions at the region, revokes its refresh token at the provider, and deletes its file. If the "
    "region or the provider can't be reached, it still deletes the file, says what remains valid, and exits with 1."
)
WHOAMI_DESCRIPTION: Final = (
    "Shows your name, your role or operator's scope, and the time that the session has left. If the endpoints file has "
    "other credentials than a login, it shows their ARN."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = region_command(
        commands,
        "login",
        SUMMARIES["login"],
        login.log_in,
        description=LOGIN_DESCRIPTION,
        examples=["--endpoints company.json", "--role 123456789012/developers", "--scope daily"],
    )
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--role", type=_role, metavar="ROLE", help="the role to assume: its ARN, or ACCOUNT/NAME")
    choice.add_argument(
        "--scope", choices=OPERATOR_SCOPES, metavar="SCOPE", help=f"an operator's scope: {', '.join(OPERATOR_SCOPES)}"
    )
    region_command(commands, "logout", SUMMARIES["logout"], login.log_out, description=LOGOUT_DESCRIPTION)
    region_command(commands, "whoami", SUMMARIES["whoami"], login.whoami, description=WHOAMI_DESCRIPTION)


def _role(text: str) -> str:
    if not re.fullmatch(r"(arn:[\w-]+:iam::[0-9]{12}:role|[0-9]{12})/[!-~]+", text, re.ASCII):
        raise argparse.ArgumentTypeError("expected a role's ARN, or ACCOUNT/NAME as in 123456789012/developers")
    return text
