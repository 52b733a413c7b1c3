"""Delivers a new access key to its user: on standard output, or in a file that programs can use directly.

The file is opened, and its disk space reserved, before the key is created. If delivery still fails, the key is revoked.
"""

import argparse
import json
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

from keycluster.cli.common.addresses import aws_endpoint, current_entry
from keycluster.cli.common.connection import endpoints_file, read_region, with_client
from keycluster.cli.common.output import CommandFailed, Output, when
from keycluster.cli.common.secret_delivery import check_stdout, revoked_unless_delivered, uninterrupted
lazy from keycluster.cli.common.file_kinds import FileKind
lazy from keycluster.cli.common.files import written
lazy from keycluster.client.endpoints import read_json

if TYPE_CHECKING:  # A dataclass evaluates its fields' annotations, which would trigger a lazy import.
    from keycluster import KeyClient
    from keycluster.cluster.wire import admin, iam

SECRET_BYTES_MAX: Final = 8_192
"""Disk space to reserve for an access key with its session token."""


@dataclass(frozen=True, slots=True, repr=False)
class NewCredentials:
    answer: Any
    """The region's response, for --json."""
    access_key_id: str
    secret_access_key: str
    session_token: str = ""
    """Set only for temporary credentials."""
    expires: float | None = None
    account: str = ""
    """Empty for the caller's own account."""
    revoke: Callable[[KeyClient], Awaitable[object]] | None = None
    revoke_command: str = ""
    """The `keycluster` command that revokes these credentials."""
    note: str = ""
    """A line for standard error, such as whose account this is."""
    facts: Mapping[str, Any] = field(default_factory=dict)
    """The same for --json, if the credentials are saved."""

    @classmethod
    def of_root(
        cls,
        response: admin.CreateAccessKeyResponse | admin.CreateAccountResponse,
        *,
        note: str = "",
        facts: Mapping[str, Any] | None = None,
    ) -> Self:
        key = response.access_key_id or ""
        return cls(
            response,
            key,
            response.secret_access_key or "",
            account=response.account,
            note=note,
            facts=facts or {},
            revoke=lambda client: client.deactivate_access_key(access_key_id=key),
            revoke_command=f"access-key deactivate {key}",
        )

    @classmethod
    def of_user(cls, response: iam.CreateAccessKeyResponse) -> Self:
        key, user = response.access_key.access_key_id, response.access_key.user_name
        return cls(
            response,
            key,
            response.access_key.secret_access_key,
            revoke=lambda client: client.iam.delete_access_key(access_key_id=key, user_name=user),
            revoke_command=f"iam access-key delete {key} --user {user}",
        )


def add_file_options(parser: argparse.ArgumentParser) -> None:
    files = parser.add_mutually_exclusive_group()
    files.add_argument(
        "--save",
        type=Path,
        metavar="FILE",
        help="write the credentials to a new endpoints file (mode 0600) instead of printing them",
    )
    files.add_argument(
        "--save-env",
        type=Path,
        metavar="FILE",
        help="write the credentials and the endpoint to a new file of environment variables for AWS SDKs and tools",
    )


def hand_over(options: argparse.Namespace, output: Output, create: Callable[[], NewCredentials]) -> None:
    """Calls `create`, and prints or saves the new access key. Revokes the key if that fails."""
    path: Path | None = options.save or options.save_env
    with uninterrupted():
        if path is None:
            _print(options, output, create)
        else:
            _save(path, options, output, create)


def _print(options: argparse.Namespace, output: Output, create: Callable[[], NewCredentials]) -> None:
    check_stdout()
    made = create()
    lines = [f"access key id:     {made.access_key_id}", f"secret access key: {made.secret_access_key}"]
    if made.session_token:
        lines += [f"session token:     {made.session_token}", f"good until:        {when(made.expires)}"]
    with _delivering(made, options):
        output.result(made.answer, lines=lines)
    _print_note(made, output)


