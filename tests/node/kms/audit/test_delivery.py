"""Delivery: whatever happens on the way, each record comes to its account's files, in a chain without a gap."""

import gzip
import json
import sys
import threading
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest
import trio
from structlog.testing import capture_logs

from keycluster.cluster.environment import HelperFailed, ObjectStoreFailed
from keycluster.node.common.object_stores.directory_store import DirectoryStore
from keycluster.node.common.system.helpers import SMALL_QUESTION_BYTES, RealHelpers
from keycluster.node.kms.audit import packing
from keycluster.node.kms.audit.batches import new_batches
from keycluster.node.kms.audit.cloudtrail import FIRST_LINK, link
from keycluster.node.kms.audit.delivery import (
    ANNOUNCE_S_MAX,
    BEHIND_BYTES,
    BEHIND_LOOK_S,
    EVERY_S,
    IDLE_PACKING_S_MAX,
    LOOK_S,
    NAMES_MAX,
    PACKING_S_MAX,
    RETRY_LONGEST_S,
    STORE_S_MAX,
    Announce,
    Delivery,
    DeliveryStatus,
)
from keycluster.node.kms.audit.frames import encode_frame, segment_name
from keycluster.node.kms.audit.packing import PackedFile, PackRequest
from keycluster.node.kms.audit.record import AuditRecord, RequestOrigin
from keycluster.node.kms.audit.region_marks import RegionMarker
from keycluster.node.kms.audit.spool import SEGMENT_BYTES_MAX, RecordNotDurable, Spool
from keycluster.node.kms.audit.summaries import uploads
from keycluster.node.kms.audit.summaries.layout import file_summary_name, is_small
from keycluster.simulations.disk import CrashDisk, DiskGone, MountedDisk
from keycluster.simulations.region.environment.helpers import SimHelpers
from keycluster.simulations.region.environment.objects import Outage, SimObjectStore, StoredObject

SPOOL, OBJECTS = Path("/data/audit"), Path("/data/objects")
ACCOUNTS = ("111122223333", "444455556666", "")
SECOND = 1_000_000_000
MADE_AT = 1_790_000_000 * SECOND


@pytest.fixture(autouse=True)
def _without_region_marks(monkeypatch):
    """These tests count the store's objects. `test_region_marks.py` covers the marks."""
    monkeypatch.setattr(RegionMarker, "mark", AsyncMock())


def record(number: int, account: str) -> AuditRecord:
    return AuditRecord(
        account,
        number,
        MADE_AT + number,
        "Encrypt",
        "",
        "AKIA",
        RequestOrigin("192.0.2.1"),
        ("alias/a", None, {"É\x00": "ü"}),
    )


class Life:
    """One run of a node's audit subsystem, on a disk that may crash."""

    def __init__(
        self,
        disk: CrashDisk,
        incarnation: str,
        *,
        helpers: Any = None,
        store: Any = None,
        announce: Announce | None = None,
        segment_bytes_max: int = SEGMENT_BYTES_MAX,
        others: Callable[[], dict[str, int]] = dict,
        **options: Any,
    ) -> None:
        mounted = disk.mount()
        self.told: list[str] = []
        self.spool = Spool(SPOOL, incarnation=incarnation, disk=mounted, segment_bytes_max=segment_bytes_max)
        self.delivery = Delivery(
            self.spool,
            region="us-east-1",
            node="n1",
            folder=SPOOL,
            store=store or DirectoryStore(OBJECTS, mounted),
            disk=mounted,
            helpers=helpers or SimHelpers(),
            announce=announce or self.tell,
            others=others,
            **options,
        )

    async def tell(self, files: Sequence[PackedFile]) -> None:
        self.told += [file.name for file in files]

    async def write(self, first: int, last: int) -> None:
        for number in range(first, last):
            for account in ACCOUNTS:
                self.spool.put(account, msgspec.msgpack.encode(record(number, account)))
            await self.spool.kept()


