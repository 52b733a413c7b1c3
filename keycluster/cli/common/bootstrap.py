"""Creates a region's first node and the endpoints file with its only access key, for `init` and `restore`.

The order matters. The access key is durable in the endpoints file before the region is created, so that a crash in
between can't lose it. The CA certificate is written last, next to that file. While it is missing, running the same
command again resumes the work.
"""

import os
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Final, override

import msgspec

from keycluster.cli.common.endpoints_file import Endpoints, write_endpoints, write_private
from keycluster.cli.common.file_kinds import FileKind
from keycluster.cli.common.output import CommandFailed
from keycluster.cluster.environment import Environment, FolderInUse
from keycluster.cluster.schema.commands import CommandBody
from keycluster.cluster.store.errors import StoreError
from keycluster.cluster.types import AccountId
from keycluster.host.files import read_file
from keycluster.host.json_text import parse_json
from keycluster.node.common.identity.pki import to_pem
from keycluster.node.common.identity.recovery_key import NewRecoveryKey
from keycluster.node.common.seals.sealing import SealError, open_secrets
from keycluster.node.common.seals.source import open_seal
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.upkeep.backup.format import BackupRefused
from keycluster.node.kms.upkeep.data_directory import MARK_NAME, DirectoryTaken, holds_node
from keycluster.node.kms.upkeep.identity.access_keys import (
    AccessKeySecret,
    InvalidAccessKey,
    check_access_key,
    generate_access_key,
)
from keycluster.node.kms.upkeep.membership.bootstrap import FoundedRegion, found_region
from keycluster.node.kms.upkeep.membership.endpoint_node import EndpointNode
from keycluster.node.kms.upkeep.membership.restoring import RestoreFailed

EXPECTED: Final = (
    DirectoryTaken,
    FolderInUse,
    SealError,
    InvalidAccessKey,
    ConfigError,
    StoreError,
    BackupRefused,
    RestoreFailed,
    OSError,
)
"""Errors whose messages are meant for the operator."""


class _PartialEndpoints(msgspec.Struct):
    """The fields that a repeated `init` reads to recognise the endpoints file of an interrupted one."""

    regions: dict[str, dict[str, list[dict[str, str]]]]
    account: str
    access_key_id: str
    secret_access_key: str
    ca_file: str

    @override
    def __repr__(self) -> str:
        return f"_PartialEndpoints(regions={sorted(self.regions)}, account={self.account!r})"


def init_region(
    config: NodeConfig,
    *,
    account: str,
    endpoints: Path,
    environment: Environment,
    recovery: NewRecoveryKey | None = None,
    first_commands: Sequence[CommandBody] = (),
    as_node: Callable[[], AbstractContextManager[None]] = nullcontext,
) -> None:
    """Creates a region and writes its endpoints file. Blocking. Raises CommandFailed or OSError.

    No recovery shares are output if an earlier `init` has already created the region. The data directory and the
    seals are used only within `as_node`.
    """

    def found(access_key: AccessKeySecret) -> FoundedRegion:
        return found_region(
            config,
            account=AccountId(account),
            access_key=access_key,
            environment=environment,
            recovery=recovery,
            first_commands=lambda _: first_commands,
        )

    begin_region(config, found, account=account, endpoints=endpoints, environment=environment, as_node=as_node)


def is_interrupted(config: NodeConfig, *, account: str, endpoints: Path) -> bool:
    """Whether the endpoints file is from an attempt to create this node's region, which `init_region` would resume."""
    try:
        return endpoints.is_file() and _begun(config, account, endpoints) is not None
    except CommandFailed:
        return False


def begin_region(
    config: NodeConfig,
    make: Callable[[AccessKeySecret], FoundedRegion],
    *,
    account: str,
    endpoints: Path,
    environment: Environment,
    as_node: Callable[[], AbstractContextManager[None]] = nullcontext,
) -> None:
    """Creates the first node with `make`, unless it exists, and writes the endpoints file. Blocking.

    Raises CommandFailed or OSError.
    """
    if not endpoints.name or endpoints.is_dir():
        raise CommandFailed(f"{endpoints} is a directory: name a file in it")
    node = EndpointNode.of(config, pid=None)
    ca_file = endpoints.with_suffix(".ca.pem").absolute()
    begun = _begun(config, account, endpoints)
    access_key = begun or generate_access_key(environment.entropy)
    is_written = False
    try:
        check_access_key(AccountId(account), access_key)
        if begun is None:
            _check_unused(config, environment)
            write_endpoints(
                endpoints,
                Endpoints(
                    regions={config.region: [node]},
                    account=account,
                    access_key_id=access_key.access_key_id,
                    secret_access_key=access_key.secret,
                    ca_file=ca_file.name,
                ),
                replaces=FileKind.EMPTY,
            )
            is_written = True
        with as_node():
            client_ca = _client_ca(config, make, access_key, environment)
    except (*EXPECTED, CommandFailed) as error:
        if is_written and not holds_node(config.data, environment.disk):  # No region knows this access key.
            endpoints.unlink(missing_ok=True)
        raise error if isinstance(error, CommandFailed) else CommandFailed(str(error)) from None
    write_private(ca_file, to_pem(client_ca), replaces=FileKind.EMPTY)


def _begun(config: NodeConfig, account: str, path: Path) -> AccessKeySecret | None:
    """Returns the access key of an interrupted earlier `init`, or None. Raises CommandFailed for unrelated files."""
    ca_file = path.with_suffix(".ca.pem").absolute()
    try:
        found = parse_json(read_file(path), _PartialEndpoints)
    except FileNotFoundError:
        if os.path.lexists(ca_file):
            raise CommandFailed(
                f"{ca_file} exists: another endpoints file needs it", hint="choose another name for --endpoints"
            ) from None
        return None
    except ValueError:
        found = None
    nodes = {config.region: {"nodes": [EndpointNode.of(config, pid=None).as_json()]}}
    is_ours = (
        found is not None
        and (found.regions, found.account) == (nodes, account)
        and found.ca_file in (ca_file.name, str(ca_file))  # Release 0.1.0 wrote the whole path.
    )
    if found is None or not is_ours or os.path.lexists(ca_file):
        raise CommandFailed(
            f"{path} exists", hint="it may hold another region's access key: choose another name for --endpoints"
        )
    return AccessKeySecret(found.access_key_id, found.secret_access_key)


def _check_unused(config: NodeConfig, environment: Environment) -> None:
    """Raises CommandFailed if the data directory holds a node. `found_region` checks again under the lock."""
    if holds_node(config.data, environment.disk):
        raise CommandFailed(f"{config.data} holds a node already: choose another directory")


def _client_ca(
    config: NodeConfig,
    make: Callable[[AccessKeySecret], FoundedRegion],
    access_key: AccessKeySecret,
    environment: Environment,
) -> bytes:
    """Creates the node unless it exists, and returns the certificate of the region's client CA."""
    if not holds_node(config.data, environment.disk):
        return make(access_key).client_ca
    environment.disk.remove(config.data / MARK_NAME)  # An earlier removal may not be durable yet.
    seal = open_seal(config, disk=environment.disk)
    return open_secrets(seal, region=config.region, node=config.node, data=config.data, disk=environment.disk).client_ca
