"""Nodes report how far they have delivered, and searches claim no more than that."""

from types import SimpleNamespace

import trio
from msgspec.structs import replace

from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.schema.audit.spools import ReportDelivery, ReportSpool
from keycluster.cluster.schema.records import ONLY_ROW, Table, store
from keycluster.cluster.schema.region.clock import CorrectionRecord, Tick
from keycluster.cluster.schema.region.members import BeginRemoveMember
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.trail import LookupEventsRequest
from keycluster.node.kms.audit.completeness import completeness
from keycluster.node.kms.audit.delivery_reports import DeliveryReporter
from keycluster.node.kms.audit.gaps import omissions_for
from tests.support.cluster.member_commands import A, B, admit
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import new_member


class TwoNodes(IdentityMachine):
    def __init__(self):
        super().__init__()
        admit(self, new_member(B, "az-2"))
        self.membership(Membership(voters=(A,), learners=(B,)))

    def later(self, seconds, *reporting):
        """Returns the new time in seconds."""
        self.pass_time(seconds)
        self.ok(Tick(), caller=self.region_speaks)
        now = self.clock.time
        for node in reporting:
            self.ok(ReportDelivery(node, now, self.clock.era, 10), caller=self.region_speaks)
        return now // SECOND

    def search(self, **period):
        found = completeness(self.state, self.region, self.clock.time)
        return found.slowest, " ".join(omissions_for(LookupEventsRequest(**period), found.gaps))


def test_a_silent_node_limits_the_search_and_then_is_overdue():
    region = TwoNodes()
    last = region.later(10, A, B)
    region.later(60, A)
    assert region.search() == ((last, B), "")
    region.later(60, A)
    assert f"Calls at node {B} since" in region.search()[1]
    assert region.search(end_time=last - 1)[1] == ""


def test_records_that_were_damaged_in_a_spool_leave_a_gap():
    region = TwoNodes()
    before, found = region.later(10, A, B), region.later(10)
    region.ok(ReportDelivery(B, region.clock.time, region.clock.era, 10, True), caller=region.region_speaks)
    region.later(10, A, B)
    assert "were damaged" in region.search()[1]
    assert region.search(end_time=before - 1)[1] == region.search(start_time=found + 2)[1] == ""


def test_a_node_that_stopped_cleanly_limits_nothing():
    region = TwoNodes()
    region.ok(ReportSpool(B, True), caller=region.region_speaks)
    now = region.later(1_000, A)
    assert region.search() == ((now, A), "")


def test_a_lost_node_leaves_a_gap_from_its_last_report_to_its_removal():
    region = TwoNodes()
    last, removed = region.later(10, A, B), region.later(500)
    region.ok(BeginRemoveMember(B))
    region.membership(Membership(voters=(A,)))
    now = region.later(500, A)
    assert "was removed" in region.search(start_time=last + 5, end_time=last + 6)[1]
    assert region.search(end_time=last - 1) == region.search(start_time=removed + 10) == ((now, A), "")


def test_a_report_from_fast_clocks_counts_only_until_the_corrected_time():
    region = TwoNodes()
    corrected, _ = region.later(10), region.later(50, A, B)
    store(region.state, Table.CLOCK, ONLY_ROW, replace(region.clock, era=corrected))
    store(region.state, Table.TIME_CORRECTION, ONLY_ROW, CorrectionRecord(1, corrected * SECOND, 0, ()))
    assert region.search()[0] == (corrected, A)


def test_a_restore_is_reported_to_searches_that_reach_back_to_it():
    region = TwoNodes()
    now = region.later(100, A, B)
    store(region.state, Table.REGION, ONLY_ROW, replace(region.region, backup_time=1))
    assert ("restored" in region.search()[1], region.search(start_time=now)[1]) == (True, "")


def test_a_report_waits_for_every_segment_and_every_unrecorded_write():
    region, queued = TwoNodes(), {}
    consensus = SimpleNamespace(view=region.state, cluster_time=lambda: queued["now"] * SECOND, has_lease=lambda: True)

    async def journal():
        return queued["journal"]

    async def segments():
        return queued["segments"]

    reporter = DeliveryReporter(
        node=A, consensus=consensus, journal=journal, segments=segments, losses=lambda: 0, every_s=10
    )
    for now, in_journal, in_spool, expected in (
        (102, "", "a", None),  # Left by an earlier run.
        (112, "", "", 110),
        (122, "", "bc", 110),
        (132, "", "cd", 110),  # Another process still has c open.
        (142, "w", "d", 120),
        (152, "w", "", 130),
        (162, "", "e", 130),  # The leader has recorded w in e.
        (172, "", "", 170),
    ):
        queued.update(now=now, journal=in_journal, segments=in_spool)
        report = trio.run(reporter.poll)
        assert (report and report.until // SECOND) == expected
