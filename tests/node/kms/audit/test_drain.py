"""Whole nodes that stop or are removed: their records are delivered and signed, or `audit verify` reports the gap."""

import shutil
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from keycluster.cluster.environment import DialError
from keycluster.cluster.schema.audit.spools import load_spool, oldest_incident
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.members import MemberState, load_member
from keycluster.cluster.types import NodeId
from keycluster.node.kms.audit.call_result import CallResult
from keycluster.node.kms.audit.record import RequestOrigin
from keycluster.trail.checking.digest_files import load_public_keys
from keycluster.trail.checking.files import TrailFiles, public_keys
from keycluster.trail.checking.report import Report
from keycluster.trail.checking.trail import check_trail
from keycluster.trail.reading.sources import folders_in
from tests.support.node.kms.region_in_process import ACCESS_KEY, ACCOUNT, RegionInProcess, region_in_process
from tests.support.node.kms.serving.api.region import pass_out
from tests.support.trail.checking.small_trail import records_in
from tests.support.virtual_time import current_environment

CALLER = Caller(ACCOUNT, "", ACCESS_KEY.access_key_id, 1, "192.0.2.1")


def block_store(region, name: str) -> Path:
    """Puts a file in place of a node's audit store, which has no log files yet."""
    store = region.data(name) / "objects"
    assert not (store / "AWSLogs").exists()
    shutil.rmtree(store)
    store.write_bytes(b"a file where the directory should be")
    return store


async def start_three(region: RegionInProcess) -> None:
    await region.found("n0")
    await region.join("n1", az="a")
    await region.join("n2", az="a")
    await region.all_serve(voters=3)


def view_of(region: RegionInProcess, name: str):
    return region.node(name).member.consensus.view


async def answer(region: RegionInProcess, name: str, count: int) -> None:
    """The records stay in the spool: they aren't due for five minutes."""
    for number in range(count):
        answers = [CallResult(number, "GenerateRandom", CALLER, None, None)]
        await pass_out(region.node(name).request_server.gate, answers, RequestOrigin())


async def remove(region: RegionInProcess, name: str, *, at: str) -> None:
    await region.remove(name, at=at)
    await region.until(lambda: load_member(view_of(region, at), NodeId(name)).state is MemberState.REMOVED)


async def until_listening(address: str) -> None:
    with trio.fail_after(10):
        while True:
            with suppress(DialError):
                return await (await current_environment().network.dial_plain(address)).aclose()
            await trio.sleep(0.05)


async def signed_trail(region: RegionInProcess, folder: Path, *, at: str) -> Report:
    """Waits until all files that the region knows of are signed."""
    with trio.fail_after(30):
        while view_of(region, at).scan(Table.AUDIT_FILES, limit=1) or oldest_incident(view_of(region, at)):
            await region.node(await region.leader()).duties.signer.digests.look()
            await trio.sleep(0.1)
    folders = folders_in(folder)
    return check_trail(TrailFiles(folders), keys=load_public_keys(content for _, content in public_keys(folders)))


def delivered_by(region: RegionInProcess, name: str) -> int:
    files = region.data(name).glob("objects/AWSLogs/*/CloudTrail/**/*.json.gz")
    return sum(record["eventName"] == "GenerateRandom" for path in files for record in records_in(path))


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_planned_removals_lose_no_record(tmp_path: Path) -> None:
    """Neither that of the running leader, nor that of a node that was stopped first."""
    async with region_in_process(tmp_path) as region:
        await start_three(region)
        await region.join("n3", az="a")
        await region.all_serve(voters=4)
        leader = await region.leader()
        stopped, staying, _ = sorted(set(region.running) - {leader})
        await answer(region, leader, 25)
        await remove(region, leader, at=staying)
        await region.failure_of(leader)
        assert delivered_by(region, leader) == 25
        await answer(region, stopped, 7)
        await region.stop(stopped)
        await remove(region, stopped, at=staying)
        assert delivered_by(region, stopped) == 7
        report = await signed_trail(region, tmp_path, at=staying)
    assert (report.findings, report.unsigned) == ([], [])
    assert report.records >= 32


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_lost_node_leaves_a_signed_gap(tmp_path: Path) -> None:
    """The gap is recorded although the node drained its spool at an earlier stop."""
    async with region_in_process(tmp_path) as region:
        await start_three(region)
        await answer(region, "n2", 2)
        await region.stop("n2")
        await region.until(lambda: load_spool(view_of(region, "n0"), NodeId("n2")).is_drained)
        await region.start("n2")
        await region.until(lambda: not load_spool(view_of(region, "n0"), NodeId("n2")).is_drained)
        await answer(region, "n2", 3)
        await region.kill("n2")
        await remove(region, "n2", at="n0")
        report = await signed_trail(region, tmp_path, at="n0")
    (finding,) = report.findings
    assert finding.problem.startswith("gap: n2 was removed at ")
    assert finding.file not in report.unsigned
    assert (report.verdict, report.lost[0].delivered is None) == ("incomplete", False)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_node_that_cannot_deliver_leaves_at_the_deadline(tmp_path: Path) -> None:
    """Its records stay on its disk, and the trail has the gap."""
    async with region_in_process(tmp_path) as region:
        await start_three(region)
        leader = await region.leader()
        name = min(set(region.running) - {leader})
        block_store(region, name)
        await answer(region, name, 4)
        delivery = region.node(name).duties.delivery
        assert (await delivery.flush(), await delivery.count_records()) == (False, 4)
        await remove(region, name, at=leader)
        report = await signed_trail(region, tmp_path, at=leader)
        assert list(region.data(name).glob("audit/*.spool"))
    assert [lost.node for lost in report.lost] == [name]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_drained_node_serves_again_while_its_removal_waits(tmp_path: Path) -> None:
    """Without it the other two would have no majority. It drains a second time once it can leave."""
    async with region_in_process(tmp_path) as region:
        await start_three(region)
        leader = await region.leader()
        leaving, failing = sorted(set(region.running) - {leader})
        blocked = block_store(region, leaving)  # It mustn't drain until the other one has failed.
        await answer(region, leaving, 2)
        await region.remove(leaving, at=leader)
        serves = region.node(leaving).member.consensus.may_serve
        await region.until(lambda: region.node(leaving).duties.drain.is_requested and not serves())
        await region.kill(failing)
        await region.until(serves)
        blocked.unlink()
        # The lease counts again before the ports are open. The node reports that it is ready only after both.
        await until_listening(region.config(leaving).aws.listen)
        await answer(region, leaving, 3)
        await region.start(failing)
        await region.failure_of(leaving)
        assert delivered_by(region, leaving) == 5
        assert (await signed_trail(region, tmp_path, at=leader)).findings == []
