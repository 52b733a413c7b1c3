"""Faults that wait for the moment at which they do most harm. Such moments are rare, and random faults seldom hit them.

Each fault builds on an event that happens anyway, makes its trigger more likely if it can, polls for it, and gives up
after a while.
"""

import random
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from keycluster.cluster.cluster_time import NoClusterTime
from keycluster.cluster.raft.errors import RaftError
from keycluster.cluster.types import MILLISECOND, SECOND, NodeId, Term
from keycluster.simulations.core.faults import changes, links
from keycluster.simulations.core.faults.cuts import Cut, Cuts, Later
from keycluster.simulations.core.machine import WRITE_NS, Machine
from keycluster.simulations.core.network import Then, nothing
from keycluster.simulations.core.world import World
from keycluster.simulations.faults import Fault

LOOK_NS: Final = 1 * MILLISECOND  # The interval at which a fault polls for its trigger.
CLOSE_LOOK_NS: Final = 200_000  # The polling interval for triggers shorter than a message delay.
WAIT_NS_MAX: Final = 1 * SECOND  # The time that a fault waits for its trigger.
RELAY_NS_MAX: Final = 3 * SECOND
ALONE_MAX: Final = 8  # The most writes that an isolated leader appends.
JOINT_NS_MAX: Final = 2 * SECOND  # A membership change may first wait for leases (L9).
VOTERS_BESIDE_MIN: Final = 4  # Besides the leader. A majority must remain without the leader and one more voter.
CUT_NS: Final = (100 * MILLISECOND, 2 * SECOND)
OVERTAKEN_NS_MIN: Final = 1_500 * MILLISECOND  # Longer than a lease, which writes may have to wait for.
RELAY_CUT_NS: Final = (1 * SECOND, 4 * SECOND)  # Longer than a few failed elections.
UNHEARD_NS: Final = (400 * MILLISECOND, 1_200 * MILLISECOND)  # Longer than a leader waits for its successor.
SOON_NS: Final = 30 * MILLISECOND  # Shorter than a restarted node needs to hear the leader again.
RESTART_NS: Final = (1 * MILLISECOND, 25 * MILLISECOND)
# Downtime in a restart, during which others transfer leadership.
BACK_NS: Final = (100 * MILLISECOND, 400 * MILLISECOND)
STALL_NS_MAX: Final = 300 * MILLISECOND
SLOW_WRITE_NS: Final = (10 * MILLISECOND, 40 * MILLISECOND)  # Installing a snapshot then takes seconds.

Happened = Callable[[Fault, str], None]
"""Called with a description when a fault has an additional effect."""
TookEffect = Callable[[Fault], None]
CrashFor = Callable[[NodeId, int], None]


