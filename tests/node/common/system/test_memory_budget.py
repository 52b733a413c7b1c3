"""A node's processes share its memory, and those that read the trail work within their shares."""

import errno
import os
import time
import zlib
from contextlib import ExitStack

import msgspec
import pytest

from keycluster.cluster.environment import LookupLimits
from keycluster.cluster.wire.trail import GetUsageResponse, LookupEventsRequest, VerifyTrailResponse
from keycluster.node.common.system.helper_process import open_helper
from keycluster.node.common.system.memory_budget import READER_BYTES_MIN, SEAL_BYTES, divide_memory
from keycluster.node.kms.audit import lookup_messages as messages
from keycluster.node.kms.daemon import default_cache_bytes, default_processes
from keycluster.trail.lookup.process import Worker
from keycluster.trail.reading import scratch
from tests.support.region import large_trail
from tests.support.region.large_trail import RARE_USER, REGION, write_trail

MIB = 1 << 20
ACCOUNT = "111122223333"
RECORDS = 66_000


@pytest.mark.parametrize("cores", [1, 2, 64])
def test_the_shares_of_default_settings_fit(cores):
    for memory in range(512 * MIB, 20_000 * MIB, 32 * MIB):
        processes = default_processes(cores, memory)
        cache_bytes = processes * default_cache_bytes(memory // processes)
        budget = divide_memory(memory, processes=processes, cache_bytes=cache_bytes)
        assert budget.total_bytes <= memory
    assert budget.lookup == LookupLimits()


def test_settings_that_do_not_fit_leave_readers_the_minimum():
    budget = divide_memory(1_024 * MIB, processes=2, cache_bytes=800 * MIB)
    assert (budget.lookup.process_bytes, budget.lookup.reports) == (READER_BYTES_MIN, 1)
    assert budget.total_bytes > 1_024 * MIB


def test_a_seal_helper_takes_its_share_from_the_readers():
    plain, sealed = (
        divide_memory(1_024 * MIB, processes=2, cache_bytes=0, has_seal_helper=has) for has in (False, True)
    )
    assert 2 * (plain.lookup.process_bytes - sealed.lookup.process_bytes) == SEAL_BYTES


def test_the_smallest_container_is_too_small_to_read_a_bucket():
    assert divide_memory(512 * MIB, processes=1, cache_bytes=64 * MIB, has_bucket=True).total_bytes > 512 * MIB


def test_the_temporary_file_has_a_limit(monkeypatch):
    monkeypatch.setattr(scratch, "FILE_BYTES_MAX", MIB)
    with pytest.raises(scratch.ScratchFailed, match="TMPDIR"), scratch.open_scratch() as database:
        scratch.SortedTable(database, "large", bytes).add(bytes(2 * MIB))


@pytest.mark.parametrize(
    ("number", "message", "detail"),
    [(errno.ENOMEM, "too large", "more than 24 MiB"), (errno.EIO, "can't read the audit store", "Errno 5")],
)
def test_a_listing_that_reaches_the_share_does_not_blame_the_store(tmp_path, monkeypatch, number, message, detail):
    # Under a real limit, the heap's layout decides which allocation fails first, and it is rarely this one.
    def fail(path):
        raise OSError(number, os.strerror(number), path)

    task = messages.Task(REGION, bytes(tmp_path), messages.Search(ACCOUNT, LookupEventsRequest()), 24 * MIB, 100)
    with monkeypatch.context() as patch, ExitStack() as resources:
        patch.setattr(os, "scandir", fail)
        reply = Worker(resources, task.memory_bytes).run(task)
    assert message in reply.message
    assert detail in reply.detail


@pytest.fixture(scope="module")
def trail(tmp_path_factory):
    """One file that is larger than a reader's smallest share, in which nearly every record has another key."""
    directory = tmp_path_factory.mktemp("trail")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(large_trail, "NODES", ("a",))
        write_trail(directory, ACCOUNT, records=RECORDS, seconds=300, keys=1_000_000)
    return directory


async def replies(trail, question, memory_mib):
    async with open_helper(messages.HELPER) as helper:
        await helper.send(msgspec.msgpack.encode(messages.Task(REGION, bytes(trail), question, memory_mib * MIB, 100)))
        found = [messages.Ready()]
        while isinstance(found[-1], messages.Ready | messages.Progress | messages.ReportPart):
            found.append(msgspec.msgpack.decode(await helper.receive(), type=messages.Reply))
        return found


@pytest.mark.nightly
async def test_a_report_needs_less_memory_than_one_file(trail):
    *_, part, last = await replies(
        trail, messages.CountUsage(ACCOUNT, time.time(), (), may_refresh=True), READER_BYTES_MIN // MIB
    )
    assert last == messages.Finished()
    report = msgspec.msgpack.decode(zlib.decompress(part.content), type=GetUsageResponse)
    assert sum(month.calls for month in report.months) == RECORDS


@pytest.mark.nightly
async def test_a_search_works_within_its_share_and_fails_cleanly_beyond(trail):
    search = messages.Search(ACCOUNT, LookupEventsRequest(principal=f"user/{RARE_USER}"))
    assert len((await replies(trail, search, READER_BYTES_MIN // MIB))[-1].response.events) == 1
    assert "too large" in (await replies(trail, search, 38))[-1].message  # The idle helper takes 32 MiB.


@pytest.mark.nightly
async def test_a_verification_needs_less_memory_than_one_file(trail):
    *_, part, last = await replies(trail, messages.Verify(ACCOUNT, time.time(), 2, None, None), READER_BYTES_MIN // MIB)
    assert last == messages.Finished()
    report = msgspec.msgpack.decode(zlib.decompress(part.content), type=VerifyTrailResponse)
    assert (report.files, report.findings) == (1, ())


@pytest.mark.nightly
async def test_a_verification_beyond_its_share_gives_advice(tmp_path):
    write_trail(tmp_path, ACCOUNT, records=3, seconds=300, keys=1)
    os.truncate(next(tmp_path.rglob("*.json.gz")), 100 * MIB)
    *_, last = await replies(tmp_path, messages.Verify(ACCOUNT, time.time(), 2, None, None), 64)
    assert "fewer days" in last.message
