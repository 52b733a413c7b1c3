"""The path of a command to its outcome, with a scripted replica."""

from collections.abc import Sequence

import pytest
import trio
import trio.testing
from hypothesis import example, given
from hypothesis import strategies as st

from keycluster.cluster.cluster_time import NoClusterTime
from keycluster.cluster.consensus.peer_messages import Forward, ForwardReply
from keycluster.cluster.consensus.replica import Replica
from keycluster.cluster.environment import Clock
from keycluster.cluster.raft.core import RaftCore
from keycluster.cluster.raft.errors import HandingOver, NotLeader, ProposalsFull
from keycluster.cluster.raft.messages import Entry, EntryKind, Membership
from keycluster.cluster.schema.commands import Caller, CommandBody, Outcome, encode_command
from keycluster.cluster.schema.keys.lifecycle import ScheduleKeyDeletion, UpdateKeyDescription
from keycluster.cluster.schema.keys.records import KeyRecord, KeyState
from keycluster.cluster.schema.records import Table, encode_record
from keycluster.cluster.schema.region.access_keys import DeactivateAccessKey
from keycluster.cluster.types import SECOND, AccountId, ClusterTime, Instant, KeyId, LogIndex, NodeId, Term, WallTime
from keycluster.cluster.wire.errors import (
    ConflictException,
    LimitExceededException,
    ThrottlingException,
    ValidationException,
)
from keycluster.node.common.system.environment import RealClock, RealEntropy
from keycluster.node.common.system.suspension import SUSPENDED_NS_MAX, WatchedClock
from keycluster.node.kms.upkeep.consensus import proposals as module
from keycluster.node.kms.upkeep.consensus.command_cost import UNIT_BYTES
from keycluster.node.kms.upkeep.consensus.commit_delay import DELAY_S_MAX
from keycluster.node.kms.upkeep.consensus.interface import NoLeader
from keycluster.node.kms.upkeep.consensus.proposals import FORWARD_AGAIN_S, HELD_S_MAX, Proposals
from tests.support.context_on_memory import MemoryState
from tests.support.node.kms.serving.api.region import ClockByHand

ME, N2, N3 = NodeId("n1"), NodeId("n2"), NodeId("n3")
DONE = Outcome(ok=b"done")


class ScriptedCore(RaftCore):
    """Knows who leads, and in which term."""

    leader: NodeId | None = None
    term = Term(1)
    membership = Membership(voters=(ME, N2), outgoing=(ME, N2, N3))

    def __init__(self) -> None:
        pass


class ScriptedReplica(Replica):
    """Leads, settles and refuses as the test says."""

    core = ScriptedCore()
    settled_index = LogIndex(0)
    serve_until: Instant | None = None
    has_old_state = False

    def __init__(self) -> None:
        self.core = ScriptedCore()
        self.last_index = LogIndex(10)
        self.proposed: list[list[bytes]] = []
        self.refusal: Exception | None = None

    def may_serve(self, now: Instant) -> bool:
        return True

    def cluster_time(self, now: Instant) -> None:
        return None

    def median_clock(self, now: Instant) -> None:
        return None

    def majority_bound(self, now: Instant) -> None:
        return None

    def holders(self, now: Instant) -> list[NodeId]:
        return []

    def propose(self, commands: Sequence[bytes], now: Instant, wall: WallTime) -> LogIndex:
        if self.refusal is not None:
            raise self.refusal
        if self.core.leader != ME:
            raise NotLeader(self.core.leader)
        self.proposed.append(list(commands))
        first = LogIndex(self.last_index + 1)
        self.last_index = LogIndex(self.last_index + len(commands))
        return first

    def transfer_leadership(self, target: NodeId, now: Instant) -> None:
        raise self.refusal

    def acknowledges(self, index: LogIndex, now: Instant) -> bool:
        return self.core.leader == ME and self.settled_index >= index


