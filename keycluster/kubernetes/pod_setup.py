"""`keycluster kubernetes init-pod`: gives a StatefulSet's pod its node, by founding the region or joining it.

A second region is never founded. The first pod founds one only if the operator Secret has no credentials *and* every
other pod has confirmed that its volume is empty. So either the Secret or any one volume prevents it.

The region is founded in a staging directory, which becomes the data directory only after the credentials are in the
Secret. Until then no node has run, so an interrupted attempt can be discarded.

A node's id is the pod's name and a random suffix, because a pod that has lost its volume needs a new id. A pod that has
its node makes no request, so nodes restart without the Kubernetes API or the region.
"""

import os
import shutil
import signal
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from string import Template
from tempfile import TemporaryDirectory
from typing import Annotated, Any, Final

import msgspec
import structlog
import trio

from keycluster.client.endpoints import read_endpoints
from keycluster.client.errors import ApprovalRequiredException, KeyclusterError
from keycluster.client.key_client import KeyClient
from keycluster.cluster.backoff import Backoff
from keycluster.cluster.environment import Environment, FolderInUse
from keycluster.cluster.schema.region.members import MemberState
from keycluster.cluster.store.errors import StoreError
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.custody import CLAIM_BYTES
from keycluster.host.files import read_file
from keycluster.host.json_text import parse_json
from keycluster.host.text import read_text
from keycluster.kubernetes.api_client import ApiError, KubernetesApi, Record
from keycluster.kubernetes.errors import SetupError
from keycluster.kubernetes.region_secrets import CA, ENDPOINTS, FOUNDER, RegionSecrets
from keycluster.node.common.identity.pki import to_pem
from keycluster.node.common.seals.sealing import SealError
from keycluster.node.common.settings.seals import SealConfig
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.kms.config import NodeConfig, parse_config
from keycluster.node.kms.upkeep.data_directory import DirectoryTaken, holds_node
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret, InvalidAccessKey
from keycluster.node.kms.upkeep.membership.bootstrap import found_region
from keycluster.node.kms.upkeep.membership.endpoint_node import EndpointNode
from keycluster.node.kms.upkeep.membership.join_token import parse_join_token
from keycluster.node.kms.upkeep.membership.joining import JoinFailed, join_region

RETRY_S_MIN: Final = 0.5
RETRY_S_MAX: Final = 10.0
REQUEST_S_MAX: Final = 10.0
COMMAND_EXIT_S: Final = 3.0
"""Time for an operator's command to print its result. It is killed when this container exits."""
SUFFIX_BYTES: Final = 4


log = structlog.get_logger(__name__)


