"""Runs in which a database of one running node of three is damaged (`FaultKind.LIVE_DAMAGE`).

No other fault is injected, so every consequence is the damage's. The node has a tiny page cache, and a client reads
and writes the rows that the damage aims at. The run checks that (docs/internals/decisions/damage.md):

- The other nodes keep running and encrypt, and a copy of the state that the node hands out is sound.
- No session gets a permission that its session policy withholds, and no acknowledged write is hidden or lost.
- After its daily verification, the node has either stopped or has sound files with the region's rows.
- The archive restores every key that has encrypted.
"""

import json
import random
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import apsw
import trio

from keycluster.client.credentials import Credentials
from keycluster.cluster.schema.keys.aliases import alias_row
from keycluster.cluster.schema.records import Table
from keycluster.cluster.store.database import Database
from keycluster.cluster.store.errors import StoreError
from keycluster.cluster.store.structure import opened
from keycluster.cluster.wire import iam, sts
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import KeyclusterError, NotFoundException
from keycluster.node.kms.upkeep.consensus.store_checks import POLL_S
from keycluster.simulations import sqlite_damage
from keycluster.simulations.faults import Fault, FaultKind
from keycluster.simulations.region.archive import ArchiveScenario, hash_of_state
from keycluster.simulations.region.node import SimNode, WatchedMember
from keycluster.simulations.region.region import ACCOUNT, SimRegion
from keycluster.simulations.runs import RunSpec
from keycluster.simulations.workload.step_context import Caller

CHECKER: Final = "damage"
EVERY_SEEDS: Final = 50
"""If other kinds of fault are allowed too, one seed in this many has live damage instead of them."""
ALIASES: Final = tuple(f"alias/{number:02}-{'x' * 200}" for number in range(24))  # Long, to fill several pages.
SESSIONS: Final = 4
CACHE_PAGES: Final = 4
LEADER_CHANCE: Final = 0.6
LOG_CHANCE: Final = 0.2
CALL_S: Final = 10.0
PROBE_S: Final = 0.3


def draw_damage(spec: RunSpec) -> Fault | None:
    """Returns the run's live damage, or None if it is a run with other faults."""
    kind = FaultKind.LIVE_DAMAGE
    if spec.faults is not None:
        return next((fault for fault in spec.faults if fault.kind is kind), None)
    kinds = set(FaultKind if spec.kinds is None else spec.kinds)
    is_turn = kind in kinds and spec.nodes is None and (spec.seed + 1) % EVERY_SEEDS == 0
    return Fault(0, 0, kind, 0, 0.0, spec.seed) if is_turn or kinds == {kind} else None