class Bench:
    """Proposals on a scripted replica, with each command's result."""

    def __init__(self, *, clock: Clock | None = None, **limits: int) -> None:
        self.replica = ScriptedReplica()
        self.state = MemoryState()
        self.may_grow = True
        self.sent: list[tuple[NodeId, Forward | ForwardReply]] = []
        self.reachable = True
        self.pumps = 0
        self.results: dict[bytes, Outcome | Exception] = {}
        self.proposals = Proposals(
            node=ME,
            replica=self.replica,
            view=self.state,
            clock=clock or RealClock(),
            entropy=RealEntropy(),
            send=self._send,
            pump=self._pump,
            may_grow=lambda: self.may_grow,
            **limits,
        )

    def _send(self, peer: NodeId, message: Forward | ForwardReply) -> bool:
        if self.reachable:
            self.sent.append((peer, message))
        return self.reachable

    def _pump(self) -> None:
        self.pumps += 1

    def lead(self, leader: NodeId | None, term: int) -> None:
        self.replica.core.leader, self.replica.core.term = leader, Term(term)
        self.proposals.stepped()

    def apply(self, index: int, *, term: int, outcome: Outcome = DONE) -> None:
        entry = Entry(Term(term), LogIndex(index), EntryKind.COMMAND, b"")
        self.proposals.state_moved([entry], [outcome], [])

    def settle(self, index: int) -> None:
        self.replica.settled_index = LogIndex(index)
        self.proposals.stepped()

    @property
    def forwards(self) -> list[tuple[NodeId, Forward]]:
        return [(peer, message) for peer, message in self.sent if isinstance(message, Forward)]

    @property
    def replies(self) -> list[tuple[NodeId, ForwardReply]]:
        return [(peer, message) for peer, message in self.sent if isinstance(message, ForwardReply)]

    async def propose(self, command: bytes) -> None:
        try:
            self.results[command] = await self.proposals.propose(command)
        except Exception as error:  # noqa: BLE001  # Looked at by the test.
            self.results[command] = error


@pytest.fixture
async def bench(nursery: trio.Nursery) -> Bench:
    made = Bench()
    await nursery.start(made.proposals.run)
    return made


async def test_a_leaders_own_command_waits_until_it_may_be_acknowledged(bench: Bench, nursery: trio.Nursery) -> None:
    """L5: applied here isn't enough; everybody who may serve has to have it."""
    bench.lead(ME, 1)
    nursery.start_soon(bench.propose, b"a")
    await trio.testing.wait_all_tasks_blocked()
    assert (bench.replica.proposed, bench.pumps) == ([[b"a"]], 1)
    bench.apply(11, term=1)
    bench.proposals.stepped()
    await trio.testing.wait_all_tasks_blocked()
    assert bench.results == {}
    bench.settle(11)
    await trio.testing.wait_all_tasks_blocked()
    assert bench.results == {b"a": DONE}
    assert bench.proposals.statistics().in_log == 0


async def test_commands_of_one_turn_share_an_append(bench: Bench, nursery: trio.Nursery) -> None:
    """They are acknowledged in log order, each with its own outcome."""
    bench.lead(ME, 1)
    for command in (b"a", b"b", b"c"):
        nursery.start_soon(bench.propose, command)
    await trio.testing.wait_all_tasks_blocked()
    [batch] = bench.replica.proposed
    for offset, command in enumerate(batch):
        bench.apply(11 + offset, term=1, outcome=Outcome(ok=command))
    bench.settle(12)
    await trio.testing.wait_all_tasks_blocked()
    assert bench.results == {command: Outcome(ok=command) for command in batch[:2]}
    bench.settle(13)
    await trio.testing.wait_all_tasks_blocked()
    assert len(bench.results) == 3


async def test_a_command_is_held_while_nobody_leads(bench: Bench, nursery: trio.Nursery) -> None:
    """It is sent to the next leader."""
    nursery.start_soon(bench.propose, b"a")
    await trio.testing.wait_all_tasks_blocked()
    assert bench.sent == []
    bench.lead(N2, 2)
    await trio.testing.wait_all_tasks_blocked()
    [(peer, forward)] = bench.forwards
    assert (peer, forward.command) == (N2, b"a")


