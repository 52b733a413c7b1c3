"""The settings that `keycluster dev` saves in its directory: regions, nodes, HSM nodes, ports and credentials.

They are written before any node is created. A directory's ports, account and access key never change, because
certificates, the replicated state and users' copies of endpoints.json contain them.
"""

import argparse
import random
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import override

import msgspec
from msgspec import Struct

from keycluster.cli.common.endpoints_file import write_private
from keycluster.cli.common.output import CommandFailed, failing_on
from keycluster.cluster.region_names import REGION_NAME, REGION_NAME_RULE
from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.types import AccountId
from keycluster.host.files import read_file
from keycluster.host.json_text import parse_json
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.common.settings.values import parse_objects
from keycluster.node.common.system.environment import RealEntropy
from keycluster.node.common.system.operating_system import IS_LINUX
from keycluster.node.hsm.token.interface import TokenKind
from keycluster.node.kms.config import DEV_SETTINGS, PROCESSES_MAX
from keycluster.node.kms.upkeep.identity.access_keys import (
    AccessKeySecret,
    InvalidAccessKey,
    check_access_key,
    generate_access_key,
)

HOST = "127.0.0.1"
FILE_NAME = DEV_SETTINGS
DEFAULT_ACCOUNT = "123456789012"
DEFAULT_REGION = "us-east-1"
DEFAULT_NODES = 3
NODES_MAX = 9
HSMS_MIN = 2
"""The fewest HSM nodes in a cluster, because a new key must be stored in two AZs."""
HSMS_MAX = 9
AZ_LETTERS = "abc"
PORTS_FROM, PORTS_BELOW = 20_000, 32_768  # Below Linux's ephemeral port range.


class DevNode(Struct):
    """The settings of one KMS node."""

    id: str
    az: str
    role: str
    peer_port: int
    native_port: int
    aws_port: int
    metrics_port: int = 0
    """0 until one is chosen. Directories from older releases have none."""

    @property
    def ports(self) -> tuple[int, int, int]:
        """The advertised ports, which exclude the metrics port."""
        return (self.peer_port, self.native_port, self.aws_port)


class DevHsm(Struct):
    """The settings of one HSM node."""

    id: str
    az: str
    link_port: int
    kmip_port: int

    @property
    def ports(self) -> tuple[int, int]:
        return (self.link_port, self.kmip_port)


class DevHsmCluster(Struct):
    """The settings of the HSM cluster."""

    region: str
    """The region whose custom key store uses the cluster."""
    token: TokenKind
    """The kind of token that all HSM nodes use. It can't change. A new cluster gets the software token."""
    nodes: list[DevHsm]
    has_store: bool = False
    """Whether `dev` has created and connected a store. Afterwards the user manages it."""


class Seeded(Struct):
    """The parts of a seed file that a region has received."""

    fixed: dict[str, str]
    """The fingerprints of the keys and users with which the region was created."""
    applied: str = ""
    """The digest of the last seed file that was applied in full."""


class DevSettings(Struct):
    """The content of dev.json."""

    account: str
    access_key_id: str
    secret_access_key: str
    regions: dict[str, list[DevNode]]
    objects: str = ""
    """The destination of audit records, as a path or a bucket URL. Empty means DIR/objects."""
    hsm: DevHsmCluster | None = None
    tls: bool = False
    """Whether the AWS API uses TLS."""
    processes: int = 1
    """Processes per node. The default is 1, because several nodes already share this machine's cores."""
    seeded: dict[str, Seeded] = {}
    """By region."""
    linked: list[str] = []
    """The regions that `dev` has linked with each other. Afterwards the user manages those links."""

    @property
    def access_key(self) -> AccessKeySecret:
        return AccessKeySecret(self.access_key_id, self.secret_access_key)

    @property
    def ports(self) -> list[int]:
        ports = [port for nodes in self.regions.values() for node in nodes for port in node.ports]
        return ports + [port for node in (self.hsm.nodes if self.hsm else []) for port in node.ports]

    @override
    def __repr__(self) -> str:
        return f"DevSettings(account={self.account}, regions={sorted(self.regions)})"


def settle(options: argparse.Namespace, folder: Path) -> DevSettings:
    """Merges the command line into the saved settings, saves them durably, and returns them.

    Raises CommandFailed if the command line contradicts the saved settings.
    """
    settings = _remembered(folder / FILE_NAME) or _new_settings(options)
    for given, kept, what in (
        (options.account, settings.account, f"account {settings.account}"),
        (options.access_key_id, settings.access_key_id, f"access key {settings.access_key_id}"),
        (options.secret_access_key, settings.secret_access_key, "a secret access key of its own"),
    ):
        if given not in (None, kept):
            raise CommandFailed(f"{folder} has {what}", hint="leave the option out, or choose another directory")
    if options.objects is not None:
        settings.objects = _objects(options.objects)
    if options.tls is not None:
        settings.tls = options.tls
    if options.processes is not None:
        if not 1 <= options.processes <= PROCESSES_MAX:
            raise CommandFailed(f"--processes: 1 to {PROCESSES_MAX}, not {options.processes}")
        settings.processes = options.processes
    if settings.processes > 1 and not IS_LINUX:
        raise CommandFailed("several processes per node need Linux", hint="give --processes 1")
    ports = _Ports(options.port_base, settings.ports)
    for name in _region_names(options.regions, settings, folder):
        _add_nodes(options, settings.regions.setdefault(name, []), name, ports)
    if options.hsm is not None:
        _add_hsms(options.hsm, settings, ports)
    _choose_metrics_ports(settings)
    remember(settings, folder)
    return settings


