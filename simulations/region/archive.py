"""Runs with a continuous archive, which end with the loss of every machine and a restore.

The archive's store has outages, one of which may last until the machines are lost, and the operator may replace the
recovery key. The workload's model takes rotations for immediate, so in these runs only a separate client rotates on
demand, in an account of its own. Every ciphertext that it was given must decrypt after the restore.
"""

import random
from contextlib import closing, suppress
from functools import lru_cache, partial
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

import trio

from keycluster.client.credentials import Credentials
from keycluster.cluster.crypto.blob import Blob, BlobKey, parse_blob
from keycluster.cluster.crypto.encryption_context import canonical_context
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.cluster.crypto.token import open_backing_key
from keycluster.cluster.environment import Environment
from keycluster.cluster.schema.keys.records import RotationType, load_key
from keycluster.cluster.schema.records import StateReader, Table
from keycluster.cluster.schema.region.archive import load_archive, unarchived_keys
from keycluster.cluster.state_machine.sealed_rows import token_meta
from keycluster.cluster.types import KeyId, LogIndex
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import KeyclusterError, KmsError
from keycluster.node.common.identity.recovery_key import AUTHENTICATION_BYTES, OpenRecoveryKey
from keycluster.node.kms.config import ArchiveConfig
from keycluster.node.kms.upkeep.archive import names
from keycluster.node.kms.upkeep.archive.plan import Until, plan_restore
from keycluster.node.kms.upkeep.archive.rehearsal import rehearse
from keycluster.node.kms.upkeep.archive.replay import Replay
from keycluster.node.kms.upkeep.archive.segment_writer import RETRY_S_MAX
from keycluster.node.kms.upkeep.archive.timeline import Timeline, find_timelines
from keycluster.node.kms.upkeep.archive.verification import verify_timeline
from keycluster.node.kms.upkeep.backup.format import BackupRefused, OpenedBackup
from keycluster.node.kms.upkeep.consensus.state_applier import Touched
from keycluster.simulations.region.clients import SimClient
from keycluster.simulations.region.environment.entropy import SimEntropy
from keycluster.simulations.region.environment.objects import ARCHIVE, Outage
from keycluster.simulations.region.node import SimNode
from keycluster.simulations.region.region import TOO_LATE, SimRegion
from keycluster.simulations.region.workload import SimWorkload
from keycluster.simulations.workload.step_context import Caller

CHECKER: Final = "archive"
CHANCE: Final = 0.25
LOST_IN_OUTAGE_CHANCE: Final = 0.5
NEW_RECOVERY_KEY_CHANCE: Final = 0.3
ACCOUNT: Final = "444444444444"
CALL_S: Final = 5.0
PAUSE_S: Final = 0.05, 0.6
CATCH_UP_S_MAX: Final = 30.0
LOOK_AGAIN_S: Final = 0.25
LOST_AFTER_S: Final = 0.5, 8.0
PLAINTEXT: Final = b"outlives the region"
ROWS_MAX: Final = 1_000_000


def draw_archive(seed: int) -> ArchiveConfig | None:
    return ArchiveConfig(ARCHIVE) if random.Random(f"archive/{seed}").random() < CHANCE else None


class RecoveryKeys:
    """The operator's recovery keys, by id."""

    def __init__(self, region: SimRegion, seed: str) -> None:
        self._region = region
        self._entropy = SimEntropy(f"{seed}/recovery keys")
        self.by_id: dict[str, OpenRecoveryKey] = {}

    async def replace(self) -> OpenRecoveryKey:
        """Gives the region a new recovery key. Raises the errors of `SimRegion.operate`."""
        pair = self._entropy.new_wrap_key_pair(hybrid=True)
        key = OpenRecoveryKey(pair, self._entropy.random_bytes(AUTHENTICATION_BYTES))
        self.by_id[recovery_key_id(pair.public)] = key
        await self._region.operate(
            "SetRecoveryKey", public_key=pair.public, authentication_key=key.authentication_key, replace=True
        )
        return key

    async def replay(
        self, timeline: Timeline, until: Until, environment: Environment, folder: Path, *, trust_log: bool = False
    ) -> Replay:
        """Replays the archive to a point. Raises `BackupRefused`, also if it stops short.

        `trust_log` accepts a state that differs from the archived digest, as `--trust-log` does.
        """
        environment.disk.make_folder(folder)
        plan = await plan_restore(timeline, until, folder / "fetched", environment.disk, _no_progress)
        replay = Replay(plan, self.by_id[plan.snapshot.head.recovery_key], folder / "state", environment)
        try:
            if (obstacle := await replay.run(_no_progress)) is not None:
                raise BackupRefused(f"the replay stops at index {replay.index}: {obstacle}")  # noqa: TRY301
            if replay.mismatch is not None and not trust_log:
                raise BackupRefused(replay.mismatch_text)  # noqa: TRY301
        except BaseException:
            replay.close()
            raise
        return replay