async def test_a_command_is_not_held_for_ever(
    bench: Bench, nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    """A node that has long known no leader may be partitioned, so its callers must have time to try another node. Terms
    without a leader don't restart the timer."""
    nursery.start_soon(bench.propose, b"a")
    began = trio.current_time()
    await trio.sleep(HELD_S_MAX - 0.5)
    bench.lead(None, 2)
    await trio.sleep(0.4)
    assert bench.results == {}
    await trio.sleep(0.2)
    assert isinstance(bench.results[b"a"], NoLeader)
    assert trio.current_time() - began < HELD_S_MAX + 0.2
    assert bench.proposals.statistics().under_way == 0


async def test_a_command_whose_leader_was_lost_is_held_as_long(
    bench: Bench, nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    """It may be in the old leader's log, so the caller isn't told that nothing changed."""
    bench.lead(N2, 2)
    nursery.start_soon(bench.propose, b"a")
    await trio.testing.wait_all_tasks_blocked()
    bench.lead(None, 3)
    await trio.sleep(2 * HELD_S_MAX)
    refusal = bench.results[b"a"]
    assert isinstance(refusal, NoLeader)
    assert refusal.retryable
    assert refusal.may_be_made


async def test_a_forwarded_command_gets_its_leaders_reply(bench: Bench, nursery: trio.Nursery) -> None:
    """Only the leader's first reply counts."""
    bench.lead(N2, 2)
    nursery.start_soon(bench.propose, b"a")
    await trio.testing.wait_all_tasks_blocked()
    [(_, forward)] = bench.forwards
    bench.proposals.take_reply(N3, ForwardReply(forward.number, Outcome(ok=b"of another")))
    bench.proposals.take_reply(N2, ForwardReply(forward.number + 1, Outcome(ok=b"of another command")))
    bench.proposals.take_reply(N2, ForwardReply(forward.number, DONE))
    bench.proposals.take_reply(N2, ForwardReply(forward.number, Outcome(ok=b"again")))
    await trio.testing.wait_all_tasks_blocked()
    assert bench.results == {b"a": DONE}
    assert bench.proposals.statistics().forwarded == 0


async def test_a_restarted_node_takes_no_reply_of_its_former_process(nursery: trio.Nursery) -> None:
    """Two processes of one node don't number their forwards alike: a late reply would be another command's outcome."""
    numbers = []
    for _ in range(2):
        bench = Bench()
        bench.lead(N2, 2)
        nursery.start_soon(bench.propose, b"a")
        await trio.testing.wait_all_tasks_blocked()
        numbers.append(bench.forwards[0][1].number)
    assert abs(numbers[0] - numbers[1]) > 1_000_000
    assert max(numbers) < 2**63
    nursery.cancel_scope.cancel()


async def test_a_new_leader_gets_the_command_again(bench: Bench, nursery: trio.Nursery) -> None:
    """Nobody knows whether the former one had it committed; it is the same command with the same request id."""
    bench.lead(N2, 2)
    nursery.start_soon(bench.propose, b"a")
    await trio.testing.wait_all_tasks_blocked()
    bench.lead(None, 3)
    await trio.testing.wait_all_tasks_blocked()
    bench.lead(N3, 3)
    await trio.testing.wait_all_tasks_blocked()
    assert [(peer, forward.command) for peer, forward in bench.forwards] == [(N2, b"a"), (N3, b"a")]


async def test_a_lost_stream_sends_the_command_again(bench: Bench, nursery: trio.Nursery) -> None:
    """It is resent immediately. The timeout covers only replies that are lost in other ways."""
    bench.lead(N2, 2)
    nursery.start_soon(bench.propose, b"a")
    await trio.testing.wait_all_tasks_blocked()
    began = trio.current_time()
    bench.proposals.peer_lost(N3)
    bench.proposals.peer_lost(N2)
    with trio.fail_after(FORWARD_AGAIN_S / 2):
        while len(bench.forwards) < 2:
            await trio.testing.wait_all_tasks_blocked(0.01)
    assert trio.current_time() - began < FORWARD_AGAIN_S / 2


async def test_an_unreachable_leader_is_tried_again(bench: Bench, nursery: trio.Nursery) -> None:
    """A message that isn't even on its way isn't waited for."""
    bench.lead(N2, 2)
    bench.reachable = False
    nursery.start_soon(bench.propose, b"a")
    await trio.testing.wait_all_tasks_blocked()
    bench.reachable = True
    with trio.fail_after(FORWARD_AGAIN_S / 2):
        while not bench.forwards:
            await trio.testing.wait_all_tasks_blocked(0.01)


async def test_an_unreachable_leader_is_not_tried_for_ever(
    bench: Bench, nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    """A firewall may let through one way only: this node knows who leads, and another one is to be asked."""
    bench.lead(N2, 2)
    bench.reachable = False
    nursery.start_soon(bench.propose, b"a")
    await trio.sleep(HELD_S_MAX - 0.1)
    assert bench.results == {}
    await trio.sleep(0.5)
    assert isinstance(bench.results[b"a"], NoLeader)


async def test_a_lost_lead_sends_own_commands_to_the_next_leader(bench: Bench, nursery: trio.Nursery) -> None:
    """This includes commands already in the log. Nodes that forwarded commands are told to retry."""
    bench.lead(ME, 1)
    nursery.start_soon(bench.propose, b"mine")
    bench.proposals.take_forward(N2, Forward(7, b"theirs"))
    await trio.testing.wait_all_tasks_blocked()
    assert bench.proposals.statistics().in_log == 2
    bench.lead(N3, 2)
    await trio.testing.wait_all_tasks_blocked()
    assert bench.replies == [(N2, ForwardReply(7, None))]
    assert [(peer, forward.command) for peer, forward in bench.forwards] == [(N3, b"mine")]
    assert bench.proposals.statistics().in_log == 0


async def test_another_terms_entry_at_its_index_is_no_outcome(bench: Bench, nursery: trio.Nursery) -> None:
    """The entry at that index is another command."""
    bench.lead(ME, 1)
    nursery.start_soon(bench.propose, b"a")
    await trio.testing.wait_all_tasks_blocked()
    bench.apply(11, term=2, outcome=Outcome(ok=b"of another"))
    bench.settle(11)
    await trio.testing.wait_all_tasks_blocked()
    assert b"a" not in bench.results or bench.results[b"a"] != Outcome(ok=b"of another")


async def test_leading_again_in_a_later_term_sets_back_too(bench: Bench, nursery: trio.Nursery) -> None:
    """The log may have changed between the two: old indexes mean nothing."""
    bench.lead(ME, 1)
    nursery.start_soon(bench.propose, b"a")
    await trio.testing.wait_all_tasks_blocked()
    bench.lead(ME, 3)
    await trio.testing.wait_all_tasks_blocked()
    assert bench.replica.proposed == [[b"a"], [b"a"]]


async def test_a_second_transfer_is_told_of_the_first(bench: Bench) -> None:
    bench.lead(ME, 1)
    bench.replica.refusal = HandingOver("to n2")
    with pytest.raises(ConflictException, match="leadership is already being transferred to n2"):
        bench.proposals.transfer_leadership(N2)


async def test_a_departing_voter_cannot_become_the_leader(bench: Bench) -> None:
    bench.lead(ME, 1)
    with pytest.raises(ValidationException, match="n3 is not a voter"):
        bench.proposals.transfer_leadership(N3)


@pytest.mark.parametrize("refusal", [HandingOver("to n2"), NotLeader(None), NoClusterTime("no clocks")])
async def test_a_leader_that_takes_nothing_is_asked_again(
    bench: Bench, nursery: trio.Nursery, refusal: Exception
) -> None:
    """Only the caller's deadline ends the retries."""
    bench.lead(ME, 1)
    bench.replica.refusal = refusal
    nursery.start_soon(bench.propose, b"a")
    await trio.testing.wait_all_tasks_blocked()
    bench.proposals.take_forward(N2, Forward(7, b"theirs"))
    await trio.testing.wait_all_tasks_blocked()
    assert bench.replies == [(N2, ForwardReply(7, None))]
    assert bench.results == {}
    bench.replica.refusal = None
    with trio.fail_after(1):
        while not bench.replica.proposed:
            await trio.testing.wait_all_tasks_blocked(0.01)
    assert bench.replica.proposed == [[b"a"]]


async def test_a_full_log_throttles(bench: Bench, nursery: trio.Nursery) -> None:
    """Local and forwarding callers both get the error, since the command is in no log."""
    bench.lead(ME, 1)
    bench.replica.refusal = ProposalsFull("32 MiB")
    nursery.start_soon(bench.propose, b"a")
    bench.proposals.take_forward(N2, Forward(7, b"theirs"))
    await trio.testing.wait_all_tasks_blocked()
    assert isinstance(bench.results[b"a"], ThrottlingException)
    assert bench.replies == [(N2, ForwardReply(7, None, throttled=True))]


async def test_a_throttled_reply_throttles_the_caller(bench: Bench, nursery: trio.Nursery) -> None:
    """The leader is busy, wherever the caller stands."""
    bench.lead(N2, 2)
    nursery.start_soon(bench.propose, b"a")
    await trio.testing.wait_all_tasks_blocked()
    bench.proposals.take_reply(N2, ForwardReply(bench.forwards[0][1].number, None, throttled=True))
    await trio.testing.wait_all_tasks_blocked()
    assert isinstance(bench.results[b"a"], ThrottlingException)


async def test_a_full_leader_hides_no_change_that_may_be_made(bench: Bench, nursery: trio.Nursery) -> None:
    """Once the command may be in a leader's log, it is retried, because "throttled" implies that nothing changed."""
    bench.lead(N2, 2)
    nursery.start_soon(bench.propose, b"a")
    await trio.testing.wait_all_tasks_blocked()
    bench.lead(N3, 3)
    await trio.testing.wait_all_tasks_blocked()
    bench.proposals.take_reply(N3, ForwardReply(bench.forwards[-1][1].number, None, throttled=True))
    with trio.fail_after(FORWARD_AGAIN_S / 2):
        while len(bench.forwards) < 3:
            assert bench.results == {}
            await trio.testing.wait_all_tasks_blocked(0.01)
    bench.proposals.take_reply(N3, ForwardReply(bench.forwards[-1][1].number, DONE))
    await trio.testing.wait_all_tasks_blocked()
    assert bench.results == {b"a": DONE}


def command_of(account: str, number: int, *, size: int = 0) -> bytes:
    """A command of that account's, unlike any with another number."""
    caller = Caller(AccountId(account), "arn:aws:iam::1:root", f"AKIA{account}", 1, "192.0.2.1")
    body = UpdateKeyDescription(str(number), "d" * size)
    return encode_command(body, caller, request_id=number.to_bytes(16, "big"), params_hash=bytes(32))


async def propose_all(bench: Bench, nursery: trio.Nursery, commands: Sequence[bytes]) -> list[int]:
    """Proposes the commands in sequence, and returns which of them were throttled."""
    for command in commands:
        nursery.start_soon(bench.propose, command)
        await trio.testing.wait_all_tasks_blocked()
    return [
        place for place, command in enumerate(commands) if isinstance(bench.results.get(command), ThrottlingException)
    ]


@pytest.mark.parametrize("leader", [None, ME, N2])
async def test_callers_beyond_their_share_are_throttled(nursery: trio.Nursery, leader: NodeId | None) -> None:
    """Held, proposed or forwarded: an account has a quarter, and leaves the rest to others."""
    bench = Bench(waiting_max=12)
    await nursery.start(bench.proposals.run)
    bench.lead(leader, 1)
    commands = [command_of("1", number) for number in range(5)] + [command_of("2", 5), command_of("3", 6)]
    assert await propose_all(bench, nursery, commands) == [3, 4]


async def test_callers_are_throttled_beyond_the_limit_of_all(nursery: trio.Nursery) -> None:
    """The limit holds for any number of accounts."""
    bench = Bench(waiting_max=4)
    commands = [command_of(str(number), number) for number in range(6)]
    assert await propose_all(bench, nursery, commands) == [4, 5]


async def test_callers_are_throttled_by_bytes_too(nursery: trio.Nursery) -> None:
    """A few large commands are as bad as many small ones."""
    bench = Bench(waiting_bytes_max=8_000)
    commands = [command_of("1", 0, size=1_500), command_of("1", 1, size=1_500), command_of("2", 2, size=1_500)]
    assert await propose_all(bench, nursery, commands) == [1]
    assert bench.proposals.statistics().under_way == 2


async def commit_delay_passes() -> None:
    await trio.sleep(2 * DELAY_S_MAX)


@pytest.mark.usefixtures("autojump_clock")
async def test_a_leaders_log_takes_no_more_of_an_account_than_its_share(nursery: trio.Nursery) -> None:
    """The share covers all forwarding nodes together. Completed commands free capacity."""
    bench = Bench(waiting_max=8)
    await nursery.start(bench.proposals.run)
    bench.lead(ME, 1)
    for number, account in enumerate(["1"] * 9 + ["2"]):
        bench.proposals.take_forward(N2 if number % 2 else N3, Forward(number, command_of(account, number)))
        await commit_delay_passes()
    assert bench.replies == [(N3, ForwardReply(8, None, throttled=True))]
    for index in range(11, 20):
        bench.apply(index, term=1)
    bench.settle(19)
    bench.proposals.take_forward(N2, Forward(10, command_of("1", 10)))
    bench.proposals.take_forward(N2, Forward(11, command_of("1", 11)))
    await commit_delay_passes()
    assert bench.replica.proposed[-1] == [command_of("1", 10), command_of("1", 11)]


@pytest.mark.usefixtures("autojump_clock")
async def test_identity_tokens_use_neither_the_share_nor_the_queue_of_the_roles_account(nursery: trio.Nursery) -> None:
    bench = Bench(waiting_max=64)
    await nursery.start(bench.proposals.run)
    bench.lead(ME, 1)
    token = Caller(AccountId("1"), "issuer:audience:subject", "", 0, "192.0.2.1", identity="issuer\naudience\nsubject")
    for number in range(65):  # One more than a share, and more than a queue lets into the log.
        command = encode_command(UpdateKeyDescription("k", ""), token, request_id=number.to_bytes(16, "big"))
        bench.proposals.take_forward(N2, Forward(number, command))
    await trio.testing.wait_all_tasks_blocked()
    bench.proposals.take_forward(N2, Forward(65, command_of("1", 65)))
    await commit_delay_passes()
    assert bench.replies == [(N2, ForwardReply(64, None, throttled=True))]
    assert bench.replica.proposed[-1] == [command_of("1", 65)]


async def test_a_cancelled_caller_leaves_nothing_behind(bench: Bench, nursery: trio.Nursery) -> None:
    """This holds at every stage. A command that is already in the log continues without its caller."""
    for leader in (None, N2, ME):
        bench.lead(leader, 1)
        with trio.move_on_after(0.001):
            await bench.proposals.propose(b"a")
        left = bench.proposals.statistics()
        assert (left.under_way, left.under_way_bytes, left.forwarded) == (0, 0, 0)
    bench.apply(11, term=1)
    bench.settle(11)
    assert bench.proposals.statistics().in_log == 0


async def test_an_installed_snapshot_sets_back(bench: Bench, nursery: trio.Nursery) -> None:
    """The snapshot may have replaced entries of this node's log."""
    bench.lead(ME, 1)
    bench.proposals.take_forward(N2, Forward(7, b"theirs"))
    await trio.testing.wait_all_tasks_blocked()
    bench.proposals.state_replaced()
    assert bench.replies == [(N2, ForwardReply(7, None))]


async def test_reads_wait_until_what_they_saw_is_settled(bench: Bench, nursery: trio.Nursery) -> None:
    """L10. Reads of the same index share one waiter, even if some of them give up."""
    bench.settle(10)
    done: list[int] = []

    async def read(index: int) -> None:
        await bench.proposals.settled(LogIndex(index))
        done.append(index)

    for index in (9, 10, 11, 11, 12):
        nursery.start_soon(read, index)
    for _ in range(100):
        with trio.move_on_after(0.0001):
            await read(12)
    assert (sorted(done), bench.proposals.statistics().reads) == ([9, 10], 2)
    bench.lead(N2, 5)
    bench.settle(11)
    await trio.testing.wait_all_tasks_blocked()
    assert sorted(done) == [9, 10, 11, 11]
    bench.settle(12)
    await trio.testing.wait_all_tasks_blocked()
    assert bench.proposals.statistics().reads == 0


async def test_a_retiring_node_waits_for_its_callers(bench: Bench, nursery: trio.Nursery) -> None:
    """It rejects requests that need a lease, and exits once the writes in flight have completed."""
    bench.lead(ME, 1)
    nursery.start_soon(bench.propose, b"a")
    await trio.testing.wait_all_tasks_blocked()
    retired = trio.Event()

    async def retire() -> None:
        await bench.proposals.retire()
        retired.set()

    assert bench.proposals.may_serve()
    nursery.start_soon(retire)
    await trio.testing.wait_all_tasks_blocked()
    assert not bench.proposals.may_serve()
    assert not retired.is_set()
    bench.apply(11, term=1)
    bench.settle(11)
    await trio.testing.wait_all_tasks_blocked()
    assert retired.is_set()


STEPS = st.lists(
    st.sampled_from(["propose", "forward", "lead", "follow", "nobody", "apply", "settle", "replace", "cancel", "lose"]),
    max_size=30,
)


@pytest.mark.slow
@given(steps=STEPS)
@example(steps=["propose"] * 12)
def test_every_command_ends_in_its_own_outcome(steps: list[str]) -> None:
    """Once a leader is stable, each caller has its own command's outcome, or a "no leader" error."""
    trio.run(_random_walk, steps, clock=trio.testing.MockClock(autojump_threshold=0))


async def _random_walk(steps: list[str]) -> None:
    bench = Bench()
    log: list[bytes] = []
    term = applied = 0
    scopes: list[trio.CancelScope] = []

    async def propose(command: bytes, scope: trio.CancelScope) -> None:
        with scope:
            await bench.propose(command)

    def apply_all() -> None:
        nonlocal applied
        taken = [command for batch in bench.replica.proposed for command in batch]
        for command in taken[applied:]:
            applied += 1
            bench.apply(10 + applied, term=term, outcome=Outcome(ok=command))

    async with trio.open_nursery() as nursery:
        await nursery.start(bench.proposals.run)
        for number, step in enumerate([*steps, "lead", "settle", "settle"]):
            match step:
                case "propose":
                    command = b"%d" % number
                    log.append(command)
                    scopes.append(trio.CancelScope())
                    nursery.start_soon(propose, command, scopes[-1])
                case "forward":
                    bench.proposals.take_forward(N2, Forward(number, b"f%d" % number))
                case "lead" | "follow" | "nobody":
                    apply_all()  # Entries proposed in this term are applied in it, or were never committed.
                    term += 1
                    bench.lead({"lead": ME, "follow": N2, "nobody": None}[step], term)
                case "apply":
                    apply_all()
                case "settle":
                    apply_all()
                    bench.settle(10 + applied)
                case "replace":
                    bench.proposals.state_replaced()
                case "cancel" if scopes:
                    scopes[number % len(scopes)].cancel()
                case "lose":
                    bench.proposals.peer_lost(N2)
            await trio.testing.wait_all_tasks_blocked()
            with trio.move_on_after(module.TRY_AGAIN_LONGEST_S):
                await trio.sleep_forever()
        apply_all()
        bench.settle(10 + applied)
        await trio.testing.wait_all_tasks_blocked()
        live = [command for command, scope in zip(log, scopes, strict=True) if not scope.cancel_called]
        ends = [(bench.results[command], Outcome(ok=command)) for command in live]
        assert all(end == own or isinstance(end, NoLeader) for end, own in ends)
        left = bench.proposals.statistics()
        assert (left.under_way, left.forwarded, left.in_log) == (0, 0, 0)
        nursery.cancel_scope.cancel()


async def test_retiring_node_notices_its_suspension() -> None:
    """It still accepts writes, so its servers must learn that their earlier reads are stale."""
    by_hand = ClockByHand()
    clock = WatchedClock(by_hand)
    bench = Bench(clock=clock)
    await bench.proposals.retire()
    by_hand.move(SUSPENDED_NS_MAX + 1)
    assert not bench.proposals.may_serve()
    assert clock.suspensions == 1


async def test_each_lapse_of_the_lease_counts() -> None:
    """However short it was: the next lease may come in the very step in which the end of the last one is seen."""
    clock = ClockByHand()
    bench = Bench(clock=clock)
    for moved, until, lapses in ((0, 100, 0), (99, 200, 0), (100, 300, 0), (101, 400, 1), (50, 500, 1)):
        clock.move(moved)
        bench.replica.serve_until = Instant(SECOND + until)
        bench.proposals.stepped()
        assert bench.proposals.status().lapses == lapses


def of_account(account: str, body: CommandBody) -> bytes:
    """An encoded command of some access key of this account."""
    return encode_command(body, Caller(AccountId(account), "arn", "AKIA" + account, 1, "127.0.0.1"))


async def test_nothing_that_grows_is_taken_while_disks_are_nearly_full(bench: Bench, nursery: trio.Nursery) -> None:
    """This applies to local and forwarded commands. Writes that free space still succeed."""
    bench.lead(ME, 1)
    bench.may_grow = False
    grows = of_account("1", UpdateKeyDescription("key", "longer"))
    frees = of_account("1", ScheduleKeyDeletion("key", 7))
    nursery.start_soon(bench.propose, grows)
    bench.proposals.take_forward(N2, Forward(1, grows))
    nursery.start_soon(bench.propose, frees)
    await trio.testing.wait_all_tasks_blocked()
    assert bench.replica.proposed == [[frees]]
    assert isinstance(bench.results[grows], LimitExceededException)
    assert bench.replies == [(N2, ForwardReply(1, None, no_room=True))]


async def test_a_command_that_may_be_made_is_not_refused_for_lack_of_room(bench: Bench, nursery: trio.Nursery) -> None:
    """The refusal would say that nothing was changed, which nobody knows."""
    grows = of_account("1", UpdateKeyDescription("key", "longer"))
    bench.lead(N2, 1)
    nursery.start_soon(bench.propose, grows)
    await trio.testing.wait_all_tasks_blocked()
    bench.may_grow = False
    bench.lead(ME, 2)
    await trio.testing.wait_all_tasks_blocked(0.05)
    assert bench.results == {}
    bench.may_grow = True
    with trio.fail_after(2):
        while not bench.replica.proposed:
            await trio.testing.wait_all_tasks_blocked(0.01)


async def test_commands_count_by_what_they_rewrite(nursery: trio.Nursery) -> None:
    """Large commands delay others, so an account may have few of them in the log, and they use up its share sooner.
    Operators' commands don't wait for the rest of their account."""
    bench = Bench(waiting_max=400)  # So an account has a share of 400 units.
    await nursery.start(bench.proposals.run)
    bench.lead(ME, 1)
    large = KeyRecord(
        KeyId("large"), AccountId("1"), ClusterTime(1), KeyState.ENABLED, (), description="x" * 39 * UNIT_BYTES
    )
    bench.state.put(Table.KEYS, b"large", encode_record(large))  # Each change counts for 40.
    for number in range(9):
        nursery.start_soon(bench.propose, of_account("1", UpdateKeyDescription("large", str(number))))
    await trio.testing.wait_all_tasks_blocked()
    assert sum(map(len, bench.replica.proposed)) == 1
    nursery.start_soon(bench.propose, of_account("1", DeactivateAccessKey("AKIA1")))
    nursery.start_soon(bench.propose, of_account("2", UpdateKeyDescription("small", "")))
    await trio.testing.wait_all_tasks_blocked()
    assert sum(map(len, bench.replica.proposed)) == 3
    assert bench.results == {}
    nursery.start_soon(bench.propose, of_account("1", UpdateKeyDescription("large", "one too many")))
    await trio.testing.wait_all_tasks_blocked()
    assert [type(result) for result in bench.results.values()] == [ThrottlingException]