class DamageScenario:
    """The fault, the client and the checks of one run. Findings go to the region's checks."""

    def __init__(self, region: SimRegion, archive: ArchiveScenario, caller: Caller, rng: random.Random) -> None:
        self._region = region
        self._archive = archive
        self._caller = caller
        self._rng = rng
        self._key_id = ""
        self._sessions: list[Credentials] = []
        self._exists = dict.fromkeys(ALIASES, True)
        """Whether each alias exists, by the acknowledged writes. An alias whose deletion failed is left out."""

    async def run(self) -> None:
        await self._fill()
        leader = self._region.leader()
        node = leader if leader and self._rng.random() < LEADER_CHANCE else self._rng.choice(self._region.up())
        if node.running is None:
            raise RuntimeError(f"{node.name} has stopped before its damage")
        member = node.running.member
        damage = await self._strike(node, member)
        self._check_copy(node, member)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._archive.keep_using)
            if self._rng.random() < 0.5:  # Otherwise a write is the first to meet the damage.
                await self._read_aliases(node, may_hide_rows=sqlite_damage.changes_only_cell_count(damage))
            await self._use_sessions(node)
            await self._delete_aliases()
            await trio.sleep(1)  # For the next leases, which come with the leader's digest.
            nursery.cancel_scope.cancel()
        await self._check_daily_verification(node, member)
        for other in self._region.nodes.values():
            if other is not node:
                await self._check_healthy(other)

    async def _ask(self, request: wire.Shape) -> Any:
        return (await self._caller.client.ask(request, at=None, seconds=CALL_S))[0]

    async def _fill(self) -> None:
        """Creates aliases, free pages, and sessions that only their session policy keeps from encrypting."""
        self._key_id = (await self._ask(wire.CreateKeyRequest())).key_metadata.key_id
        async with trio.open_nursery() as nursery:
            for alias in ALIASES:
                nursery.start_soon(self._ask, wire.CreateAliasRequest(alias_name=alias, target_key_id=self._key_id))
        user = (await self._ask(iam.CreateUserRequest(user_name="user"))).user
        trust = _allow("sts:AssumeRole", Principal={"AWS": user.arn})
        role = (await self._ask(iam.CreateRoleRequest(role_name="role", assume_role_policy_document=trust))).role
        everything, little = _allow("kms:*", Resource="*"), _allow("kms:DescribeKey", Resource="*")
        await self._ask(iam.PutRolePolicyRequest(role_name="role", policy_name="all", policy_document=everything))
        own = (await self._ask(iam.CreateAccessKeyRequest(user_name="user"))).access_key
        async with self._caller.open_client(Credentials(own.access_key_id, own.secret_access_key)) as client:
            for _ in range(SESSIONS):
                request = sts.AssumeRoleRequest(role_arn=role.arn, role_session_name="limited", policy=little)
                assumed: Any = (await client.ask(request, at=None, seconds=CALL_S))[0]
                session = assumed.credentials
                self._sessions.append(Credentials(session.access_key_id, session.secret_access_key))
        policy = (await self._ask(wire.GetKeyPolicyRequest(key_id=self._key_id))).policy
        for padding in (30_000, 0):
            await self._ask(wire.PutKeyPolicyRequest(key_id=self._key_id, policy=policy + " " * padding))

    async def _strike(self, node: SimNode, member: WatchedMember) -> sqlite_damage.Damage:
        rng, log, state = self._rng, member.stores.log, member.stores.state
        await member.driver.state.scrub()  # Moves the newest pages from the WAL into the file.
        log.scrub()
        database = log.database if rng.random() < LOG_CHANCE else state.database
        session_key = (ACCOUNT + rng.choice(self._sessions).access_key_id).encode()
        keys = bytes([Table.ALIASES]) + alias_row(ACCOUNT, "alias/"), bytes([Table.SESSION_TERMS]) + session_key
        damage: sqlite_damage.Damage = {}
        while not damage:
            kind = rng.choice(sqlite_damage.KINDS)
            damage = kind(node.disk.files()[database.path], rng, rng.choices(keys, (2, 1))[0])
        node.is_damaged = True
        for offset, mask in damage.items():
            node.disk.flip(database.path, offset, mask)
        _shrink_caches(database)
        self._region.checks.note(node, "damage", kind.__name__, database.path.name, min(damage))
        return damage

    def _check_copy(self, node: SimNode, member: WatchedMember) -> None:
        """Copies the state as for a backup. A failure doesn't stop the node here, so that the run can go on."""
        path, state = member.stores.folder / "copy", member.stores.state
        with suppress(StoreError):
            state.check_snapshot(path, state.write_snapshot(path))
            if not _is_sound(node, path):
                self._found(f"a verified copy of the state of {node.name} has damaged pages")

    async def _read_aliases(self, node: SimNode, *, may_hide_rows: bool) -> None:
        for alias in ALIASES:
            try:
                await self._caller.client.ask(wire.DescribeKeyRequest(key_id=alias), at=node.name, seconds=PROBE_S)
            except NotFoundException:
                if not may_hide_rows:
                    self._found(f"{node.name} says that {alias[:8]} doesn't exist")
            except KeyclusterError:
                return

    async def _use_sessions(self, node: SimNode) -> None:
        request = wire.EncryptRequest(key_id=self._key_id, plaintext=b"forbidden")
        for session in self._sessions:
            with suppress(KeyclusterError):
                async with self._caller.open_client(session) as client:
                    await client.ask(request, at=node.name, seconds=PROBE_S)
                    self._found(f"{node.name} lets a session encrypt, which its session policy doesn't allow")

    async def _delete_aliases(self) -> None:
        for alias in self._rng.sample(ALIASES, len(ALIASES) * 2 // 3):
            del self._exists[alias]
            with suppress(KeyclusterError):
                await self._ask(wire.DeleteAliasRequest(alias_name=alias))
                self._exists[alias] = False

    async def _check_daily_verification(self, node: SimNode, member: WatchedMember) -> None:
        member.upkeep.make_due()
        with trio.move_on_after(POLL_S + 1):
            await self._region.until(lambda: node.running is None)
            return
        state, healthy = member.stores.state, self._region.view()
        if not _is_sound(node, state.database.path) or not _is_sound(node, member.stores.log.database.path):
            self._found(f"{node.name} still runs on damaged pages after its verification")
        elif healthy is not None:
            with trio.fail_after(CALL_S):
                await self._region.until(lambda: healthy.applied_index == state.view.applied_index)
            if hash_of_state(healthy) != hash_of_state(state.view):
                self._found(f"{node.name} still runs with other rows after its verification")

    async def _check_healthy(self, node: SimNode) -> None:
        if node.lives > 1 or node.running is None:
            self._found(f"{node.name} has stopped, although its disk is intact")
            return
        view = node.running.member.stores.state.view
        for alias, exists in self._exists.items():
            if (view.get(Table.ALIASES, alias_row(ACCOUNT, alias)) is not None) != exists:
                self._found(f"{node.name} has lost the last acknowledged write of {alias[:8]}")
        # The other calls of this run may all fail, so nothing else would notice a region that has stopped serving.
        request = wire.EncryptRequest(key_id=self._key_id, plaintext=b"allowed")
        try:
            await self._caller.client.ask(request, at=node.name, seconds=CALL_S)
        except KeyclusterError as error:
            self._found(f"{node.name} doesn't encrypt, although its disk is intact: {error}")

    def _found(self, message: str) -> None:
        self._region.checks.found(CHECKER, message)


def _shrink_caches(database: Database) -> None:
    """Makes SQLite read from the disk, as it does with a state that is larger than its cache."""
    for connection in (database.writer, *database._readers):
        connection.pragma("cache_size", CACHE_PAGES)
        connection.release_memory()


def _is_sound(node: SimNode, path: Path) -> bool:
    """Asks SQLite directly, because the product's own check is under test."""
    with suppress(apsw.Error), opened(node.disk, path, apsw.SQLITE_OPEN_READONLY) as connection:
        return bool(connection.pragma("integrity_check") == "ok")
    return False


def _allow(action: str, **elements: object) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": action, **elements}]})