def delivered(place: CrashDisk | SimObjectStore) -> dict[tuple[str, str], list[dict[str, Any]]]:
    """All records by incarnation and account, in order, after a check of their chains."""
    if isinstance(place, CrashDisk):
        files = {str(path): file for path, file in place.files().items() if path.is_relative_to(OBJECTS)}
    else:
        files = {name: stored.content for name, stored in place.objects.items()}
    found: dict[tuple[str, str], list[dict[str, Any]]] = {}
    for name, content in sorted(files.items()):
        if name.endswith(".json.gz"):
            for one in json.loads(gzip.decompress(content))["Records"]:
                chain = one["additionalEventData"]["keycluster"]["incarnation"], one["recipientAccountId"]
                found.setdefault(chain, []).append(one)
    for records in found.values():
        records.sort(key=lambda one: one["additionalEventData"]["keycluster"]["number"])
        previous = FIRST_LINK
        for number, one in enumerate(records, 1):
            chain = one["additionalEventData"]["keycluster"]
            assert (chain["number"], chain["previous"]) == (number, previous)
            previous = link(json.dumps(one, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode())
    return found


async def test_a_segment_may_begin_without_records(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """While its disk is unwell the spool tries it with frames that have none."""
    disk = CrashDisk(1)
    earlier = disk.mount()
    earlier.make_folder(SPOOL)
    earlier.append(SPOOL / segment_name("a", 1), 0, encode_frame([]))
    life = Life(disk, "b")
    await nursery.start(life.spool.run)
    assert await life.delivery.deliver()
    assert [name for name in disk.list(SPOOL) if name.endswith(".spool")] == []


async def test_files_are_cloudtrail_s(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """Files are split by account, day and minute. Delivered records leave the spool."""
    disk = CrashDisk(1)
    life = Life(disk, "a")
    await nursery.start(life.spool.run)
    await life.write(1, 4)
    await life.delivery.deliver()
    names = [str(path) for path in sorted(disk.files()) if path.is_relative_to(OBJECTS)]
    assert len(names) == len(ACCOUNTS)
    start = "/data/objects/AWSLogs/111122223333/CloudTrail/us-east-1/2026/09/21/111122223333_CloudTrail_us-east-1_2026"
    assert names[1].startswith(start)
    assert {place: len(records) for place, records in delivered(disk).items()} == {
        ("a", account): 3 for account in ACCOUNTS
    }
    assert [name for name in disk.list(SPOOL) if name.endswith(".spool")] == []
    await life.write(4, 6)
    await life.delivery.deliver()
    assert len(delivered(disk)["a", ACCOUNTS[0]]) == 5


@pytest.mark.slow
async def test_nothing_is_lost_or_told_apart_by_a_crash_at_any_step(autojump_clock: Any) -> None:
    """After a crash between storing a file and deleting its segment, the next run delivers the same file again."""
    operations = crashes = 0
    while True:
        operations += 1
        disk = CrashDisk(operations)
        life, kept = Life(disk, "a"), 0

        async def live(life: Life = life, disk: CrashDisk = disk, operations: int = operations) -> None:
            nonlocal kept
            async with trio.open_nursery() as nursery:
                await nursery.start(life.spool.run)
                disk.crash_after(operations)
                for number in range(1, 5):
                    await life.write(number, number + 1)
                    kept = number
                    await life.delivery.deliver()
                nursery.cancel_scope.cancel()

        try:
            await live()
        except* DiskGone, RecordNotDurable:
            crashes += 1
        was_gone = disk.is_gone
        disk.crash()
        later = Life(disk, "b")
        async with trio.open_nursery() as nursery:
            await nursery.start(later.spool.run)
            await later.delivery.deliver()
            nursery.cancel_scope.cancel()
        assert disk.list(SPOOL) == []
        found = delivered(disk)
        for account in ACCOUNTS:
            assert len(found.get(("a", account), ())) in (kept, kept + 1), operations
        if not was_gone:
            break
    assert crashes > 20


async def test_every_stored_file_is_announced_after_a_killed_writer_and_a_power_cut(autojump_clock: Any) -> None:
    """The writer was killed before it synced the last frame, which the power cut may therefore lose."""

    async def power_cut(_files: Sequence[PackedFile]) -> None:
        raise DiskGone

    synced, unsynced = (encode_frame([msgspec.msgpack.encode(record(1, account))]) for account in ACCOUNTS[:2])
    for seed in range(12):
        disk, store, segment = CrashDisk(seed), SimObjectStore(seed), SPOOL / segment_name("a", 1)
        disk.make_folder(SPOOL)
        disk.append(segment, 0, synced)
        disk.append(segment, len(synced), unsynced, synced=False)
        assert not await Life(disk, "b", store=store, announce=power_cut).delivery.deliver()
        disk.crash()
        later = Life(disk, "c", store=store)
        assert await later.delivery.deliver()
        assert set(later.told) == set(store.objects) != set(), seed


@pytest.mark.parametrize("can_sync", [True, False])
async def test_records_leave_a_failing_disk_from_the_kernels_cache(can_sync: bool, autojump_clock: Any) -> None:
    disk, store, segment = CrashDisk(1), SimObjectStore(1), SPOOL / segment_name("a", 1)
    disk.make_folder(SPOOL)
    disk.append(segment, 0, encode_frame([msgspec.msgpack.encode(record(1, ACCOUNTS[0]))]))
    disk.open_file(segment).durable[-1] ^= 0xFF
    disk.fails = not can_sync
    await Life(disk, "b", store=store).delivery.deliver()
    assert delivered(store).keys() == {("a", ACCOUNTS[0])}


@pytest.mark.slow
async def test_other_process_gives_the_same(autojump_clock: Any) -> None:
    """Production runs the same packing code in a separate process."""

    class Failing(SimHelpers):
        async def run(self, module: str, question: bytes) -> bytes:
            raise HelperFailed("it was killed")

    disk = CrashDisk(1)
    life = Life(disk, "a", helpers=Failing())
    async with trio.open_nursery() as nursery:
        await nursery.start(life.spool.run)
        await life.write(1, 3)
        await life.delivery.deliver()
        assert delivered(disk) == {}
        assert "can't be delivered: it was killed" in (life.delivery.status().trouble or "")
        nursery.cancel_scope.cancel()
    segment = next(path for path in disk.files() if path.name.endswith(".spool"))
    torn = disk.files()[segment] + bytes(SMALL_QUESTION_BYTES)  # Less would be packed by a thread.
    question = packing.PackRequest("us-east-1", "n1", "a", 1, torn, {})
    asked = packing.encode_question(question)
    assert await RealHelpers().run(packing.__name__, asked) == packing.answer(asked)
    assert await RealHelpers().run_when_idle(packing.__name__, asked) == packing.answer(asked)
    with pytest.raises(HelperFailed, match="status 1"):
        await RealHelpers().run(packing.__name__, bytes(SMALL_QUESTION_BYTES + 1))


@pytest.mark.parametrize("size", [0, 1, 70_000])
def test_question_for_the_packer_is_plain_msgpack(size: int) -> None:
    question = packing.PackRequest(
        "us-east-1", "n1", "a", 300, size * b"x", {ACCOUNTS[0]: packing.ChainHead(7, 64 * "f")}
    )
    batch = msgspec.structs.replace(question, companions=(packing.Companion("b", size * b"y", question.heads),) * 20)
    for one in (question, batch):
        assert msgspec.msgpack.decode(packing.encode_question(one), type=packing.PackRequest) == one


@pytest.mark.slow
def test_other_threads_run_while_a_segment_is_copied() -> None:
    """With this switch interval a thread gets the interpreter only if the other one lets go of it."""
    question = packing.PackRequest("us-east-1", "n1", "a", 1, bytes(4 * SEGMENT_BYTES_MAX), {})
    begun, asked, interval = threading.Event(), [], sys.getswitchinterval()

    def encode_some() -> None:
        begun.set()
        asked.extend(len(packing.encode_question(question)) for _ in range(5))

    sys.setswitchinterval(60)
    try:
        with ThreadPoolExecutor(1) as thread:
            thread.submit(encode_some)
            begun.wait()
            assert len(asked) < 5
    finally:
        sys.setswitchinterval(interval)


@pytest.mark.parametrize(("behind_after", "takes"), [(None, IDLE_PACKING_S_MAX), (3, 3), (0, 0)])
async def test_packing_waits_for_idle_time_but_not_for_ever(
    nursery: trio.Nursery, autojump_clock: Any, behind_after: int | None, takes: float
) -> None:
    class Busy(SimHelpers):
        async def run_when_idle(self, module: str, question: bytes) -> bytes:
            await trio.sleep_forever()

    async def fall_behind() -> None:
        await trio.sleep(behind_after)
        life.spool.room.take("a later segment", ACCOUNTS[0], BEHIND_BYTES)

    disk = CrashDisk(1)
    life = Life(disk, "a", helpers=Busy())
    await nursery.start(life.spool.run)
    await life.write(1, 3)
    if behind_after is not None:
        nursery.start_soon(fall_behind)
    began = trio.current_time()
    assert await life.delivery.deliver()
    assert takes <= trio.current_time() - began < takes + 2 * BEHIND_LOOK_S
    assert len(delivered(disk)["a", ACCOUNTS[0]]) == 2


async def test_other_processes_spools_go_side_by_side_and_only_when_cut(
    nursery: trio.Nursery, autojump_clock: Any
) -> None:
    class Slow(SimHelpers):
        async def run(self, module: str, question: bytes) -> bytes:
            await trio.sleep(10)
            return await super().run(module, question)

    disk = CrashDisk(1)
    other = Life(disk, "b")
    first = Life(disk, "a", helpers=Slow(), others=lambda: {"b": other.spool.opened})
    for life in (first, other):
        await nursery.start(life.spool.run)
        await life.write(1, 3)
    other.spool.cut()
    await other.write(3, 4)
    began = trio.current_time()
    assert await first.delivery.deliver()
    assert trio.current_time() - began < 20
    assert [len(delivered(disk)[incarnation, ACCOUNTS[0]]) for incarnation in "ab"] == [2, 2]
    assert spooled(disk) == [segment_name("b", 2)]


async def processes(nursery: trio.Nursery, disk: CrashDisk, **options: Any) -> list[Life]:
    """Starts the spools of a node with three processes. The first delivers."""
    others = [Life(disk, name) for name in "bc"]

    async def cut_others() -> None:
        for other in others:
            await other.spool.close_segment()

    def opened() -> dict[str, int]:
        return {other.spool.incarnation: other.spool.opened for other in others}

    lives = [Life(disk, "a", others=opened, cut_others=cut_others, **options), *others]
    for life in lives:
        await nursery.start(life.spool.run)
    return lives


async def test_a_delivery_stores_one_file_for_each_account(nursery, autojump_clock):
    disk, store, summaries = CrashDisk(1), SimObjectStore(1), []
    lives = await processes(nursery, disk, store=store, on_stored=lambda _, new: summaries.extend(new))
    await nursery.start(lives[0].delivery.run)
    for number in (1, 2):
        for life in lives:
            await trio.sleep(EVERY_S / 5)
            await life.write(number, number + 1)
        await trio.sleep(EVERY_S / 2)
        assert len(store.objects) == number * len(ACCOUNTS)
    assert not summaries
    assert [len(records) for records in delivered(store).values()] == [2] * 3 * len(ACCOUNTS)
    assert not [name for name in disk.list(SPOOL) if not name.endswith(".heads")]


async def test_only_a_large_file_has_a_summary_and_its_name_says_so(nursery, autojump_clock):
    summaries = []
    life = Life(CrashDisk(1), "a", on_stored=lambda _, new: summaries.extend(one.name for one in new))
    await nursery.start(life.spool.run)
    await life.write(1, 2)
    for number in range(2, 300):
        life.spool.put(ACCOUNTS[0], msgspec.msgpack.encode(record(number, ACCOUNTS[0])))
    await life.spool.kept()
    assert await life.delivery.deliver()
    [large] = [name for name in life.told if not is_small(name)]
    assert (ACCOUNTS[0] in large, summaries) == (True, [file_summary_name(large)])


def test_a_batch_has_a_limit_and_a_full_segment_is_packed_by_itself():
    most = SEGMENT_BYTES_MAX * 5 // 8
    sizes = {("a", 1): most, ("b", 1): SEGMENT_BYTES_MAX, ("c", 1): most, ("d", 1): most, ("e", 1): most}
    assert sorted("".join(name for name, _ in batch) for batch in new_batches(sizes)) == ["acd", "b", "e"]


@pytest.mark.slow
async def test_a_batch_is_stored_once_and_announced_after_a_crash_at_any_step(autojump_clock):
    """At the crash, one process has no closed segment, and the others have a further one."""
    for operations in count(1):
        disk, store = CrashDisk(operations), SimObjectStore(operations)
        async with trio.open_nursery() as nursery:
            lives = await processes(nursery, disk, store=store)
            for life in lives:
                await life.write(1, 2)
            for life in lives[:2]:
                life.spool.cut()
                await life.write(2, 3)
            disk.crash_after(operations)
            await lives[0].delivery.deliver()
            nursery.cancel_scope.cancel()
        was_gone = disk.is_gone
        disk.crash()
        later = Life(disk, "d", store=store)
        assert await later.delivery.deliver()
        lengths = {place: len(records) for place, records in delivered(store).items()}
        assert lengths == {(name, account): 2 - (name == "c") for name in "abc" for account in ACCOUNTS}, operations
        assert {*lives[0].told, *later.told} == set(store.objects), operations
        assert disk.list(SPOOL) == []
        if not was_gone:
            break
    assert operations > 10


async def test_a_delivered_segment_that_could_not_be_deleted_costs_its_next_batch_nothing(
    nursery, autojump_clock, monkeypatch
):
    disk, store, remove = CrashDisk(1), SimObjectStore(1), MountedDisk.remove

    def failing(mounted, path):
        if path.name == segment_name("c", 1):
            raise OSError(5, "Input/output error")
        remove(mounted, path)

    lives = await processes(nursery, disk, store=store)
    for number, removal in ((1, failing), (2, remove)):
        monkeypatch.setattr(MountedDisk, "remove", removal)
        for life in lives:
            await life.write(number, number + 1)
            life.spool.cut()
        assert await lives[0].delivery.deliver() == (removal is remove)
    assert [len(records) for records in delivered(store).values()] == [2] * 3 * len(ACCOUNTS)


async def test_a_process_that_starts_while_the_spool_is_listed_keeps_its_open_segment(
    nursery, autojump_clock, monkeypatch
):
    disk, others, listed = CrashDisk(1), {}, MountedDisk.list

    def slow_listing(mounted, folder):
        if not others:
            others["b"] = 1
            disk.append(SPOOL / segment_name("b", 1), 0, encode_frame([]))
        return listed(mounted, folder)

    life = Life(disk, "a", others=others.copy)
    await nursery.start(life.spool.run)
    monkeypatch.setattr(MountedDisk, "list", slow_listing)
    assert await life.delivery.deliver()
    assert spooled(disk) == [segment_name("b", 1)]


async def test_a_segment_that_cannot_be_packed_leaves_its_batch(nursery, autojump_clock):
    class Choosy(SimHelpers):
        async def run(self, module: str, question: bytes) -> bytes:
            asked = msgspec.msgpack.decode(question, type=PackRequest)
            if "b" in (one.incarnation for one in (asked, *(asked.companions or ()))):
                raise HelperFailed("it was killed")
            return await super().run(module, question)

    store = SimObjectStore(1)
    lives = await processes(nursery, CrashDisk(1), store=store, helpers=Choosy())
    for life in lives:
        await life.write(1, 2)
        life.spool.cut()
    assert [await lives[0].delivery.deliver() for _ in range(2)] == [False, False]
    assert {name for name, _ in delivered(store)} == {"a", "c"}


def spooled(disk: CrashDisk) -> list[str]:
    return [name for name in disk.list(SPOOL) if name.endswith(".spool")]


@pytest.mark.slow
@pytest.mark.parametrize("outage", Outage)
async def test_outage_delays_delivery_and_nothing_else(
    nursery: trio.Nursery, autojump_clock: Any, outage: Outage
) -> None:
    """During a ten-minute outage, records are spooled as usual, and all arrive afterwards. Two lines are logged."""
    disk, store = CrashDisk(1), SimObjectStore(1)
    life = Life(disk, "a", store=store, segment_bytes_max=2000)
    await nursery.start(life.spool.run)
    await nursery.start(life.delivery.run)
    store.outage = outage
    with capture_logs() as logs:
        for number in range(1, 301):
            began = trio.current_time()
            await life.write(number, number + 1)
            assert trio.current_time() == began
            await trio.sleep(2)
        await trio.sleep(LOOK_S)
        status = life.delivery.status()
        assert status.trouble == f"s3://trail can't store audit records: it {outage}"
        assert status.oldest == MADE_AT + 1
        written = sum(len(disk.read(SPOOL / name).rstrip(b"\0")) for name in spooled(disk))
        assert 0.8 * written < status.spooled_bytes <= written  # Frames have a few bytes of their own.
        assert written > 20_000
        store.outage = None
        await trio.sleep(RETRY_LONGEST_S + 30 + 0.5 * len(spooled(disk)) + EVERY_S)
    assert [(one["log_level"], one["event"]) for one in logs] == [
        ("warning", f"s3://trail can't store audit records: it {outage}"),
        ("info", "audit delivery has recovered"),
    ]
    assert 5 < store.suffered[outage] < 60
    assert {place: len(records) for place, records in delivered(store).items()} == {
        ("a", account): 300 for account in ACCOUNTS
    }
    assert sorted(life.told) == sorted(store.objects)
    assert life.delivery.status() == DeliveryStatus(0, None, None)
    assert spooled(disk) == []


async def test_segments_go_by_age_and_by_size(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """Whichever comes first."""
    disk, store = CrashDisk(1), SimObjectStore(1)
    life = Life(disk, "a", store=store, segment_bytes_max=2000)
    await nursery.start(life.spool.run)
    await nursery.start(life.delivery.run)
    await life.write(1, 2)
    await trio.sleep(EVERY_S - 1)
    assert not store.objects
    await trio.sleep(LOOK_S)
    assert len(store.objects) == len(ACCOUNTS)
    await life.write(2, 20)
    await trio.sleep(2 * LOOK_S)
    arrived = len(delivered(store)["a", ACCOUNTS[0]])
    assert 5 < arrived < 19
    await trio.sleep(EVERY_S)
    assert len(delivered(store)["a", ACCOUNTS[0]]) == 19


async def test_other_objects_names_are_avoided(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """The file is stored under another name, which is the one announced to the region."""
    disk, twin, store = CrashDisk(1), SimObjectStore(1), SimObjectStore(1)
    for place in (twin, store):
        life = Life(disk, "a", store=place)
        async with trio.open_nursery() as inner:
            await inner.start(life.spool.run)
            await life.write(1, 3)
            if place is store:
                store.objects = {name: StoredObject(b"another", {}) for name in twin.objects}
            assert await life.delivery.deliver()
            inner.cancel_scope.cancel()
        disk.fill({})
    assert len(store.objects) == 2 * len(ACCOUNTS)
    assert set(life.told) == store.objects.keys() - twin.objects.keys()
    for name in twin.objects:
        del store.objects[name]
    assert len(delivered(store)["a", ACCOUNTS[0]]) == 2


async def test_store_that_has_every_name_is_broken(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """Delivery tries only a limited number of names."""
    asked = []

    class Full(SimObjectStore):
        async def create(self, name: str, content: bytes, **rest: Any) -> None:
            asked.append(name)
            self.objects[name] = StoredObject(b"another", {})
            await super().create(name, content, **rest)

    life = Life(CrashDisk(1), "a", store=Full(1))
    await nursery.start(life.spool.run)
    await life.write(1, 2)
    assert not await life.delivery.deliver()
    assert len(asked) == len(set(asked)) == NAMES_MAX * len(ACCOUNTS)
    assert "other objects already have the names of new files" in (life.delivery.status().trouble or "")


async def test_segment_that_cannot_be_packed_waits(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """So do later segments of its chain. Segments of other runs proceed, and nothing is dropped."""

    class Choosy(SimHelpers):
        refuses = True

        async def run(self, module: str, question: bytes) -> bytes:
            if self.refuses and msgspec.msgpack.decode(question, type=PackRequest).incarnation == "a":
                raise HelperFailed("it was killed")
            return await super().run(module, question)

    disk, store, helpers = CrashDisk(1), SimObjectStore(1), Choosy()
    first = Life(disk, "a", store=store, segment_bytes_max=300)
    async with trio.open_nursery() as inner:
        await inner.start(first.spool.run)
        await first.write(1, 6)
        inner.cancel_scope.cancel()
    later = Life(disk, "b", store=store, helpers=helpers)
    await nursery.start(later.spool.run)
    await later.write(1, 3)
    assert not await later.delivery.deliver()
    assert set(delivered(store)) == {("b", account) for account in ACCOUNTS}
    assert "a-00000001.spool" in (later.delivery.status().trouble or "")
    helpers.refuses = False
    assert await later.delivery.deliver()
    assert len(delivered(store)["a", ACCOUNTS[0]]) == 5


@pytest.mark.parametrize(
    ("hangs", "seconds", "trouble"),
    [
        ("helpers", PACKING_S_MAX, "packing them takes more than 120 s"),
        ("store", STORE_S_MAX, "no response within 120 s"),
        ("announce", ANNOUNCE_S_MAX, "they couldn't be announced to the region within 60 s"),
    ],
)
async def test_every_wait_ends(
    nursery: trio.Nursery, autojump_clock: Any, hangs: str, seconds: float, trouble: str
) -> None:
    """An unresponsive party is named and retried."""

    class Hanging:
        warning = None

        async def run(self, *_question: Any, **_options: Any) -> None:
            await trio.sleep_forever()

        create = read = run_when_idle = __call__ = run

    disk = CrashDisk(1)
    await nursery.start((life := Life(disk, "a", **{hangs: Hanging()})).spool.run)
    await life.write(1, 2)
    began = trio.current_time()
    assert not await life.delivery.deliver()
    assert trio.current_time() - began == pytest.approx(seconds, abs=2)
    assert trouble in (life.delivery.status().trouble or "")
    assert len(spooled(disk)) == 1


ROT_OF_HEADS = {
    "no heads": lambda _: b"rot",
    "zeros": lambda _: bytes(4),
    "no UTF-8": lambda heads: heads.replace(ACCOUNTS[0].encode(), b"\xb4" * 12),
    "a later segment": lambda heads: heads.replace(b"\x92\x01", b"\x92\x41", 1),
}


@pytest.mark.parametrize("rot", ROT_OF_HEADS.values(), ids=ROT_OF_HEADS)
async def test_damaged_heads_cost_the_chain_alone(nursery: trio.Nursery, autojump_clock: Any, rot: Any) -> None:
    """Records are still delivered, and the break in the chain reveals the damage."""
    disk, store = CrashDisk(1), SimObjectStore(1)
    life = Life(disk, "a", store=store)
    await nursery.start(life.spool.run)
    await life.write(1, 2)
    assert await life.delivery.deliver()
    disk.replace(SPOOL / "a.heads", rot(disk.read(SPOOL / "a.heads")))
    await life.write(2, 3)
    assert await life.delivery.deliver()
    assert len(store.objects) == 2 * len(ACCOUNTS)
    with pytest.raises(AssertionError):
        delivered(store)


async def test_spool_that_cannot_be_read_is_named(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """Delivery goes on when it can."""

    class Unreadable(MountedDisk):
        def read(self, path: Path) -> bytes | None:
            raise OSError(5, "Input/output error")

    disk, store = CrashDisk(1), SimObjectStore(1)
    life = Life(disk, "a", store=store)
    await nursery.start(life.spool.run)
    await life.write(1, 2)
    life.delivery._disk = Unreadable(disk)
    assert not await life.delivery.deliver()
    assert "Input/output error" in (life.delivery.status().trouble or "")
    life.delivery._disk = disk.mount()
    assert await life.delivery.deliver()


async def test_each_day_has_a_file_of_its_own(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """Readers find a day's records by file name. A record without a time goes with the preceding one. The last record
    here is for a write made days earlier: the whole region was down, so the leader recorded it late."""
    disk = CrashDisk(1)
    life = Life(disk, "a")
    await nursery.start(life.spool.run)
    day = 86_400 * SECOND
    for number, time in enumerate((MADE_AT, 0, MADE_AT + day, MADE_AT + 3 * day, MADE_AT), 1):
        made = msgspec.structs.replace(record(number, ACCOUNTS[0]), time=time)
        life.spool.put(ACCOUNTS[0], msgspec.msgpack.encode(made))
    await life.spool.kept()
    await life.delivery.deliver()
    names = sorted(path.name for path in disk.files() if path.name.endswith(".json.gz"))
    assert [
        len(json.loads(gzip.decompress(content))["Records"])
        for path, content in sorted(disk.files().items())
        if path.name in names
    ] == [3, 1, 1]
    assert len(delivered(disk)["a", ACCOUNTS[0]]) == 5


@pytest.mark.parametrize("fault", ["none", "fails", "hangs"])
async def test_summaries_follow_their_files_and_never_delay_them(nursery, autojump_clock, monkeypatch, fault):
    monkeypatch.setattr(packing, "SMALL_BYTES", 0)
    monkeypatch.setattr(uploads, "WAITING_BYTES_MAX", 3_000)
    stored, recovered = [], trio.Event()

    class SummaryStore:
        async def create(self, name, content):
            if fault == "hangs":
                await recovered.wait()
            if fault == "fails" and not recovered.is_set():
                raise ObjectStoreFailed("AccessDenied")
            stored.append(name)

    queue = uploads.SummaryUploads(SummaryStore())
    life = Life(CrashDisk(1), "a", on_stored=lambda _, summaries: queue.add(map(msgspec.structs.astuple, summaries)))
    await nursery.start(queue.run)
    await nursery.start(life.spool.run)

    async def deliver(number):
        await life.write(number, number + 1)
        with trio.fail_after(1):
            assert await life.delivery.deliver()
        await trio.sleep(1)

    for number in range(1, 6):
        await deliver(number)
    assert len(life.told) == 15
    assert sorted(stored) == (sorted(map(file_summary_name, life.told)) if fault == "none" else [])
    assert ("AccessDenied" in (queue.trouble or "")) == (fault == "fails")
    recovered.set()
    await deliver(6)
    assert queue.trouble is None
    assert file_summary_name(life.told[-1]) in stored
    assert (len(stored) < 10) == (fault != "none")


async def test_a_stored_summary_is_not_kept_in_memory(nursery, autojump_clock):
    """Summaries vary in size, so a kept one can look like growth to `region/memory/test_leaks.py`."""
    stored = []

    class SummaryStore:
        async def create(self, name, content):
            stored.append(weakref.ref(content))

    queue = uploads.SummaryUploads(SummaryStore())
    await nursery.start(queue.run)
    queue.add([("name", memoryview(b"summary"))])  # `bytes` has no weak references.
    await trio.sleep(1)
    assert [reference() for reference in stored] == [None]


async def test_a_renamed_file_gets_no_summary_under_the_name_that_was_taken(nursery, autojump_clock, monkeypatch):
    monkeypatch.setattr(packing, "SMALL_BYTES", 0)
    taken, summaries, disk = [], [], CrashDisk(1)

    class Store(DirectoryStore):
        async def create(self, name, content):
            if not taken:
                taken.append(name)
                await super().create(name, b"another file")
            await super().create(name, content)

    life = Life(disk, "a", store=Store(OBJECTS, CrashDisk(2).mount()), on_stored=lambda _, new: summaries.extend(new))
    await nursery.start(life.spool.run)
    await life.write(1, 2)
    assert await life.delivery.deliver()
    assert len(summaries) == 2
    assert file_summary_name(taken[0]) not in [summary.name for summary in summaries]
