"""`keycluster account create` and `account name`."""

import argparse
import sys
from pathlib import Path
from typing import Any, Final

from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.new_credentials import NewCredentials, hand_over
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output, when
from keycluster.cli.common.policy_documents import read_document, trusting_tokens
from keycluster.cluster.wire.account_names import is_account_name
lazy from keycluster.cluster.wire.admin import CreateAccountResponse

CREATE: Final = (
    "Opens an account with its first administrator: a root access key, or a role. Repeating the command changes "
    "nothing, and writes no file. It fails if the name belongs to an account that is suspended, or was created with "
    "other options. An access key with the scope accounts needs no approval, unless it gives --id."
)
NAME: Final = "a permanent name of up to 63 lowercase letters, digits, dots, hyphens and underscores"


class _AccountExists(Exception):
    """Another command has just created the account, so there is no secret to save."""


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    accounts = noun(commands, "account")
    create = region_command(
        accounts,
        "create",
        "open an account with its first administrator (operators only)",
        _create,
        description=CREATE,
        has_secret=True,
        custody=True,
        examples=["acme --save acme.json", "acme --issuer https://login.example.net --subject acme-admins:*"],
    )
    create.add_argument("name", type=_account_name, metavar="NAME", help=NAME)
    create.add_argument(
        "--id", metavar="DIGITS", help="the account's 12-digit id, such as its id in another region (default: random)"
    )
    administrator = create.add_mutually_exclusive_group(required=True)
    administrator.add_argument(
        "--save", type=Path, metavar="FILE", help="create a root access key, in this new endpoints file (mode 0600)"
    )
    administrator.add_argument(
        "--trust-policy", type=Path, metavar="FILE", help="create an administrator's role with this trust policy"
    )
    administrator.add_argument(
        "--issuer", metavar="URL", help="create an administrator's role for this issuer's identity tokens for --subject"
    )
    create.add_argument("--subject", metavar="SUB", help="the tokens' subject; * matches any characters")
    create.add_argument("--role-name", metavar="NAME", help="that role's name (default: admin)")
    create.set_defaults(save_env=None)
    name = region_command(
        accounts, "name", "name an account that has no name (operators only)", _name, examples=["210987654321 acme"]
    )
    name.add_argument("account", metavar="DIGITS", help="the account's 12-digit id")
    name.add_argument("name", type=_account_name, metavar="NAME", help=NAME)


def _account_name(text: str) -> str:
    if not is_account_name(text):
        raise argparse.ArgumentTypeError(f"expected {NAME}, which isn't a number, not {text[:70]!r}")
    return text


def _create(options: argparse.Namespace, output: Output) -> None:
    if (options.issuer is None) is not (options.subject is None):
        raise CommandFailed("--issuer and --subject go together", status=2)
    if options.issuer is not None:  # The region puts its partition and the new id into the provider's ARN.
        _report(_request(options, trusting_tokens("aws", "", options.issuer, options.subject)), output)
        return
    if options.trust_policy is not None:
        _report(_request(options, read_document(options.trust_policy)), output)
        return
    if options.role_name is not None:
        raise CommandFailed("--role-name needs --issuer or --trust-policy", status=2)
    # Names are permanent, so a request for one that exists returns no secret, and needs no file.
    if not with_client(options, lambda client: client.list_accounts(name=options.name)).accounts:
        try:
            _create_with_root(options, output)
        except _AccountExists:
            pass
        else:
            return
    _report(_request(options), output)
    if not output.json and not options.save.exists():
        print(f"{options.save} wasn't written: if it is yours, {_new_root_key(options.name)}", file=sys.stderr)


def _request(options: argparse.Namespace, trust_policy: str | None = None) -> CreateAccountResponse:
    return with_client(
        options,
        lambda client: client.create_account(
            name=options.name, account=options.id, trust_policy=trust_policy, role_name=options.role_name
        ),
    )


def _create_with_root(options: argparse.Namespace, output: Output) -> None:
    is_created = False

    def create() -> NewCredentials:
        nonlocal is_created
        made = _request(options)
        if made.access_key_id is None or made.secret_access_key is None:
            raise _AccountExists
        is_created = True
        return NewCredentials.of_root(made, note=f"created account {made.name} ({made.account})", facts=_facts(made))

    try:
        hand_over(options, output, create)
    except CommandFailed as failure:
        if is_created:
            retry = f"the account exists: {_new_root_key(options.name)}"
            failure.hint = retry if failure.hint is None else f"{failure.hint}; {retry}"
        raise


def _new_root_key(name: str) -> str:
    return f"`keycluster access-key create --account {name} --save FILE` gives it a new root access key"


def _facts(made: CreateAccountResponse) -> dict[str, Any]:
    return {"Account": made.account, "Name": made.name, "IsNew": made.is_new}


def _report(made: CreateAccountResponse, output: Output) -> None:
    account = f"account {made.name} ({made.account})"
    lines = [f"created {account}" if made.is_new else f"{account} exists: nothing was changed"]
    if made.creator and made.created:
        lines.append(f"{made.creator} created it at {when(made.created)}")
    output.result(made, lines=lines + ([f"its administrator is {made.role_arn}"] if made.role_arn else []))


def _name(options: argparse.Namespace, output: Output) -> None:
    account, name = options.account, options.name
    with_client(options, lambda client: client.name_account(account=account, name=name))
    output.result({"Account": account, "Name": name}, lines=[f"account {account} has the name {name}"])