class ArchiveScenario:
    """The archive's faults, client and checks in one run. Findings go to the region's checks."""

    def __init__(self, region: SimRegion, work: SimWorkload, seed: str) -> None:
        self._region = region
        self._work = work
        self._rng = random.Random(f"{seed}/archive")
        self._keys = RecoveryKeys(region, seed)
        self._client: SimClient | None = None
        self._key_ids: list[str] = []
        self._blobs: list[bytes] = []
        self._states: dict[LogIndex, bytes] | None = None
        """A hash of the state at each index that a node has shown, once the disaster is near."""
        self._timeline: Timeline | None = None
        """The timeline of the lost region, once its machines are lost."""
        region.checks.on_rows = self._written

    async def begin(self) -> None:
        await self._keys.replace()
        created = await self._region.operate("CreateAccessKey", account=ACCOUNT)
        self._client = self._work.outsider("rotator", Credentials(created.access_key_id, created.secret_access_key))

    async def cause_trouble(self) -> None:
        """Runs the store's outages and the client until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._region.archive_objects.have_outages)
            nursery.start_soon(self.keep_using)
            if self._rng.random() < NEW_RECOVERY_KEY_CHANCE:
                await trio.sleep(self._rng.uniform(*LOST_AFTER_S))
                with suppress(KmsError, *TOO_LATE):
                    await self._keys.replace()

    async def demand_caught_up(self) -> bool:
        """Checks that the archive gets everything up to now, and that no rotation still waits."""
        region = self._region
        index = region.checks.settled
        # It changes nothing, but its audit record needs a segment.
        await region.operate("ConfirmRestore", revocations_repeated=True)
        with trio.move_on_after(CATCH_UP_S_MAX):
            while not _has_reached(region.view(), index):  # noqa: ASYNC110  # No event signals this, so poll.
                await trio.sleep(LOOK_AGAIN_S)
            return True
        region.checks.found(CHECKER, f"all is well, and the archive doesn't reach index {index}")
        return False

    async def demand_recovered(self) -> None:
        """Checks that the archive catches up, and leaves no effect of the store's outages.

        Other nodes may have stood in for a leader whose request still hangs, or that still pauses before its retry.
        Until both are over, a new key waits for up to two seconds.
        """
        if await self.demand_caught_up():
            self._region.archive_objects.fail_hanging_requests()
            await trio.sleep(RETRY_S_MAX)

    async def demand_restore(self) -> None:
        """Loses all machines under load, and checks the restore. Only `backup_at` can follow it."""
        region, self._states = self._region, {}
        if not await self.demand_caught_up():
            return
        with trio.move_on_after(self._rng.uniform(*LOST_AFTER_S)):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(region.archive_objects.have_outages)
                nursery.start_soon(self.keep_using)
        if self._rng.random() < LOST_IN_OUTAGE_CHANCE:
            region.archive_objects.outage = self._rng.choice(list(Outage))
            with trio.move_on_after(self._rng.uniform(*LOST_AFTER_S)):
                await self.keep_using()
        view = region.view()
        archive = None if view is None else load_archive(view)
        for node in region.nodes.values():
            region.frozen.add(node.name)
            node.crash("all are lost")
        region.archive_objects.outage = None
        machine = region.spare_machine()
        try:
            timelines = await find_timelines(region.archive_objects)
            (timeline,) = (one for one in timelines if archive is not None and archive.timeline in one.prefix)
            self._timeline = timeline
            await self._check_restore(timeline, machine.environment("restore"), machine.config.data)
        except BackupRefused as refusal:
            region.checks.found(CHECKER, f"the archive can't be restored: {refusal}")
        finally:
            machine.disk.close()

    async def backup_at(self, index: LogIndex, environment: Environment, folder: Path) -> OpenedBackup:
        """Returns the lost region's state at `index`, to restore it. Raises `BackupRefused`."""
        if self._timeline is None:
            raise BackupRefused("the lost region has no timeline")
        with closing(await self._keys.replay(self._timeline, Until(index), environment, folder)) as replay:
            return replay.as_backup()

    async def _check_restore(self, timeline: Timeline, environment: Environment, folder: Path) -> None:
        found, disk, states = partial(self._region.checks.found, CHECKER), environment.disk, self._states or {}
        disk.make_folder(folder)
        snapshots, segments = await timeline.snapshots(), await timeline.segments()
        report = await verify_timeline(
            timeline, snapshots, segments, path=folder / "verified", disk=disk, progress=_no_progress
        )
        for problem in report.problems:
            found(f"the archive isn't whole: {problem}")
        # A snapshot's upload may have been interrupted, in which case an operator accepts the last point before it.
        end = Until(index=report.ranges[-1].last) if report.ranges else Until()
        with closing(await self._keys.replay(timeline, end, environment, folder / "end")) as replay:
            reached = replay.index
            backup = replay.as_backup()
            keyring = Keyring(backup.region, dict(backup.generations), backup.generations[-1][0])
            for blob in self._blobs:
                if (fault := self._fault_of(blob, replay.view, keyring)) is not None:
                    found(f"the state restored at index {reached} {fault}")
            rehearse(replay, folder / "node", environment)
        known = [index for index in sorted(states) if any(r.first <= index <= r.last for r in report.ranges)]
        if not known:
            found(f"the archive ends at index {reached}, although it had caught up")
        # A damaged node may have archived a wrong digest. Until the next good one, a restore needs `--trust-log`.
        restore = partial(self._keys.replay, trust_log=any(node.is_damaged for node in self._region.nodes.values()))
        for index in dict.fromkeys(known[-1:] + self._rng.sample(known, min(1, len(known)))):
            with closing(await restore(timeline, Until(index), environment, folder / str(index))) as replay:
                if hash_of_state(replay.view) != states[index]:
                    found(f"the state restored at index {index} isn't the one that the region had")

    def _fault_of(self, whole: bytes, state: StateReader, keyring: Keyring) -> str | None:
        """Returns the reason why the restored state can't decrypt a ciphertext, if it can't."""
        blob = parse_blob(whole)
        key = load_key(state, blob.key_id)
        if key is None:
            return f"lacks key {blob.key_id}, which has encrypted"
        material = key.backing_key(blob.backing_key_id)
        if material is None or not isinstance(blob, Blob):
            return f"lacks rotated material of key {key.key_id}, which has encrypted"
        secret = open_backing_key(keyring, material.token, token_meta(key, material.id))
        plaintext = BlobKey(key.key_id, material.id, secret).decrypt(blob, canonical_context(None))
        return None if plaintext == PLAINTEXT else f"has other material in key {key.key_id}"

    def _written(self, node: SimNode, touched: Touched) -> None:
        """Checks that rotated material is current only once the store has it, whatever the region has recorded."""
        if node.running is None:
            return
        view = node.running.member.stores.state.view
        for table, row in touched:
            key = load_key(view, KeyId(row.decode())) if table == Table.KEYS else None
            is_rotated = key is not None and key.backing_keys and key.current.rotation is not RotationType.INITIAL
            if key is not None and is_rotated and key.imported is None and key.current.index > self._stored_upto():
                message = f"{key.key_id} encrypts with the material of index {key.current.index}, which isn't archived"
                self._region.checks.found(CHECKER, message)
        if self._states is not None and view.applied_index not in self._states:
            self._states[view.applied_index] = hash_of_state(view)

    def _stored_upto(self) -> int:
        """Returns the highest index in the name of any segment or snapshot."""
        return max(map(_index_in, self._region.archive_objects.objects), default=0)

    async def keep_using(self) -> None:
        """Runs the client until cancelled."""
        while self._client is not None:
            await self._client.live(self._use)
            await trio.sleep(PAUSE_S[1])

    async def _use(self, caller: Caller) -> None:
        """Creates and rotates keys, and encrypts with them right away."""

        async def ask(request: Any) -> Any:
            return (await caller.client.ask(request, at=None, seconds=CALL_S))[0]

        while True:
            await trio.sleep(self._rng.uniform(*PAUSE_S))
            with suppress(KeyclusterError):
                if not self._key_ids or self._rng.random() < 0.3:
                    self._key_ids.append((await ask(wire.CreateKeyRequest())).key_metadata.key_id)
                    key_id = self._key_ids[-1]
                else:
                    key_id = self._rng.choice(self._key_ids)
                    await ask(wire.RotateKeyOnDemandRequest(key_id=key_id))
                self._blobs.append((await ask(wire.EncryptRequest(key_id=key_id, plaintext=PLAINTEXT))).ciphertext_blob)
                self._check_archived(KeyId(key_id))

    def _check_archived(self, key_id: KeyId) -> None:
        view = self._region.view()
        key = None if view is None else load_key(view, key_id)
        if key is not None and key.backing_keys[0].index > self._stored_upto():
            self._region.checks.found(CHECKER, f"the archive lacks key {key_id}, which has encrypted")


def hash_of_state(state: StateReader) -> bytes:
    """Returns a hash of all rows. Unlike the state's digest, it doesn't depend on the domain key."""
    return sha256(repr([(table.value, state.scan(table, limit=ROWS_MAX)) for table in Table]).encode()).digest()


@lru_cache(maxsize=10_000)
def _index_in(name: str) -> int:
    relative = name.split("/", 2)[2]
    segment, part = names.parse_segment(relative), names.parse_part(relative)
    return segment.last if segment else part.snapshot.index if part else 0


def _has_reached(state: StateReader | None, index: LogIndex) -> bool:
    archive = None if state is None else load_archive(state)
    if state is None or archive is None or archive.chain is None:
        return False
    return archive.chain.end > index and not unarchived_keys(state, limit=1)


def _no_progress(_count: int) -> None:
    pass
