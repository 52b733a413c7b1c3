"""The checks of digests, of the schedule and of killed request servers find planted faults, and nothing else."""

import pytest
import trio

from keycluster.cluster.schema.accounts.lifecycle import CloseAccount
from keycluster.cluster.schema.keys.lifecycle import ScheduleKeyDeletion
from keycluster.cluster.schema.keys.rotation import EnableKeyRotation
from keycluster.cluster.schema.records import Table
from keycluster.node.kms.audit.delivery import RETRY_LONGEST_S
from keycluster.node.kms.audit.digests.announcements import FileAnnouncer
from keycluster.node.kms.audit.write_auditor import STAND_IN_AFTER_S
from keycluster.node.kms.processes.shared_memory import ALIVE_AT
from keycluster.node.kms.processes.supervised import ServerState, SupervisedServer
from keycluster.node.kms.upkeep.membership.release import THIS_RELEASE
from keycluster.simulations.region.checks.digests import demand_digests
from keycluster.simulations.region.checks.schedule import check_schedule
from keycluster.simulations.region.environment.objects import Outage
from keycluster.simulations.region.region import DELIVER_SECONDS, SimRegion
from keycluster.simulations.region.template import template_of
from tests.support.context_on_memory import ACCOUNT
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import KeyMachine
from tests.support.simulations.region.quiet_region import SHAPE, in_region


def test_missing_and_stale_rows_of_the_schedule_are_found() -> None:
    machine = KeyMachine()

    def findings() -> list[str]:
        found: list[str] = []
        check_schedule(machine.state, lambda _, message: found.append(message.partition(" of key")[0]))
        return found

    key_id = machine.create_key().key_id
    machine.ok(EnableKeyRotation(key_id, 90))
    [(rotation, _)] = machine.state.scan(Table.DUE, limit=9)
    assert findings() == []
    machine.ok(ScheduleKeyDeletion(key_id, 7))
    [(deletion, _)] = machine.state.scan(Table.DUE, limit=9)
    assert findings() == []
    machine.state.put(Table.DUE, rotation, b"")
    machine.state.delete(Table.DUE, deletion)
    assert findings() == ["the schedule lacks the deletion", "the schedule has a stale rotation"]


def test_a_closure_has_its_row_in_the_schedule() -> None:
    machine, found = IdentityMachine(), list[str]()
    machine.ok(CloseAccount(ACCOUNT, 7))
    check_schedule(machine.state, lambda _, message: found.append(message))
    [(closure, _)] = machine.state.scan(Table.DUE, limit=9)
    machine.state.delete(Table.DUE, closure)
    check_schedule(machine.state, lambda _, message: found.append(message.partition(" at ")[0]))
    assert found == [f"the schedule lacks the closure of account {ACCOUNT}"]


@pytest.mark.nightly
@pytest.mark.parametrize("announces", [True, False])
def test_file_that_is_never_announced_is_found(announces: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    async def forget(self, files) -> None:
        pass

    async def body(region: SimRegion) -> list[str]:
        await region.operate("ConfirmTime")
        await trio.sleep(STAND_IN_AFTER_S + 4 * DELIVER_SECONDS)  # `operate` passes no gate, so the leader records it.
        assert any("/CloudTrail/" in name for name in region.objects.objects)
        await demand_digests(region.objects.objects, region.checks.found, intact=region.nodes)
        return [failure.checker for failure in region.checks.failures]

    template_of(SHAPE, THIS_RELEASE)  # The cached template must come from the real code.
    if not announces:
        monkeypatch.setattr(FileAnnouncer, "announce", forget)
    assert in_region(body) == ([] if announces else ["digests"])


@pytest.mark.slow
def test_file_that_is_announced_after_a_hanging_request_and_a_backoff_is_no_finding(monkeypatch) -> None:
    """The file is in the store when the outage ends, but its node learns that only from its next attempt."""

    async def none_late(*_):  # These requests would hang before the upload.
        return []

    template_of(SHAPE, THIS_RELEASE)  # The cached template must come from the real code.
    monkeypatch.setattr("keycluster.node.kms.audit.delivery.late_among", none_late)
    monkeypatch.setattr("keycluster.node.kms.audit.delivery.RegionMarker.mark", none_late)

    async def body(region: SimRegion) -> None:
        store = region.objects
        store.outage = Outage.REFUSES
        await region.operate("ConfirmTime")
        await trio.sleep(RETRY_LONGEST_S)  # For the backoff to grow.
        store.outage = Outage.HANGS
        with trio.fail_after(600):
            while not any("/CloudTrail/" in name for name in store.objects):  # noqa: ASYNC110  # No event signals it.
                await trio.sleep(1)
        store.outage = None
        await demand_digests(store.objects, region.checks.found, intact=region.nodes)
        assert region.checks.failures == []

    in_region(body)


@pytest.mark.parametrize("is_paused", [True, False])
def test_request_server_that_is_killed_without_a_fault_is_found(
    is_paused: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    look = SupervisedServer.look

    async def body(region: SimRegion) -> list[str]:
        [server] = next(iter(region.nodes.values())).running.pool.servers
        await trio.sleep(2)
        assert server.state is ServerState.READY

        def look_without_heartbeat(self, room_sums) -> None:
            if self is server and not server.restarts:
                self.words[ALIVE_AT] = 0
            look(self, room_sums)

        if is_paused:
            server.life.child.process.pause()
        else:
            monkeypatch.setattr(SupervisedServer, "look", look_without_heartbeat)
        await trio.sleep(6)
        assert server.restarts == 1
        return [failure.checker for failure in region.checks.failures]

    assert in_region(body, processes=2) == ([] if is_paused else ["server-kills"])
