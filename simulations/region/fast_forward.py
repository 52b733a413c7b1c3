"""Simulates months passing at the end of a run, by successive jumps of all wall clocks, and checks the region's
scheduled work.

After each jump, everything that is due must be done. Keys whose waiting period is over are deleted, and each enabled
key that is due for rotation is rotated exactly once. For one key the dates are tracked here instead of read from its
record, which exposes a rotation that the region forgets or postpones. Earlier ciphertexts must still decrypt, an
expired join token must be rejected, and expired imported material and import tokens must be erased.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

import trio

from keycluster.cluster.schema.keys.records import KeyRecord, KeyState, RotationType, load_key
from keycluster.cluster.schema.limits import DAY, ROTATION_PERIOD_DAYS_MIN
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.state_machine.keys.imports import imported_of
from keycluster.cluster.types import SECOND, KeyId
from keycluster.cluster.wire import operations as wire
from keycluster.node.kms.upkeep.consensus.proposals import FORWARD_AGAIN_S, HELD_S_MAX
from keycluster.node.kms.upkeep.maintenance import LOOK_EVERY_S
from keycluster.node.kms.upkeep.membership.join_token import JoinToken, parse_join_token
from keycluster.simulations.checkers.history import Call, History, failed, ok
from keycluster.simulations.region.region import SimRegion, az_name
from keycluster.simulations.workload.step_context import Caller, StepContext
from keycluster.simulations.workload.workload import Workload

CHECKER: Final = "time"
UNTIL_S: Final = 3_600.0
"""Deletions and rotations that fall due up to this long after a clock jump are expected too. A run's final reads finish
well within this margin."""
UNDER_WAY_SECONDS: Final = HELD_S_MAX + FORWARD_AGAIN_S
"""The longest that a paused node may still work on a request. This much time must pass before a clock jump, since a
region forgets request ids after minutes."""
TIME_MOVES_SECONDS: Final = 30.0
"""The time limit for cluster time to follow a clock jump. This is generous, since clocks are compared at every lease
renewal."""
LOOK_AGAIN_SECONDS: Final = 0.2
ASK_SECONDS: Final = 10.0

Live = Callable[[Callable[[Caller], Awaitable[object]]], Awaitable[None]]
"""Runs a function in a client that faults don't affect."""
Records = Mapping[KeyId, KeyRecord]


