"""Runs the HSM nodes of `keycluster dev --hsm N`. Performs the tenant's setup and stores its secrets.

    DIR/hsm/tenant/             the tenant directory
    DIR/hsm/officer-password    its passphrase
    DIR/hsm/kmip/               the certificate and key of a KMIP client
    DIR/hsm/NODE/               node.toml, seal.key, data/, node.log, and softhsm/ if the cluster has SoftHSM2 tokens

Each HSM node is a separate process, even if the region's only KMS node runs inside `dev`.

The nodes use the software token, but a directory that already has SoftHSM2 tokens keeps them. The endpoints file's
object `hsm` has `nodes` (`id`, `az`, `pid`, `token`), `cluster_id`, `custom_key_store_id` (null once the store is
deleted), `trust_anchor_file` (in the tenant directory), `officer_password_file`, and `kmip` (`addresses`, `ca_file`,
`cert_file`, `key_file`).
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import trio

from keycluster.cli.common.endpoints_file import write_private
from keycluster.cli.common.hsm_setup import CA, CERTIFICATE, KEY, client_files, new_password
from keycluster.cli.common.hsm_tenant import EXPECTED, unlock_tenant
from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.secret_input import read_secret_variants
from keycluster.cli.dev.processes import Processes
from keycluster.cli.dev.settings import HOST, DevHsm, DevHsmCluster
from keycluster.cluster.environment import Environment
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import HsmRefusal
from keycluster.cluster.wire.hsm_officer import HsmStatus
from keycluster.node.common.hsm_protocol.link_client import HsmMember
from keycluster.node.common.identity.pki import public_key_of_private
from keycluster.node.common.pkcs11 import softhsm
from keycluster.node.common.seals.sealing import SEALED_NAME
from keycluster.node.common.seals.source import open_seal
from keycluster.node.common.settings.listeners import ListenerConfig
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.hsm.config import (
    KMIP_CONNECTIONS_MAX,
    LINK_CONNECTIONS_MAX,
    HsmConfig,
    TokenConfig,
    write_hsm_config,
)
from keycluster.node.hsm.state.secrets import open_hsm_secrets
from keycluster.node.hsm.tenant import (
    CA_NAME,
    KMIP_CLIENT,
    Tenant,
    has_tenant,
    new_client,
    new_tenant,
    read_known,
    write_known,
    write_tenant,
)
from keycluster.node.hsm.token.interface import TokenKind
from keycluster.officer import Officer
from keycluster.officer.ceremony import found_cluster, join_cluster

FOLDER: Final = "hsm"
PASSWORD_FILE: Final = "officer-password"  # noqa: S105
KMIP_NAME: Final = "dev"
LOOK_AGAIN_S: Final = 0.1
START_S_MAX: Final = 180.0
"""Generous, because SoftHSM2 may need half a minute to generate an RSA transport key on a busy machine."""


class DevHsms:
    """The HSM nodes of one run of `keycluster dev`."""

    def __init__(self, folder: Path, settings: DevHsmCluster, processes: Processes, environment: Environment) -> None:
        """`folder` is the directory given to `dev`."""
        self._folder = folder / FOLDER
        self._settings = settings
        self._processes = processes
        self._environment = environment
        self._pids: dict[str, int] = {}
        self.officer: Officer
        """Set by `start`."""

    async def start(self) -> None:
        """Creates missing nodes, starts all, and returns once they serve. Raises CommandFailed."""
        with explained(), trio.move_on_after(START_S_MAX) as scope:
            tenant = await trio.to_thread.run_sync(self._open_tenant)
            await self._start_members(tenant)
            await trio.to_thread.run_sync(self._write_officers_files, tenant)
        if scope.cancelled_caught:
            raise CommandFailed(
                f"the HSM nodes don't serve within {START_S_MAX:.0f} s", hint=f"see {self._folder}/*/node.log"
            )

    async def _start_members(self, tenant: Tenant) -> None:
        missing = [node for node in self._settings.nodes if not self._is_member(node)]
        if len(missing) == len(self._settings.nodes):
            first = missing.pop(0)
            self._settings.has_store = False  # Any earlier store belonged to a cluster that is gone.
            password = new_password(self._environment.entropy)  # Discarded: the store gets a new password.
            await found_cluster(self._config(first), tenant, password=password, environment=self._environment)
        for node in self._settings.nodes:
            if node not in missing:
                self._start_node(node)
        self.officer = Officer(tenant, self._members(), environment=self._environment)
        for node in missing:
            await self._until_it_serves(self._settings.nodes[0], joining=node.id)
            await join_cluster(self._config(node), self.officer, environment=self._environment)
            self._start_node(node)
        for node in self._settings.nodes:
            await self._until_it_serves(node)
        await self.officer.learn_members()  # The user may have removed some and added others.

    def _open_tenant(self) -> Tenant:
        folder, disk, entropy = self._folder / "tenant", self._environment.disk, self._environment.entropy
        disk.make_folder(self._folder)
        password_file = self._folder / PASSWORD_FILE
        if not password_file.exists():
            write_private(password_file, new_password(entropy) + "\n")
        passwords = [password.strip() for password in read_secret_variants(password_file, "Passphrase")]
        if has_tenant(folder, disk=disk):
            return unlock_tenant(folder, passwords, disk=disk)
        tenant = new_tenant(entropy=entropy, now=self._environment.clock.wall())
        write_tenant(folder, tenant, passwords[0].encode(), disk=disk, entropy=entropy)
        return tenant

    def _write_officers_files(self, tenant: Tenant) -> None:
        """Writes the member list for `keycluster hsm`, and a KMIP client certificate."""
        disk, entropy = self._environment.disk, self._environment.entropy
        known = read_known(self._folder / "tenant", disk=disk)
        known.cluster_id, known.members = tenant.cluster_id, self.officer.members
        write_known(self._folder / "tenant", known, disk=disk)
        kmip = self._folder / "kmip"
        if not (kmip / CA).exists():
            identity = new_client(tenant, KMIP_CLIENT + KMIP_NAME, entropy=entropy, now=self._environment.clock.wall())
            disk.make_folder(kmip)
            for name, content in client_files(identity, tenant.ca).items():  # The CA certificate is written last.
                write_private(kmip / name, content.decode())

    # Nodes.

    def _is_member(self, node: DevHsm) -> bool:
        return self._member(node) is not None

    def _members(self) -> Sequence[HsmMember]:
        return [member for node in self._settings.nodes if (member := self._member(node)) is not None]

    def _member(self, node: DevHsm) -> HsmMember | None:
        """Returns the node's identity as a member of the HSM cluster, or None if it hasn't joined yet."""
        config, disk = self._config(node), self._environment.disk
        if not disk.size(config.data / SEALED_NAME):
            return None
        secrets = open_hsm_secrets(open_seal(config, disk=disk), data=config.data, disk=disk)
        if not secrets.is_joined:
            return None
        return HsmMember(config.node, config.az, config.link.advertised, public_key_of_private(secrets.private_key))

    def _start_node(self, node: DevHsm) -> None:
        path = self._node_folder(node) / "node.toml"
        write_private(path, write_hsm_config(self._config(node)))
        self._pids[node.id] = self._processes.start(self._name(node.id), "hsm", "run", config=path)

    async def _until_it_serves(self, node: DevHsm, *, joining: str = "") -> None:
        """Waits until the node serves, or only waits for `joining` to finish an interrupted join.

        Forgets the node if the officer has removed it.
        """
        name = NodeId(node.id)
        await self._processes.until_it_listens(self._name(name), node.link_port)
        while name in self._pids:
            self._processes.check_alive(self._name(name))
            statuses = await self.officer.statuses()
            answers = [answer for answer in statuses.values() if isinstance(answer, HsmStatus)]
            if any(member.is_removed and member.node == name for answer in answers for member in answer.members):
                del self._pids[name]
            elif any(answer.node == name and _is_ready(answer, joining) for answer in answers):
                return
            else:
                await trio.sleep(LOOK_AGAIN_S)

    def _name(self, node: str) -> str:
        """Returns the node's name for messages."""
        return f"{node} of {self._settings.region}"

    def _node_folder(self, node: DevHsm) -> Path:
        return self._folder / node.id

    def _config(self, node: DevHsm) -> HsmConfig:
        folder = self._node_folder(node)
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        link, kmip = (f"{HOST}:{port}" for port in node.ports)
        return HsmConfig(
            node=NodeId(node.id),
            az=node.az,
            data=folder / "data",
            seal=SealConfig(SealKind.KEY_FILE, path=folder / "seal.key"),
            token=self._token(node),
            link=ListenerConfig(link, link, tls=True, connections_max=LINK_CONNECTIONS_MAX),
            kmip=ListenerConfig(kmip, kmip, tls=True, connections_max=KMIP_CONNECTIONS_MAX),
        )

    def _token(self, node: DevHsm) -> TokenConfig:
        if self._settings.token is TokenKind.SOFTWARE:
            return TokenConfig(TokenKind.SOFTWARE, node.id)
        module = softhsm.library()
        if module is None:
            raise CommandFailed(
                f"{self._folder} has SoftHSM2 tokens, but SoftHSM2 isn't installed", hint="run `make softhsm`"
            )
        variables = softhsm.variables(self._node_folder(node) / "softhsm")
        return TokenConfig(TokenKind.PKCS11, node.id, module, tuple(variables.items()))

    # Output.

    def endpoints(self, store: str | None) -> dict[str, Any]:
        """Returns the `hsm` field of endpoints.json."""
        nodes = [node for node in self._settings.nodes if node.id in self._pids]
        kmip = self._folder / "kmip"
        return {
            "nodes": [
                {"id": node.id, "az": node.az, "pid": self._pids[node.id], "token": self._settings.token.value}
                for node in nodes
            ],
            "cluster_id": self.officer.tenant.cluster_id,
            "custom_key_store_id": store,
            "trust_anchor_file": str(self._folder / "tenant" / CA_NAME),
            "officer_password_file": str(self._folder / PASSWORD_FILE),
            "kmip": {
                "addresses": [f"{HOST}:{node.kmip_port}" for node in nodes],
                "ca_file": str(kmip / CA),
                "cert_file": str(kmip / CERTIFICATE),
                "key_file": str(kmip / KEY),
            },
        }

    def lines(self, store: str | None) -> list[str]:
        """Returns the human-readable summary of the cluster."""
        tokens = "software" if self._settings.token is TokenKind.SOFTWARE else "SoftHSM2"
        lines = [f"HSM cluster {self.officer.tenant.cluster_id} has {tokens} tokens"]
        lines += [
            f"  {node.id}  {node.az}  kmip {HOST}:{node.kmip_port}   pid {self._pids[node.id]}"
            for node in self._settings.nodes
            if node.id in self._pids
        ]
        return [*lines, f"custom key store {store}" if store else "there is no custom key store for it"]


def _is_ready(status: HsmStatus, joining: str) -> bool:
    living = {member.node for member in status.members if not member.is_removed}
    return not status.trouble or living == {status.node, joining}


@contextmanager
def explained() -> Iterator[None]:
    """Converts the expected errors of HSM nodes and the officer to CommandFailed."""
    try:
        yield
    except (*EXPECTED, HsmRefusal) as error:
        raise CommandFailed(f"HSM nodes: {error}") from None
