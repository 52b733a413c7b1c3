"""An HSM node's monitoring port: its readiness, and the values of its metrics."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from importlib.metadata import version
from typing import Final, override

import trio
from prometheus_client.core import Metric as Family

from keycluster.cluster.environment import Environment, ProcessUsage
from keycluster.cluster.types import SECOND
from keycluster.node.common.concurrency.actors import ActorSpec, OnFailure
from keycluster.node.common.identity.pki import expiry_of
from keycluster.node.common.monitoring.families import NO_CHILDREN, family
from keycluster.node.common.monitoring.listener import MetricsListener
from keycluster.node.common.seals.monitor import SealHealth
from keycluster.node.common.settings.listeners import MetricsConfig
from keycluster.node.common.system.commit import running_commit
from keycluster.node.hsm.custody.recovery_key import stored_recovery_key
from keycluster.node.hsm.monitoring.catalogue import HSM_METRICS, HsmSnapshot
from keycluster.node.hsm.run import HsmNode
from keycluster.node.hsm.state.durability import AZS_MIN

DISK_S_MAX: Final = 1.0


def add_monitoring(node: HsmNode, *, environment: Environment, seals: Callable[[], SealHealth] = SealHealth) -> None:
    """Gives the node its monitoring port, if its configuration has one."""
    if node.config.metrics is not None:
        listener = HsmListener(node.config.metrics, node, environment=environment, seals=seals)
        node.extra_actors.append(ActorSpec("monitoring", listener.run, OnFailure.RESTART))


class HsmListener(MetricsListener):
    """Serves `/health`, `/ready` and `/metrics`. A request causes no call to a PKCS #11 module or another member."""

    def __init__(
        self,
        config: MetricsConfig,
        node: HsmNode,
        *,
        environment: Environment,
        seals: Callable[[], SealHealth] = SealHealth,
    ) -> None:
        super().__init__(config, network=environment.network, identity=node.tls.identity)
        self._seals = seals
        self._data = node.config.data
        self._cut_off_limit_s = node.config.cut_off_seconds or None
        self._clock = environment.clock
        self._disk = environment.disk
        self._disk_threads = trio.CapacityLimiter(1)
        self._sharing = node.sharing
        self._others = node.others
        self._members = node.members
        self._users = node.users
        self._token = node.token
        self._log = node.log
        self._retention = node.log_retention
        self._backups = node.backups
        self._device_keys = node.device_keys
        self._upkeep = node.upkeep
        self._release, self._commit = version("keycluster"), running_commit() or "unknown"
        self._tls = node.tls
        self._started_s = self._clock.wall() / SECOND

    @property
    def _expiries_s(self) -> dict[str, float]:
        return {"member": expiry_of(self._tls.certificate), "ca": expiry_of(self._sharing.chain.ca)}

    @override
    async def _not_ready(self) -> str:
        if trouble := await self._members.public_trouble():
            return trouble
        if min(self._expiries_s.values()) < self._clock.wall() / SECOND:
            return "the node's certificate or the cluster's CA has expired"
        return ""

    @override
    async def _collect(self) -> tuple[Iterable[Family], ProcessUsage]:
        snapshot = await self._snapshot()
        return [family(metric, snapshot) for metric in HSM_METRICS], NO_CHILDREN

    async def _snapshot(self) -> HsmSnapshot:
        clients_s = await self._members.expiries.earliest(self._users.status())
        is_ready, token, free = not await self._not_ready(), await self._token.status(), await self._free_bytes()
        sharing, reached, now_s = self._sharing, self._others.reached, self._clock.wall() / SECOND
        peers = {} if sharing.is_removed else sharing.others()
        azs = {sharing.me.az, *(member.az for member in peers.values())}
        synced, uptime_s = self._others.synced_at, now_s - self._started_s
        backups = self._backups.status()
        return HsmSnapshot(
            identity=(sharing.me.node, sharing.me.az, token.kind.value, self._release, self._commit),
            is_ready=is_ready,
            is_token_failing=bool(token.trouble),
            is_log_failing=bool(self._log.trouble),
            is_log_cut_early=bool(self._retention.warning()),
            lacks_keys=bool(self._others.lacking),
            is_rotation_unfinished=bool(self._members.rotation_trouble()),
            requests=dict(self._log.counts),
            reachable={node: node in self._others.responding for node in peers},
            unsynced_s={node: trio.current_time() - synced[node] if node in synced else uptime_s for node in peers},
            azs=len(azs),
            reachable_azs=len({sharing.me.az, *(member.az for node, member in peers.items() if node in reached)}),
            key_store_keys=len(sharing.keys),
            application_objects=len(sharing.objects.by_name),
            objects=self._members.counts.current(),
            cut_off_limit_s=self._cut_off_limit_s,
            keys_in_one_az=self._keys_in_one_az(azs),
            scarce_keys=sum(state.used > state.left for state in sharing.store.keys.values()),
            certificates_remaining_s={name: expiry - now_s for name, expiry in self._expiries_s.items()}
            | {kind: max(0, expiry - now_s) for kind, expiry in clients_s.items()},
            disk_free_bytes=free,
            verification_age_s=self._upkeep.verification_age_s,
            seals=self._seals().counts(),
            has_recovery_key=stored_recovery_key(sharing.store.get) is not None,
            backup_age_s=max(0, now_s - backups.last_s) if backups.last_s else None,
            backups=backups,
            device_keys=self._device_keys.status(),
        )

    def _keys_in_one_az(self, azs: set[str]) -> int:
        """Counts the keys that fewer than two AZs are known to have. Copies in an AZ without members don't count."""
        states = self._sharing.store.keys
        return sum(
            any(len(azs.intersection(states[each].azs)) < AZS_MIN for each in materials if each in states)
            for materials in self._sharing.keys.values()
        )

    async def _free_bytes(self) -> int | None:
        """Returns None if the disk fails or hangs, because the other metrics matter most at that time."""
        with trio.move_on_after(DISK_S_MAX), suppress(OSError):
            return await trio.to_thread.run_sync(
                self._disk.free, self._data, abandon_on_cancel=True, limiter=self._disk_threads
            )
        return None