class FastForward:
    """Advances the clocks after a run, and checks the region's scheduled work."""

    def __init__(self, region: SimRegion, workload: Workload, history: History, live: Live) -> None:
        self._region = region
        self._workload = workload
        self._history = history
        self._live = live
        self._has_begun = False
        self._own: KeyId | None = None
        """A key that must be rotated every `ROTATION_PERIOD_DAYS_MIN` days. `_own_since` is the start of its current
        period."""
        self._own_since = 0
        self._blobs: list[bytes] = []
        """One ciphertext under the key `_own` from each rotation period."""
        self._overdue: set[KeyId] = set()
        """Keys that weren't enabled when their rotation was due. Each keeps an open rotation call in the history, since
        the region rotates the key if it is enabled later."""
        self._token: JoinToken | None = None
        self._token_expires = 0.0

    async def advance(self, *, days: int) -> None:
        """Advances all wall clocks by `days`, and waits until the region has done the work that became due.

        An operator confirms the jump, since otherwise nothing would be destroyed. The actions that the region may now
        take by itself are added to the history for the checkers. Raises `TooSlowError`.
        """
        if not self._has_begun:
            self._has_begun = True
            await trio.sleep(UNDER_WAY_SECONDS)
            await self._live(self._make_own_key)
            await self._issue_token()
        region, before = self._region, self._records()
        walls = [node.clock.wall() for node in region.nodes.values()]
        rotations = self._note_what_may_come(days, until=(max(self._time(), *walls) + days * DAY) / SECOND + UNTIL_S)
        for node in region.nodes.values():
            node.clock.jump_wall(days * DAY)
        # Use the clocks too: cluster time may be ahead of them if it followed a fast clock in a small region.
        then = min(self._time(), *walls) + (days - 1) * DAY
        with trio.fail_after(TIME_MOVES_SECONDS):
            await _until(lambda: self._time() >= then)
        await region.operate("ConfirmTime")
        with trio.fail_after(TIME_MOVES_SECONDS + 2 * LOOK_EVERY_S * (1 + len(before))):
            await _until(lambda: not self._due())
        self._look_at_rotations(before, rotations)
        self._look_at_own_key()
        await self._live(self._use_own_key)
        await self._try_token()

    # The region's state

    def _time(self) -> int:
        """Returns cluster time according to the newest state."""
        view = self._region.view()
        clock = None if view is None else load_clock(view)
        return 0 if clock is None else clock.time

    def _records(self) -> Records:
        """Returns the records of all existing keys that clients know of, from the newest state."""
        view, pool = self._region.view(), self._workload.shared.pool
        known = [*(key.key_id for key in pool.keys), *pool.imported]
        keys = [] if view is None else [load_key(view, KeyId(key_id)) for key_id in known]
        return {record.key_id: record for record in keys if record is not None}

    def _due(self) -> Sequence[KeyId]:
        """Returns the keys that are due for deletion, rotation, or erasure of imported material or import tokens."""
        now = self._time()
        return [key_id for key_id, record in self._records().items() if _is_due(record, now)]

    # The region's own actions

    def _note_what_may_come(self, days: int, *, until: float) -> Mapping[KeyId, Call]:
        """Adds calls to the history for the actions that the region may take by itself. Returns the rotation calls,
        whose outcome is determined later."""
        rotations = {}
        for key in self._workload.shared.pool.keys:
            if self._may_end(key.key_id, until):
                self._begin("CompleteKeyDeletion", key.key_id, until)
            if days >= ROTATION_PERIOD_DAYS_MIN:
                rotations[KeyId(key.key_id)] = self._begin("RotateKeyAutomatically", key.key_id, until)
        return rotations

    def _begin(self, operation: str, key_id: str, until: float) -> Call:
        arguments = {"KeyId": key_id, "Until": until}
        return self._history.begin(self._region.wire.now_ns, "region", operation, key_id, arguments)

    def _may_end(self, key_id: str, until: float) -> bool:
        """Whether the key may be deleted by `until`: either a deletion date in a response has passed, or a request that
        didn't succeed may have set one."""
        asked = [call for call in self._history.calls if call.operation == "ScheduleKeyDeletion" and call.key == key_id]
        return any(not call.is_ok or call.value["DeletionDate"] <= until for call in asked)

    def _look_at_rotations(self, before: Records, rotations: Mapping[KeyId, Call]) -> None:
        now, after = self._time(), self._records()
        for key_id, old in before.items():
            new = after.get(key_id)
            if new is None:
                continue
            count, expected = _automatic(new) - _automatic(old), int(_is_rotation_due(old, now))
            if count != expected:
                self._found(f"{key_id} was rotated {count} times while {expected} was due")
            if key_id not in rotations:
                continue
            if new.rotation_next is not None and new.rotation_next <= now and key_id not in self._overdue:
                self._overdue.add(key_id)
            else:
                self._history.end(rotations[key_id], self._region.wire.now_ns, ok() if count else failed())

    def _found(self, message: str) -> None:
        self._region.checks.found(CHECKER, message)

    # A key whose dates are known

    async def _make_own_key(self, caller: Caller) -> None:
        step = self._workload.next_step(caller)
        made = await step.ask(wire.CreateKeyRequest(description="rotated by itself"), seconds=ASK_SECONDS)
        if not isinstance(made, wire.CreateKeyResponse):
            return
        key_id = made.key_metadata.key_id
        rotating = wire.EnableKeyRotationRequest(key_id=key_id, rotation_period_in_days=ROTATION_PERIOD_DAYS_MIN)
        if await step.ask(rotating, seconds=ASK_SECONDS) is not None:
            self._own, self._own_since = KeyId(key_id), self._time()
            await self._encrypt(step, self._own)

    async def _encrypt(self, step: StepContext, key_id: KeyId) -> None:
        request = wire.EncryptRequest(key_id=key_id, plaintext=b"of period %d" % len(self._blobs))
        answer = await step.ask(request, seconds=ASK_SECONDS)
        if isinstance(answer, wire.EncryptResponse):
            self._blobs.append(answer.ciphertext_blob)

    async def _use_own_key(self, caller: Caller) -> None:
        """Decrypts the ciphertext of each earlier period, and encrypts one in the current period."""
        if self._own is None:
            return
        step = self._workload.next_step(caller)
        for period, blob in enumerate(self._blobs):
            if await step.ask(wire.DecryptRequest(ciphertext_blob=blob), seconds=ASK_SECONDS) is None:
                self._found(f"what {self._own} encrypted in period {period} doesn't open in period {len(self._blobs)}")
        await self._encrypt(step, self._own)

    def _look_at_own_key(self) -> None:
        """Checks the key's rotation against the dates tracked here, since the region's own may be wrong."""
        record = None if self._own is None else self._records().get(self._own)
        if record is None or self._time() - self._own_since < ROTATION_PERIOD_DAYS_MIN * DAY:
            return
        if record.current.created <= self._own_since:
            days = (self._time() - self._own_since) // DAY
            self._found(f"{self._own} is to be rotated every {ROTATION_PERIOD_DAYS_MIN} days, and wasn't for {days}")
        self._own_since = record.current.created

    # A join token that expires unused

    async def _issue_token(self) -> None:
        issued = await self._region.operate("IssueJoinToken", az=az_name(0), role=MemberRole.LEARNER.value)
        self._token, self._token_expires = parse_join_token(issued.token), issued.expires

    async def _try_token(self) -> None:
        token = self._token
        if token is not None and self._time() / SECOND > self._token_expires:
            self._token = None
            if await self._region.admits(token, az=az_name(0), role=MemberRole.LEARNER):
                self._found("a join token admits a node after it has expired")


async def _until(condition: Callable[[], bool]) -> None:
    """Waits until `condition` holds, by polling. Checking it after each step of a node would cost more than the nodes'
    own work."""
    while not condition():  # noqa: ASYNC110
        await trio.sleep(LOOK_AGAIN_SECONDS)


def _is_due(record: KeyRecord, now: int) -> bool:
    is_over = record.state is KeyState.PENDING_DELETION and (record.deletion_at or 0) <= now
    imported = imported_of(record)
    ends = [imported.valid_to, *(secret.valid_to for secret in imported.secrets)]
    is_rotating = _is_rotation_due(record, now) or any(one.awaits_archive for one in record.backing_keys)
    return is_over or is_rotating or any(end is not None and end <= now for end in ends)


def _is_rotation_due(record: KeyRecord, now: int) -> bool:
    return record.state is KeyState.ENABLED and record.rotation_next is not None and record.rotation_next <= now


def _automatic(record: KeyRecord) -> int:
    """Returns the number of the key's automatic rotations."""
    return sum(backing_key.rotation is RotationType.AUTOMATIC for backing_key in record.backing_keys)