class TriggeredFaults:
    def __init__(
        self,
        world: World,
        cuts: Cuts,
        *,
        later: Later,
        crash_for: CrashFor,
        happened: Happened,
        took_effect: TookEffect,
    ) -> None:
        self._world = world
        self._cuts = cuts
        self._later = later
        self._crash_for = crash_for
        self._happened = happened
        self._took_effect = took_effect

    def _when(
        self,
        has_come: Callable[[], bool],
        act: Callable[[], None],
        *,
        ns_max: int = WAIT_NS_MAX,
        look_ns: int = LOOK_NS,
    ) -> None:
        self._poll(has_come, act, look_ns, self._world.t + ns_max)

    def _poll(self, has_come: Callable[[], bool], act: Callable[[], None], look_ns: int, until: int) -> None:
        if has_come():
            act()
        elif self._world.t < until:
            self._later(look_ns, partial(self._poll, has_come, act, look_ns, until))

    def _leads_in(self) -> tuple[Machine, Term] | None:
        leader = self._world.leader()
        return None if leader is None or leader.leads_in is None else (leader, leader.leads_in)

    def _voters_beside(self, leader: Machine, *others: Machine) -> list[NodeId]:
        """Returns the running voters other than `leader` and `others`."""
        replica = leader.replica
        voters = () if replica is None else replica.core.membership.voters
        out = {leader.node, *(machine.node for machine in others)}
        return [node for node in voters if node not in out and self._world.machines[node].replica is not None]

    def _cut_off(self, fault: Fault, machine: Machine, ns: int, then: Then) -> None:
        cut = links.between([machine.node], [node for node in self._world.machines if node != machine.node])
        self._cuts.begin(cut, ns, then)
        self._happened(fault, links.describe(cut))

    # Faults that isolate the leader

    def at_candidate(self, fault: Fault, rng: random.Random, ns: int, *, provokes: bool) -> str | None:
        """Isolates the leader just as another voter campaigns. The window in which the leader can do harm is very
        short.

        If `provokes` is set, one voter stops hearing the leader so that it campaigns. Voters that still hear the leader
        must reject it.
        """
        leads = self._leads_in()
        if leads is None:
            return None
        leader, term = leads
        cut = links.partition(self._world, leader, fault.strength, rng)
        took_effect = partial(self._took_effect, fault)

        def cuts() -> None:
            self._cuts.begin(cut, ns, took_effect)
            self._happened(fault, links.describe(cut))

        self._when(
            lambda: any(m.disk.hard_state.term > term for m in self._world.machines.values()),
            cuts,
            look_ns=CLOSE_LOOK_NS,
        )
        voters = [node for node in self._world.machines if node != leader.node]
        if not provokes or not voters:
            return None  # Nothing has happened yet.
        deaf = {(leader.node, rng.choice(voters))}
        self._cuts.begin(deaf, WAIT_NS_MAX, took_effect)
        return f"{links.describe(deaf)}, and in wait for its candidate: {links.describe(cut)}"

    def until_successor(self, fault: Fault, rng: random.Random) -> str | None:
        """Isolates the leader while it appends entries, and reconnects it just after the next leader has started.

        By then the new leader has either compacted its log or been isolated too, so that the two conflicting logs meet
        on other members.
        """
        leads = self._leads_in()
        if leads is None:
            return None
        leader, term = leads
        cut = links.partition(self._world, leader, fault.strength, rng)
        number = self._cuts.begin(cut, RELAY_NS_MAX, partial(self._took_effect, fault))
        self._write(leader, rng.randint(0, ALONE_MAX))
        begun = partial(self._has_successor, leader, term)
        self._when(begun, partial(self._change_over, fault, leader, number, rng), ns_max=RELAY_NS_MAX)
        return f"{links.describe(cut)}, until another one leads"

    def _write(self, leader: Machine, count: int) -> None:
        """Proposes writes as clients that still reach the leader would. If they are ever committed, they are no-ops."""
        with suppress(RaftError, NoClusterTime):
            if count and leader.replica is not None:  # Another fault may have crashed it meanwhile.
                self._world.propose(leader, [b"written alone"] * count)

    def _has_successor(self, old: Machine, term: Term) -> bool:
        return self._world.leader() is not old and self._has_begun(term)

    def _has_begun(self, term: Term) -> bool:
        """Whether there is a leader of a term after `term` that has applied its first entry and has an idle disk."""
        leads = self._leads_in()
        if leads is None or leads[1] <= term:
            return False
        return leads[0].disk.state.term == leads[1] and leads[0].writing is None

    def _change_over(self, fault: Fault, old: Machine, number: Cut, rng: random.Random) -> None:
        leader = self._world.leader()
        if leader is None:
            return
        self._cuts.end(number)
        if rng.random() < 0.5:
            cut = [changes.compact(machine) for machine in self._world.machines.values() if machine is not old]
            self._happened(fault, f"logs are cut: {', '.join(text for text in cut if text is not None)}")
        else:
            self._cut_off(fault, leader, rng.randint(*RELAY_CUT_NS), partial(self._took_effect, fault))

    # Other triggered faults

    def at_succession(self, fault: Fault, act: Callable[[], None]) -> bool:
        """Calls `act` soon after another member campaigns. Returns False if there is no leader."""
        leads = self._leads_in()
        if leads is None:
            return False
        _, term = leads

        def acts() -> None:
            act()
            self._happened(fault, "somebody campaigns")

        self._when(
            lambda: any(m.disk.hard_state.term > term for m in self._world.machines.values()), acts, ns_max=RELAY_NS_MAX
        )
        return True

    def restart_before_vote(self, fault: Fault, rng: random.Random) -> str | None:
        """Restarts a voter just before it is asked for its vote by another voter that can't hear the leader."""
        leads = self._leads_in()
        voters = self._voters_beside(leads[0]) if leads is not None else []
        if leads is None or len(voters) < 2:
            return None
        deaf, victim = rng.sample(voters, 2)
        self._cuts.begin({(leads[0].node, deaf)}, WAIT_NS_MAX, nothing)

        def restarts() -> None:
            if self._world.machines[victim].member is not None:
                self._took_effect(fault)
            self._crash_for(victim, rng.randint(*RESTART_NS))
            self._happened(fault, victim)

        self._when(partial(self._campaigns_soon, self._world.machines[deaf]), restarts)
        return f"{victim}, once {deaf}, deaf to {leads[0].node}, is about to campaign"

    def _campaigns_soon(self, machine: Machine) -> bool:
        if machine.replica is None or machine.leads_in is not None:
            return False
        return 0 < machine.real(machine.replica.core._member.election_due) - self._world.t < SOON_NS

    def in_joint_phase(self, fault: Fault, rng: random.Random) -> None:
        """Crashes or isolates the leader once another member knows the joint configuration, which the next leader must
        then complete."""
        leads = self._leads_in()
        if leads is None:
            return
        leader, _ = leads
        ns, crashes = rng.randint(*CUT_NS), rng.random() < 0.5

        def has_come() -> bool:
            return leader.replica is not None and any(
                machine is not leader and machine.replica is not None and machine.replica.core.membership.is_joint
                for machine in self._world.machines.values()
            )

        def loses() -> None:
            if crashes:
                self._crash_for(leader.node, ns)
                self._happened(fault, leader.node)
            else:
                self._cut_off(fault, leader, ns, nothing)

        self._when(has_come, loses, ns_max=JOINT_NS_MAX)

    def overtake(self, fault: Fault, victim: Machine) -> int:
        """Keeps a node down while the others compact their logs, so that it needs a snapshot. Returns the downtime."""
        ns = max(fault.for_ns, OVERTAKEN_NS_MIN)
        self._crash_for(victim.node, ns)
        self._later(ns - MILLISECOND, partial(self._compact_beside, victim))
        return ns

    def _compact_beside(self, victim: Machine) -> None:
        for machine in self._world.machines.values():
            if machine is not victim and machine.replica is not None:
                changes.compact(machine)

    def restart_while_installing(self, fault: Fault, rng: random.Random) -> str | None:
        """Restarts the leader while a member installs its snapshot. It becomes leader again before the installation
        finishes, and offers a newer snapshot.

        This happens in a rolling restart if leadership returns to the node that was restarted first.
        """
        leads = self._leads_in()
        voters = self._voters_beside(leads[0]) if leads is not None else []
        if not voters:
            return None
        victim = self._world.machines[rng.choice(voters)]
        victim.write_ns = rng.randint(*SLOW_WRITE_NS)
        ns_max = self.overtake(fault, victim) + WAIT_NS_MAX

        def installs() -> bool:
            return victim.replica is not None and victim.replica.core.is_installing_snapshot

        def recovers() -> None:
            victim.write_ns = WRITE_NS

        def restarts() -> None:
            leads = self._leads_in()
            if leads is not None:
                self._took_effect(fault)
                self._crash_for(leads[0].node, rng.randint(*RESTART_NS))
                self._happened(fault, f"{leads[0].node}, while {victim.node} installs its snapshot")
                self._when(partial(self._has_begun, leads[1]), partial(self._lead_again, *leads), ns_max=RELAY_NS_MAX)

        self._later(ns_max, recovers)
        self._when(installs, restarts, ns_max=ns_max)
        return f"{victim.node}, for long, and then the leader"

    def _lead_again(self, old: Machine, term: Term) -> None:
        """Transfers leadership back to `old` if another node has taken over since `term`. `old` then offers a new
        snapshot."""
        leader = self._world.leader()
        if leader is not None and leader is not old:
            changes.hand_over_to(self._world, leader, old.node)

        def compacts() -> None:
            changes.compact(old)

        self._when(lambda: self._world.leader() is old and self._has_begun(term), compacts, ns_max=RELAY_NS_MAX)

    def two_terms_in_a_write(self, fault: Fault, rng: random.Random) -> str | None:
        """Restarts a member into a new term, and starts another term before the first is on its disk.

        The member's responses from the first term are then sent during the second. The first term's leader doesn't know
        of the second term yet, and accepts them.
        """
        leads = self._leads_in()
        voters = self._voters_beside(leads[0]) if leads is not None else []
        if leads is None or len(voters) < 2:
            return None
        old, term = leads
        victim, second = (self._world.machines[node] for node in rng.sample(voters, 2))
        if not changes.hand_over_to(self._world, old, second.node):
            return None
        self._took_effect(fault)
        away_ns = rng.randint(*BACK_NS)
        self._crash_for(victim.node, away_ns)
        self._world.set_disk_stalls(victim.node, True)

        def is_in(term: int) -> bool:
            return victim.replica is not None and victim.replica.core.term >= term

        def moves_on() -> None:
            self._cuts.begin({(old.node, second.node)}, rng.randint(*CUT_NS), nothing)
            changes.hand_over_to(self._world, second, old.node)
            self._when(partial(is_in, term + 2), writes, ns_max=STALL_NS_MAX)

        def writes() -> None:
            self._world.set_disk_stalls(victim.node, False)
            self._later(rng.randint(*RESTART_NS), victim.greeted.clear)  # Makes peers resend their hello.

        self._later(away_ns + STALL_NS_MAX, writes)
        self._when(partial(is_in, term + 1), moves_on, look_ns=CLOSE_LOOK_NS)
        return f"{victim.node}, while {old.node} hands over to {second.node}, and back"

    def cut_log_twice(self, fault: Fault, rng: random.Random) -> str | None:
        """Stalls a member's disk while two successive leaders overwrite the end of its log.

        The second leader has the first one's first entry, so it overwrites less. A single disk write must then truncate
        the log twice, and the earlier truncation is the one that counts.
        """
        leads = self._leads_in()
        voters = self._voters_beside(leads[0]) if leads is not None else []
        if leads is None or len(voters) < VOTERS_BESIDE_MIN:
            return None
        old, term = leads
        victim = self._world.machines[rng.choice(voters)]

        def write_for_victim(leader: Machine) -> Cut:
            """Partitions the network so that only the victim receives the leader's new entries."""
            rest = [node for node in self._world.machines if node not in (leader.node, victim.node)]
            number = self._cuts.begin(links.between([leader.node, victim.node], rest), RELAY_NS_MAX, nothing)
            self._write(leader, rng.randint(1, ALONE_MAX))
            return number

        apart = write_for_victim(old)

        def has_later_leader() -> bool:
            leads = self._leads_in()
            return leads is not None and leads[1] > term

        def keep_from_committing() -> None:
            """Drops all responses to the new leader, so that it can't know whether its first entry is committed."""
            leads = self._leads_in()
            if leads is None or leads[0] is victim:
                return
            leader, its_term = leads
            rest = [self._world.machines[node] for node in self._voters_beside(leader, victim)]
            deaf = self._cuts.begin({(machine.node, leader.node) for machine in rest}, RELAY_NS_MAX, nothing)

            def has_spread() -> bool:
                return sum(m.replica is not None and m.replica.core.last_term == its_term for m in rest) > 1

            def replace_again() -> None:
                self._took_effect(fault)
                self._cuts.end(apart)
                alone = write_for_victim(leader)
                self._cuts.end(deaf)
                self._when(partial(self._has_successor, *leads), partial(self._cuts.end, alone), ns_max=RELAY_NS_MAX)

            self._when(has_spread, replace_again, look_ns=CLOSE_LOOK_NS)

        self._world.set_disk_stalls(victim.node, True)
        self._later(2 * RELAY_NS_MAX, partial(self._world.set_disk_stalls, victim.node, False))
        self._when(has_later_leader, keep_from_committing, ns_max=RELAY_NS_MAX, look_ns=CLOSE_LOOK_NS)
        return f"{victim.node}, while one leader after the other writes for it alone"

    # Faults during leadership transfers

    def unheard(self, fault: Fault, leader: Machine, target: Machine, rng: random.Random) -> None:
        """Makes a transfer fail: the target stops hearing the leader at the moment when TimeoutNow is sent."""
        ns, term = rng.randint(*UNHEARD_NS), leader.leads_in

        def cuts() -> None:
            self._cuts.begin({(leader.node, target.node)}, ns, nothing)
            self._happened(fault, f"{leader.node} to {target.node}, unheard")

        self._when(lambda: term is not None and leader.gave_up_in == term, cuts, look_ns=CLOSE_LOOK_NS)

    def again(self, fault: Fault, leader: Machine, target: Machine, rng: random.Random) -> None:
        """Makes the target of a leadership transfer pass leadership on again, while one voter hears only of the second
        transfer."""
        voters = self._voters_beside(leader, target)
        if not voters:
            return
        deaf = rng.choice(voters)
        third = rng.choice([leader.node, *(node for node in voters if node != deaf)])
        self._cuts.begin({(target.node, deaf)}, WAIT_NS_MAX, nothing)

        def hands_over() -> None:
            if changes.hand_over_to(self._world, target, third):
                self._happened(fault, f"{target.node} to {third}, {deaf} is deaf to {target.node}")

        self._when(lambda: target.replica is not None and target.leads_in is not None, hands_over)
