"""The directories of three real nodes together form one valid trail, which AWS's own tool accepts."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trio

from keycluster.cluster.schema.audit.digests import load_audit_chain
from keycluster.cluster.schema.commands import Caller
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.audit.call_result import CallResult
from keycluster.node.kms.audit.record import RequestOrigin
from keycluster.simulations.region.environment.helpers import SimHelpers
from keycluster.trail.checking.digest_files import load_public_keys
from keycluster.trail.checking.files import TrailFiles, public_keys
from keycluster.trail.checking.trail import check_trail
from keycluster.trail.reading.sources import folders_in
from tests.support.node.kms.region_in_process import ACCESS_KEY, ACCOUNT, RegionInProcess, region_in_process
from tests.support.node.kms.serving.api.region import pass_out
from tests.support.trail.checking.aws_cli import assert_valid, serving


async def answer_and_deliver(region: RegionInProcess, count: int) -> None:
    """Has each node serve `count` requests and deliver their records."""
    caller = Caller(ACCOUNT, "", ACCESS_KEY.access_key_id, 1, "192.0.2.1")
    for name in region.running:
        node = region.node(name)
        for number in range(count):
            await pass_out(
                node.request_server.gate, [CallResult(number, "GenerateRandom", caller, None, None)], RequestOrigin()
            )
        await node.duties.delivery.deliver()
        assert await node.duties.signer.announcements.tell()


async def sign(region: RegionInProcess, *, after: int) -> int:
    """Has the leader make digests until the chain's head is newer. Returns when it ends."""
    with trio.fail_after(20):
        while True:
            node = region.node(await region.leader())
            await node.duties.signer.digests.look()
            newest = load_audit_chain(node.request_server.context.view, ACCOUNT).newest
            if newest is not None and newest.end > after:
                return newest.end
            await trio.sleep(0.1)


@pytest.mark.slow
async def test_trail_is_sound_after_the_leader_was_killed(tmp_path: Path) -> None:
    """The next one goes on with the chain, and signs by the same key."""
    async with region_in_process(tmp_path) as region:
        for name in ("n0", "n1", "n2"):
            region.environments[name] = replace(real_environment(), helpers=SimHelpers())
        await region.found("n0")
        await region.join("n1", az="b")
        await region.join("n2", az="c")
        await region.all_serve(voters=3)
        await answer_and_deliver(region, 2)
        end = await sign(region, after=0)
        first = await region.leader()
        await region.kill(first)
        await region.until(lambda: all(node.node.member.consensus.may_serve() for node in region.running.values()))
        await answer_and_deliver(region, 3)
        await sign(region, after=end)
        assert await region.leader() != first
    folders = folders_in(tmp_path)
    assert len(folders) == 3
    report = check_trail(TrailFiles(folders), keys=load_public_keys(content for _, content in public_keys(folders)))
    assert report.findings == []
    assert len(report.fingerprints) == 1
    assert report.digests >= 2
    assert report.records >= 12, "what the region does by itself is on record, too"
    assert report.unsigned == []
    with serving(tmp_path) as (environment, trails):
        today = datetime.now(UTC).date()
        start, end = today - timedelta(days=1), today + timedelta(days=1)
        assert_valid(environment, trails[0], start=f"{start}", end=f"{end}")