def remember(settings: DevSettings, folder: Path) -> None:
    """Saves the settings durably."""
    write_private(folder / FILE_NAME, msgspec.json.encode(settings).decode())


def is_free(port: int, host: str = HOST) -> bool:
    """Whether a node could listen on this port now."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError:
            return False
    return True


def _objects(given: str) -> str:
    with failing_on(ConfigError):
        return str(parse_objects("--objects", given, Path.cwd()))


def _remembered(path: Path) -> DevSettings | None:
    try:
        return parse_json(read_file(path), DevSettings)
    except FileNotFoundError:
        return None
    except ValueError:
        raise CommandFailed(f"{path} is damaged, or not from `keycluster dev`: choose another directory") from None


def _new_settings(options: argparse.Namespace) -> DevSettings:
    if (options.access_key_id is None) != (options.secret_access_key is None):
        raise CommandFailed("--access-key-id and --secret-access-key go together")
    generated = generate_access_key(RealEntropy())
    settings = DevSettings(
        account=options.account or DEFAULT_ACCOUNT,
        access_key_id=options.access_key_id or generated.access_key_id,
        secret_access_key=options.secret_access_key or generated.secret,
        regions={},
    )
    with failing_on(InvalidAccessKey):
        check_access_key(AccountId(settings.account), settings.access_key)
    return settings


def _region_names(given: str | None, settings: DevSettings, folder: Path) -> list[str]:
    if given is None:
        return sorted(settings.regions) or [DEFAULT_REGION]
    names = given.split(",")
    for name in names:
        if not REGION_NAME.fullmatch(name):
            raise CommandFailed(f"--regions: {name[:100]!r} is not a region's name: {REGION_NAME_RULE}")
    if len(set(names)) < len(names):
        raise CommandFailed(f"--regions: {given} names one twice")
    if not set(settings.regions) <= set(names):
        raise CommandFailed(
            f"{folder} has the regions {','.join(sorted(settings.regions))}: --regions must include all of them"
        )
    return names


def _add_nodes(options: argparse.Namespace, nodes: list[DevNode], region: str, ports: _Ports) -> None:
    wanted = options.nodes if options.nodes is not None else len(nodes) or DEFAULT_NODES
    if not max(1, len(nodes)) <= wanted <= NODES_MAX:
        raise CommandFailed(f"--nodes: {max(1, len(nodes))} to {NODES_MAX}, not {wanted}")
    if not 0 <= options.learners < wanted:
        raise CommandFailed(f"--learners: 0 to {wanted - 1}, not {options.learners}")
    for number in range(len(nodes), wanted):
        is_learner = number >= wanted - options.learners
        nodes.append(
            DevNode(
                id=f"n{number + 1}",
                az=region + AZ_LETTERS[number % len(AZ_LETTERS)],
                role=MemberRole.LEARNER if is_learner else MemberRole.VOTER,
                peer_port=ports.next(),
                native_port=ports.next(),
                aws_port=ports.next(),
            )
        )


def _add_hsms(wanted: int, settings: DevSettings, ports: _Ports) -> None:
    if settings.hsm is None:
        settings.hsm = DevHsmCluster(next(iter(settings.regions)), TokenKind.SOFTWARE, [])
    region, nodes = settings.hsm.region, settings.hsm.nodes
    at_least = max(HSMS_MIN, len(nodes))
    if not at_least <= wanted <= HSMS_MAX:
        raise CommandFailed(f"--hsm: {at_least} to {HSMS_MAX}, not {wanted}")
    for number in range(len(nodes), wanted):
        az = region + AZ_LETTERS[number % len(AZ_LETTERS)]
        nodes.append(DevHsm(f"hsm{number + 1}", az, link_port=ports.next(), kmip_port=ports.next()))


def _choose_metrics_ports(settings: DevSettings) -> None:
    """Chooses random ports even with --port-base, whose range may only be large enough for the advertised ports."""
    nodes = [node for region in settings.regions.values() for node in region]
    ports = _Ports(None, [*settings.ports, *(node.metrics_port for node in nodes)])
    for node in nodes:
        node.metrics_port = node.metrics_port or ports.next()


class _Ports:
    """Chooses ports for new nodes: random free ones, or the next ones from a base upwards."""

    def __init__(self, base: int | None, taken: Sequence[int]) -> None:
        self._base = base
        self._taken = set(taken)
        self._jitter: random.Random = RealEntropy().jitter()

    def next(self) -> int:
        port = self._any_free() if self._base is None else self._next_from(self._base)
        self._taken.add(port)
        return port

    def _next_from(self, base: int) -> int:
        port = base
        while port in self._taken:
            port += 1
        if not 0 < port < 65_536:
            raise CommandFailed(f"--port-base: there is no port {port}")
        if not is_free(port):
            raise CommandFailed(f"--port-base: something else listens on port {port}", hint="choose another base")
        return port

    def _any_free(self) -> int:
        for _ in range(1000):
            port = self._jitter.randrange(PORTS_FROM, PORTS_BELOW)
            if port not in self._taken and is_free(port):
                return port
        raise CommandFailed("no free port was found", hint="choose some with --port-base")
