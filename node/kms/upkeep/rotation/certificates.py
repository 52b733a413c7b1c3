"""Renews a running node's certificates. Open connections are not affected."""

from functools import partial
from typing import Final

import structlog
import trio
from msgspec.structs import replace

from keycluster.cluster.environment import Environment
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.members import load_member
from keycluster.cluster.schema.region.rotation import NoteCertificates, load_authority
from keycluster.cluster.types import WallTime
from keycluster.node.common.identity.pki import AuthorityName, fingerprint
from keycluster.node.common.seals.sealing import NodeSecrets, SealedFile
from keycluster.node.kms.config import NodeConfig, node_hosts
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.proposing import carry_out
from keycluster.node.kms.upkeep.consensus.raft_driver import newest_stamp
from keycluster.node.kms.upkeep.consensus.state_applier import StateApplier
from keycluster.node.kms.upkeep.consensus.store_executor import StoreExecutor
from keycluster.node.kms.upkeep.consensus.table_watcher import TableWatcher
from keycluster.node.kms.upkeep.data_directory import Stores
from keycluster.node.kms.upkeep.identity.certificates import certified_for, replacements_missed

LOOK_EVERY_S: Final = 3600.0
TRY_AGAIN_S: Final = 1.0

log = structlog.get_logger(__name__)


class CertificateKeeper:
    """Keeps this node's certificates valid. The constructor renews them if needed, however long the node was down."""

    def __init__(
        self,
        config: NodeConfig,
        *,
        stores: Stores,
        sealed_file: SealedFile,
        environment: Environment,
        work: StoreExecutor,
    ) -> None:
        self._config = config
        self._keyring = stores.keyring
        self._view = stores.state.view
        self._sealed_file = sealed_file
        self._environment = environment
        self._work = work
        self._certified = sealed_file.secrets
        self.alarm = TableWatcher(Table.AUTHORITIES, Table.MEMBERS, Table.PUBLIC_ADDRESS)
        self._renew()

    def secrets(self) -> NodeSecrets:
        """Returns the node's keys with its current certificates and domain keys."""
        return replace(self._certified, generations=self._keyring.export())

    async def run(
        self, consensus: Consensus, state: StateApplier, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        task_status.started()
        while True:
            self._renew()
            if self._certified.certificates() != self._sealed_file.secrets.certificates():
                await state.renew()
                await self._work.run(partial(self._sealed_file.keep_certificates, self._certified))
            await self.alarm.wait(LOOK_EVERY_S if await self._report(consensus) else TRY_AGAIN_S)

    def _renew(self) -> None:
        before, environment = self.secrets(), self._environment
        now = WallTime(max(environment.clock.wall(), newest_stamp(self._view)[0]))
        hosts = node_hosts(self._config)
        self._certified = certified_for(*hosts, before, view=self._view, entropy=environment.entropy, now=now)
        if self._certified.client_ca != before.client_ca:
            log.info("client CA renewed", fingerprint=fingerprint(self._certified.client_ca).hex())

    async def _report(self, consensus: Consensus) -> bool:
        """Reports to the region that this node no longer needs a replaced CA. Returns False if that must be retried."""
        own, certified = load_member(self._view, self._config.node), self._certified
        authority = load_authority(self._view, AuthorityName.PEER)
        if authority is not None and authority.certificate != certified.peer_ca:
            return False
        if own is None or authority is None or not replacements_missed(own, authority):
            return True
        note = NoteCertificates(own.node, (certified.peer_certificate, certified.native_certificate))
        return await carry_out(consensus, own.node, note)
