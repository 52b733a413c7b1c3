"""Makes a majority's clocks fast or slow, corrects them, and checks keys and credentials against true time.

Nodes crash meanwhile, and an operator may confirm the corrected clocks. Nothing may be destroyed early, and no
credential may be valid for too long, except by the time without a leader.
"""

import random
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

import trio

from keycluster.client.errors import KeyclusterError
from keycluster.cluster.cluster_time import OBSERVATION_NS_MAX
from keycluster.cluster.key_specs import KEY_SPECS, SYMMETRIC_DEFAULT
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.standing import still_stands
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.records import SCAN_ROWS, StateReader, Table, decode_record
from keycluster.cluster.schema.region.members import JoinTokenRecord, MemberRole
from keycluster.cluster.state_machine.keys.imports import imported_of
from keycluster.cluster.state_machine.region.members import JOIN_TOKEN_NS
from keycluster.cluster.types import SECOND, KeyId
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire import sts
from keycluster.node.kms.upkeep.maintenance import LOOK_EVERY_S
from keycluster.simulations.region.region import SimRegion, az_name
from keycluster.simulations.region.workload import SimWorkload
from keycluster.simulations.workload.key_kind_steps import import_request, parameters_request
from keycluster.simulations.workload.step_context import StepContext

CHECKER: Final = "true-time"
CHANCE: Final = 0.15
ERRORS_NS: Final = (600 * SECOND, DAY // 8, 40 * DAY)
WRONG_S: Final = 8.0, 30.0
CRASH_CHANCE: Final = 0.4
CONFIRM_CHANCE: Final = 0.7
SESSION_S: Final = 900
MATERIAL_S: Final = (30, 300, 86_400)
WINDOW_DAYS: Final = 7
SAMPLE_S: Final = 0.25
ASK_S: Final = 10.0
NOTICED_S: Final = 2 * LOOK_EVERY_S + OBSERVATION_NS_MAX / SECOND
"""The time in which a leader must act on changed clocks, even if one command is lost."""


async def demand_true_time(region: SimRegion, work: SimWorkload, rng: random.Random) -> None:
    """Runs the scenario in a region that has recovered from other faults. Findings go to the region's checks."""
    await region.operate("ConfirmTime")
    await trio.sleep(NOTICED_S)
    scenario, voters = _Scenario(region, rng), region.known_voters()
    wrong = [region.nodes[name] for name in rng.sample(voters, rng.randint(len(voters) // 2 + 1, len(voters)))]
    error_ns = rng.choice((-1, 1)) * rng.choice(ERRORS_NS)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(scenario.watch)
        await work.by_visitor(scenario.create)
        for node in wrong:
            node.clock.jump_wall(error_ns)
        await scenario.disturb(rng.uniform(*WRONG_S))
        with suppress(KeyclusterError, trio.TooSlowError):  # Certificates may be invalid by the wrong clocks.
            await work.by_visitor(scenario.create)
        for node in wrong:
            node.clock.jump_wall(-error_ns)
        await scenario.disturb(LOOK_EVERY_S)
        await trio.sleep(2 * NOTICED_S)
        scenario.check_recovered()
        if rng.random() < CONFIRM_CHANCE:
            await region.operate("ConfirmTime")
            await trio.sleep(NOTICED_S)
        nursery.cancel_scope.cancel()


@dataclass(slots=True)
class _Scenario:
    """Things that end, each with the true time at which it should."""

    region: SimRegion
    rng: random.Random
    keys: dict[KeyId, int] = field(default_factory=dict)
    materials: dict[KeyId, int] = field(default_factory=dict)
    sessions: dict[str, int] = field(default_factory=dict)
    leaderless_ns: int = 0
    reported: set[str] = field(default_factory=set)

    async def create(self, step: StepContext) -> None:
        """Creates one of each. The calls bypass the history, whose checkers know nothing of true time."""

        async def ask(request: Any) -> Any:
            return (await step.caller.client.ask(request, at=None, seconds=ASK_S))[0]

        key_id, began = (await ask(wire.CreateKeyRequest())).key_metadata.key_id, self.region.wire.now_ns
        await ask(wire.ScheduleKeyDeletionRequest(key_id=key_id, pending_window_in_days=WINDOW_DAYS))
        self.keys[key_id] = began + WINDOW_DAYS * DAY
        session = await ask(sts.GetSessionTokenRequest(duration_seconds=SESSION_S))
        self.sessions[session.credentials.access_key_id] = self.region.wire.now_ns + SESSION_S * SECOND
        began, seconds = self.region.wire.now_ns, self.rng.choice(MATERIAL_S)
        key = (await ask(wire.CreateKeyRequest(origin="EXTERNAL"))).key_metadata
        given = await ask(parameters_request(key.key_id))
        await ask(import_request(step, KEY_SPECS[SYMMETRIC_DEFAULT], key.key_id, given, key.creation_date + seconds))
        self.materials[key.key_id] = began + seconds * SECOND
        await self.region.operate("IssueJoinToken", az=az_name(0), role=MemberRole.LEARNER.value)

    async def disturb(self, seconds: float) -> None:
        """Waits for `seconds`, during which the leader may crash."""
        crash_s = self.rng.uniform(0, seconds)
        await trio.sleep(crash_s)
        if self.rng.random() < CRASH_CHANCE and (leader := self.region.leader()) is not None:
            leader.crash()
            self.region.start_after(leader, SECOND)
            self.leaderless_ns += int(LOOK_EVERY_S * SECOND)  # Its running time since the last Tick may be lost.
        await trio.sleep(seconds - crash_s)

    async def watch(self) -> None:
        while True:
            await trio.sleep(SAMPLE_S)
            states = self._serving_states()
            if not states:
                self.leaderless_ns += int(SAMPLE_S * SECOND)
            for view, time in states:
                self._check(view, time)

    def _serving_states(self) -> list[tuple[StateReader, int]]:
        members = (node.running.member.consensus for node in self.region.serving() if node.running is not None)
        return [(member.view, time) for member in members if (time := member.cluster_time()) is not None]

    def _check(self, view: StateReader, time: int) -> None:
        now, early_ns = self.region.wire.now_ns, self.leaderless_ns + SECOND
        for key_id, end in {**self.keys, **self.materials}.items():
            key = load_key(view, key_id)
            if (key is None or not key.current.token) and now < end - early_ns:
                self._found(f"key {key_id} or its material was destroyed early")
        for access_key_id, end in self.sessions.items():
            session = load_access_key(view, access_key_id)
            if (
                session is not None
                and still_stands(view, session)
                and self._outlives(session.expires - time, end - now)
            ):
                self._found(f"session {access_key_id} would outlive its duration")

    def check_recovered(self) -> None:
        """Checks that cluster time is right again, and that no token or deletion has a date from the wrong clocks."""
        states, now = self._serving_states(), self.region.wire.now_ns
        if len(states) < len(self.region.rows()):
            self._found("the clocks are right again, and not all nodes serve")
        for view, time in states:
            if self._outlives(time, max(node.clock.wall() for node in self.region.serving())):
                self._found("the clocks are right again, and cluster time is still ahead")
            for _, row in view.scan(Table.JOIN_TOKENS, limit=SCAN_ROWS):
                if self._outlives(decode_record(row, JoinTokenRecord).expires - time, JOIN_TOKEN_NS):
                    self._found("a join token would outlive its duration")
            for key in filter(None, (load_key(view, key_id) for key_id in (*self.keys, *self.materials))):
                if any(self._outlives(secret.valid_to - time, DAY) for secret in imported_of(key).secrets):
                    self._found(f"an import token of key {key.key_id} would outlive its duration")
                if key.deletion_at and self._outlives(key.deletion_at - time, self.keys[key.key_id] - now):
                    self._found(f"key {key.key_id} would outlive its waiting period")

    def _outlives(self, left_ns: int, true_ns: int) -> bool:
        return left_ns > true_ns + self.leaderless_ns + NOTICED_S * SECOND

    def _found(self, message: str) -> None:
        if message not in self.reported:
            self.reported.add(message)
            self.region.checks.found(CHECKER, message)