class Settings(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The chart's settings for this command."""

    pods: Annotated[list[str], msgspec.Meta(min_length=2)]
    """All pods. The first founds the region, and the second creates the access key for backups."""
    may_found: bool
    """False if the region must come from a restore."""
    account: str
    zone_label: str
    """The label of a Kubernetes node whose value becomes the AZ."""
    operator_secret: str
    backup_secret: str
    ca_config_map: str
    template: str
    """The path of node.toml with the placeholders ${NODE}, ${AZ} and ${POD}. A pod waits while a file `hold.POD` is
    next to it."""
    seal_key: str | None = None
    """The path of a mounted key file. It is copied to `runtime`, because a mounted Secret is readable by its group."""
    volume: str
    """The persistent volume. The node's data directory must be `data` in it."""
    runtime: str
    """A directory in memory, which receives node.toml and seal.key."""


class Identity(msgspec.Struct):
    node: str
    az: str


class NotYet(Exception):
    """The pod must wait. The message says for what."""


def read_settings(path: Path) -> Settings:
    """Raises SetupError or OSError."""
    return _read_json(path, Settings)


class PodSetup:
    def __init__(
        self,
        settings: Settings,
        *,
        pod: str,
        host: str,
        api: KubernetesApi,
        environment: Environment,
        check_seals: Callable[[list[SealConfig], Path], None],
    ) -> None:
        """`host` is the name of the Kubernetes node that runs the pod.

        `check_seals` gets a new node's seals and data directory, and raises if they are unsafe (safety rule 7).
        """
        self._check_seals = check_seals
        self._settings, self._pod, self._host = settings, pod, host
        self._api, self._environment = api, environment
        self._secrets = RegionSecrets(
            api, operator=settings.operator_secret, backup=settings.backup_secret, ca=settings.ca_config_map
        )
        self._volume, self._runtime = Path(settings.volume), Path(settings.runtime)
        self._staging = self._volume / "founding"
        self._config: NodeConfig | None = None
        self._backup_key: AccessKeySecret | None = None
        """Kept between attempts, so that a retry doesn't create another key."""
        self._claim = environment.entropy.random_bytes(CLAIM_BYTES)
        """Kept between attempts, so that under a quorum they all wait for the same approval."""

    def run(self) -> None:
        """Returns once the node can start. Raises SetupError for errors that waiting can't fix."""
        # A container's first process ignores SIGTERM unless it has a handler. Every step survives an abrupt exit.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
        reason, backoff = "", Backoff(first_s=RETRY_S_MIN, longest_s=RETRY_S_MAX)
        while (waiting := self.attempt()) is not None:
            if waiting != reason:
                log.info("waiting", reason=waiting)
            backoff.advance(made_progress=waiting != reason)
            reason = waiting
            time.sleep(backoff.pause_s)

    def attempt(self) -> str | None:
        """Advances as far as possible. Returns the reason to wait, or None if the node can start."""
        try:
            config = self._config = self._config or self._configure()
            self._advance(config)
        except (NotYet, ApiError, JoinFailed) as waiting:
            return str(waiting)
        except (DirectoryTaken, FolderInUse, SealError, InvalidAccessKey, ConfigError, StoreError, OSError) as error:
            raise SetupError(str(error)) from None
        log.info("node can start", node=config.node, az=config.az)
        return None

    def _configure(self) -> NodeConfig:
        """Writes the node's configuration and key file to the runtime directory."""
        identity = self._identity()
        template = Template(read_text(read_file(self._settings.template)))
        content = template.safe_substitute(NODE=identity.node, AZ=identity.az, POD=self._pod).encode()
        if self._settings.seal_key is not None:
            self._environment.disk.replace(self._runtime / "seal.key", read_file(self._settings.seal_key))
        self._environment.disk.replace(self._runtime / "node.toml", content)
        config = parse_config(content, folder=self._runtime)
        if config.data != self._volume / "data":
            raise SetupError(f"{self._settings.template}: data must be {self._volume / 'data'}")
        return config

    def _identity(self) -> Identity:
        """Returns the identity that is stored on the volume, or a new one if no node may have used that."""
        path = self._volume / "identity.json"
        if (self._volume / "data").exists() or self._staging.exists():
            return _read_json(path, Identity)
        az = self._api.node_labels(self._host).get(self._settings.zone_label)
        if not az:
            raise NotYet(f"Kubernetes node {self._host} has no label {self._settings.zone_label}")
        identity = Identity(f"{self._pod}-{self._random()}", az)
        self._environment.disk.replace(path, msgspec.json.encode(identity))
        return identity

    def _advance(self, config: NodeConfig) -> None:
        if Path(self._settings.template).with_name(f"hold.{self._pod}").exists():
            raise NotYet("the pod is held for maintenance, until the chart's value `hold` doesn't list it")
        has_node = holds_node(config.data, self._environment.disk)  # First: a restore writes its file before the node.
        if (self._runtime / "operator.json").exists():
            self._publish_saved(self._runtime / "operator.json", has_node=has_node)
        if has_node:
            return
        from_secret = self._runtime / "seal.key"  # The chart keeps it in memory.
        self._check_seals([seal for seal in config.seal.each if seal.path != from_secret], config.data)
        operator = self._secrets.read()
        if ENDPOINTS not in operator.data:
            self._found(config, operator)
        if operator.data.get(FOUNDER) == config.node and self._staging.exists():
            self._environment.disk.rename(self._staging, config.data)
            log.info("region founded", region=config.region, credentials=f"Secret {self._secrets.operator_name}")
        else:
            self._join(config, operator)

    def _found(self, config: NodeConfig, operator: Record) -> None:
        """Founds the region in the staging directory and publishes its credentials. Raises `NotYet` in other pods."""
        founder, *others = self._settings.pods
        lacking = f"Secret {self._secrets.operator_name} has no {ENDPOINTS}"
        if not self._settings.may_found:
            raise NotYet(f"{lacking}, and foundRegion is false: restore a backup")
        if config.data.exists():
            raise NotYet(f"{lacking}, but this pod has begun to join a region")
        if self._pod != founder:
            self._secrets.confirm_empty(operator, self._pod)
            raise NotYet(f"{lacking}; {founder} founds the region if all volumes are empty")
        if pods := self._secrets.unconfirmed(operator, candidate=config.node, pods=others):
            raise NotYet(
                f"{lacking}; a region is founded only if these pods start with empty volumes: {', '.join(pods)}"
            )
        self._secrets.fence(operator, self._random())
        if self._staging.exists():
            shutil.rmtree(self._staging)
        account = AccountId(self._settings.account)
        founded = found_region(
            replace(config, data=self._staging), account=account, access_key=None, environment=self._environment
        )
        self._secrets.publish_founded(
            operator,
            region=config.region,
            node=EndpointNode.of(config, pid=None),
            account=account,
            key=founded.access_key,
            ca=to_pem(founded.client_ca),
        )

    def _publish_saved(self, path: Path, *, has_node: bool) -> None:
        """Moves an endpoints file into the Secret, after an operator's `restore` or `access-key recover`."""
        ca_file = path.with_suffix(".ca.pem")
        if not has_node or not ca_file.exists():
            raise NotYet("`keycluster region restore` hasn't finished")
        time.sleep(COMMAND_EXIT_S)
        self._secrets.publish(self._secrets.read(), _read_json(path, dict[str, Any]), read_text(read_file(ca_file)))
        path.unlink()
        ca_file.unlink()
        log.info("operator credentials stored", secret=self._secrets.operator_name)

    def _join(self, config: NodeConfig, operator: Record) -> None:
        needs_backup_key = self._pod == self._settings.pods[1] and not self._secrets.has_backup_key()
        try:
            client = self._client(config, operator)
            token = trio.run(lambda: self._prepare_join(client, config, needs_backup_key=needs_backup_key))
        except ApprovalRequiredException as required:
            command = f"keycluster region quorum collect {required.approval_request_id} --approvals DIR"
            raise NotYet(f"the region's quorum must approve this pod's joining: run `{command}`") from None
        except (KeyclusterError, OSError, ValueError) as failure:
            reason = str(failure) or type(failure).__name__
            raise NotYet(f"can't join the region in Secret {self._secrets.operator_name}: {reason}") from None
        node = EndpointNode.of(config, pid=None)
        self._secrets.add_node(operator, region=config.region, node=node, backup_key=self._backup_key)
        trio.run(lambda: join_region(config, parse_join_token(token), environment=self._environment))
        log.info("region joined", region=config.region)

    async def _prepare_join(self, client: KeyClient, config: NodeConfig, *, needs_backup_key: bool) -> str:
        """Removes the node that this pod had on a lost volume, and returns a join token.

        That node can never return. As a voter it would still count towards the quorum.
        """
        async with client:
            for member in (await client.node_status()).members:
                is_predecessor = member.native_address == config.native.advertised and member.node_id != config.node
                if is_predecessor and member.state in (MemberState.JOINING, MemberState.ACTIVE):
                    await client.remove_node(node_id=member.node_id)
                    log.warning("removed this pod's previous node, whose volume is lost", node=member.node_id)
            if needs_backup_key and self._backup_key is None:
                key = await client.create_scoped_access_key(
                    account=self._settings.account, scope="backup", claim=self._claim
                )
                self._backup_key = AccessKeySecret(key.access_key_id, key.secret_access_key)
            return (await client.issue_join_token(az=config.az, role=config.role.value, claim=self._claim)).token

    def _client(self, config: NodeConfig, operator: Record) -> KeyClient:
        with TemporaryDirectory(dir=self._runtime) as directory:
            for name in (ENDPOINTS, CA):
                self._environment.disk.replace(Path(directory, name), operator.data.get(name, "").encode())
            endpoints = read_endpoints(Path(directory, ENDPOINTS), config.region)
            return KeyClient(
                replace(endpoints, ca_file=str(Path(directory, CA))), timeout=REQUEST_S_MAX, discover_nodes=False
            )

    def _random(self) -> str:
        return self._environment.entropy.random_bytes(SUFFIX_BYTES).hex()


def _read_json[T](path: Path, kind: type[T]) -> T:
    try:
        return parse_json(read_file(path), kind)
    except ValueError as error:
        raise SetupError(f"{path}: {error}") from None