def save_new(
    path: Path,
    options: argparse.Namespace,
    create: Callable[[], NewCredentials],
    render: Callable[[NewCredentials], str],
) -> NewCredentials:
    """Calls `create` once the file is open, and revokes the key if it can't be saved. Call it `uninterrupted`."""
    # Rendering now raises any error before the key exists.
    size = len(render(NewCredentials(None, "", ""))) + SECRET_BYTES_MAX
    with ExitStack() as delivery, written(path, replaces=FileKind.EMPTY, is_secret=True, reserve=size) as file:
        made = create()
        delivery.enter_context(_delivering(made, options))  # It also covers the sync and the naming of the file.
        file.write(render(made).encode())
    return made


def _save(path: Path, options: argparse.Namespace, output: Output, create: Callable[[], NewCredentials]) -> None:
    render = EndpointsTemplate(options, path.parent).render if options.save else partial(_variables, options=options)
    made = save_new(path, options, create, render)
    summary = {"AccessKeyId": made.access_key_id, "Endpoints" if options.save else "Variables": str(path)}
    about = f" of account {made.account}" if made.account else ""
    if made.expires is not None:
        about = f", good until {when(made.expires)}"
    _print_note(made, output)
    output.result({**made.facts, **summary}, lines=[f"access key {made.access_key_id}{about}: {path}"])


def _print_note(made: NewCredentials, output: Output) -> None:
    if made.note and not output.json:
        print(made.note, file=sys.stderr, flush=True)


def _delivering(made: NewCredentials, options: argparse.Namespace) -> AbstractContextManager[None]:
    def revoke() -> None:
        if made.revoke is None:
            raise CommandFailed("this command can't revoke it")
        with_client(options, made.revoke)

    remedies = [f"revoke it with `keycluster {made.revoke_command}`"] if made.revoke_command else []
    if made.expires is not None:
        remedies.append(f"it expires at {when(made.expires)}")
    return revoked_unless_delivered(f"access key {made.access_key_id}", revoke, by_hand="; ".join(remedies))


class EndpointsTemplate:
    """Renders endpoints files for a directory, with the region's current addresses. It asks the region only once."""

    def __init__(self, options: argparse.Namespace, directory: Path) -> None:
        path = endpoints_file(options)
        ca_file = Path(read_region(path, None).ca_file).absolute()
        own = read_json(path)
        self._regions = own["regions"] | {read_region(path, options.region).region: current_entry(options)}
        self._account = own.get("account")
        self._ca_file = ca_file.name if ca_file.parent == directory.absolute() else str(ca_file)
        self.bytes_max = len(self.render(NewCredentials(None, "", ""))) + SECRET_BYTES_MAX

    def render(self, made: NewCredentials) -> str:
        content = {
            "regions": self._regions,
            "account": made.account or self._account,
            "access_key_id": made.access_key_id,
            "secret_access_key": made.secret_access_key,
            "session_token": made.session_token,
            "expires": made.expires,
            "ca_file": self._ca_file,
        }
        return json.dumps({name: value for name, value in content.items() if value}, indent=2) + "\n"


def _variables(made: NewCredentials, options: argparse.Namespace) -> str:
    """Renders an environment file that shells, systemd and `docker --env-file` all accept."""
    region = read_region(endpoints_file(options), options.region)
    endpoint = aws_endpoint(current_entry(options), region)
    variables = {
        "AWS_ACCESS_KEY_ID": made.access_key_id,
        "AWS_SECRET_ACCESS_KEY": made.secret_access_key,
        "AWS_SESSION_TOKEN": made.session_token,
        "AWS_REGION": region.region,
        "AWS_DEFAULT_REGION": region.region,
        "AWS_ENDPOINT_URL": endpoint.url,
        "AWS_CA_BUNDLE": str(endpoint.ca_bundle or ""),
    }
    return "".join(f"{name}={value}\n" for name, value in variables.items() if value)
