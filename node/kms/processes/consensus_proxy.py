"""Consensus for a request server in a separate process: its own view of the state, under the member's lease."""

from typing import Final

import msgspec

from keycluster.cluster.cluster_time import steadied
from keycluster.cluster.environment import Environment
from keycluster.cluster.schema.commands import Outcome
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.store.shared_view import SharedView
from keycluster.cluster.types import ClusterTime, Instant, LogIndex, RunningTime
from keycluster.node.kms.processes.messages import Begin, Follow, Propose, Settle
from keycluster.node.kms.processes.rpc_client import MemberRpcClient
from keycluster.node.kms.processes.shared_memory import ASKED_AT, LAST_EXPIRY, SERVE_UNTIL, SETTLED, TIME_OFFSET
from keycluster.node.kms.upkeep.consensus.interface import StateCache
from keycluster.node.kms.upkeep.data_directory import STATE_FOLDER
from keycluster.node.kms.upkeep.identity.domain_keys import follow_state

_decode_outcome: Final = msgspec.msgpack.Decoder(Outcome).decode


class ConsensusProxy:
    """Implements `ServerConsensus` in a request server process, and holds its keyring. The caller must close `view`."""

    def __init__(self, begin: Begin, *, environment: Environment, words: memoryview, asking: MemberRpcClient) -> None:
        """`words` is this server's part of the shared memory. Raises the same errors as `SharedView`."""
        self.secrets = begin.secrets
        self.keyring = self.secrets.keyring()
        keys = self.keyring.state_keys(self.keyring.newest)
        self.view = SharedView(environment.disk, begin.config.data / STATE_FOLDER, keys)
        self._now = environment.clock.now
        self._entropy = environment.entropy
        self._words = words
        self._asking = asking
        self._caches: list[StateCache] = []
        self._time = ClusterTime(0)
        self._running_time: RunningTime | None = None

    def follow(self, news: Follow) -> bool:
        """Advances the view, the keyring and all caches atomically (rule L5). Returns False if the view couldn't
        advance."""
        for number, key in () if news.secrets is None else news.secrets.generations:
            self.keyring.add(number, key)
        if not self.view.move_to(news.index):
            return False
        self._running_time = None
        touched = news.touched
        if news.secrets is not None or touched is None or any(table == Table.GENERATIONS for table, _ in touched):
            self.secrets = news.secrets or self.secrets
            follow_state(self.keyring, self.view, self.secrets, self._entropy)
            self.keyring.drop_below(self.secrets.generations[0][0])
        for cache in self._caches:
            if touched is None:
                cache.clear()
            else:
                cache.invalidate(touched)
        return True

    def may_serve(self) -> bool:
        words = self._words
        words[ASKED_AT] = now = self._now()
        return now < words[SERVE_UNTIL]

    @property
    def last_lease_expiry(self) -> Instant:
        return Instant(self._words[LAST_EXPIRY])

    def cluster_time(self) -> ClusterTime | None:
        offset = self._words[TIME_OFFSET]
        if not offset:
            return None
        self._time = steadied(self._time, self._now() + offset)
        return self._time

    @property
    def running_time(self) -> RunningTime:
        if self._running_time is None:
            clock = load_clock(self.view)
            self._running_time = RunningTime(0 if clock is None else clock.running_ns)
        return self._running_time

    async def propose(self, command: bytes) -> Outcome:
        return _decode_outcome(await self._asking.ask(Propose(command)))

    @property
    def settled_index(self) -> LogIndex:
        return LogIndex(self._words[SETTLED])

    async def settled(self, index: LogIndex) -> None:
        if self.settled_index < index:
            await self._asking.ask(Settle(index))

    def subscribe(self, cache: StateCache) -> None:
        self._caches.append(cache)
