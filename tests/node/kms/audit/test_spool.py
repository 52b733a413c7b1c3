"""The spool: a record is durable before its response is sent, and torn or corrupt files are read correctly."""

from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.node.kms.audit.frames import Damage, encode_frame, parse_segment_name, read_segment, segment_name
from keycluster.node.kms.audit.record import AuditRecord, RequestOrigin
from keycluster.node.kms.audit.spool import (
    AGAIN_S,
    FREE_BYTES_MIN,
    HUNG_TEXT,
    KEPT_S_MAX,
    LINGER_S,
    RecordNotDurable,
    Spool,
)
from keycluster.simulations.disk import CrashDisk

FOLDER = Path("/audit")


def record(number: int, account: str = "111122223333") -> AuditRecord:
    return AuditRecord(account, number, number, "Encrypt", "", "AKIA", RequestOrigin("192.0.2.1"))


def put(spool: Spool, number: int, account: str = "111122223333") -> None:
    spool.put(account, msgspec.msgpack.encode(record(number, account)))


def frame(numbers: range) -> bytes:
    return encode_frame([msgspec.msgpack.encode(record(number)) for number in numbers])


def numbers_in(content: bytes) -> list[int]:
    return [one.number for part in read_segment(content) if not isinstance(part, Damage) for one in part]


def on_disk(disk: CrashDisk) -> list[int]:
    files = disk.files()
    return [number for path in sorted(files) for number in numbers_in(files[path])]


async def test_answers_that_wait_share_a_write(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """Each call returns only once its record is durable."""
    disk = CrashDisk(1)
    disk.delay_s = 0.01
    spool = Spool(FOLDER, incarnation="a", disk=disk)
    await nursery.start(spool.run)
    works, kept = disk.counts.works, []

    async def answer(number: int) -> None:
        put(spool, number)
        await spool.kept()
        kept.append(number)

    async with trio.open_nursery() as answers:
        for number in range(1, 65):
            answers.start_soon(answer, number)
    assert disk.counts.works - works <= 2
    disk.crash()
    assert set(on_disk(disk)) >= set(kept) == set(range(1, 65))


async def test_who_does_not_wait_is_told_after_the_sync(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """Callbacks run in order. A record added from a callback is confirmed after the next sync."""
    disk = CrashDisk(1)
    disk.delay_s = 0.01
    spool = Spool(FOLDER, incarnation="a", disk=disk)
    await nursery.start(spool.run)
    told: list[tuple[int, str, bool]] = []

    def answer(number: int) -> None:
        def leave(refusal: str) -> None:
            told.append((number, refusal, number in on_disk(disk)))
            if number == 1:
                answer(3)

        put(spool, number)
        spool.when_kept(leave)

    answer(1)
    answer(2)
    assert told == []
    await trio.sleep(1)
    assert told == [(1, "", True), (2, "", True), (3, "", True)]


@pytest.mark.parametrize("pauses", [(1, 3, 0), (3, 0), (3,)], ids=["behind it", "later", "alone"])
async def test_who_does_not_wait_is_told_of_a_hung_disk(
    nursery: trio.Nursery, autojump_clock: Any, pauses: tuple[int, ...]
) -> None:
    """Each callback runs once. When the disk recovers, all records are written and responses resume."""
    disk = CrashDisk(1)
    spool = Spool(FOLDER, incarnation="a", disk=disk)
    await nursery.start(spool.run)
    told: list[str] = []

    async def answer_each_after(*seconds: int) -> None:
        for pause in seconds:
            put(spool, 1)
            spool.when_kept(told.append)
            await trio.sleep(pause)

    disk.delay_s = 100
    await answer_each_after(*pauses)
    assert told == [HUNG_TEXT] * len(pauses)
    disk.delay_s = 0
    await trio.sleep(200)
    await answer_each_after(1, 1)
    assert (len(told), told[-1]) == (len(pauses) + 2, "")
    assert len(on_disk(disk)) == len(told)


async def test_zeros_that_an_earlier_life_left_are_no_records(nursery: trio.Nursery, autojump_clock: Any) -> None:
    disk, name, records = CrashDisk(1), segment_name("a", 1), frame(range(1, 9))
    disk.put(FOLDER / name, records + bytes(50_000))
    spool = Spool(FOLDER, incarnation="b", disk=disk)
    await nursery.start(spool.run)
    assert 0.9 * len(records) < spool.room.taken_by(name) <= len(records)


async def test_most_writes_leave_the_length_of_the_file(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """They overwrite preallocated zeros, since syncing a longer file is slower. Crashes still lose no record."""
    disk = CrashDisk(1)
    spool = Spool(FOLDER, incarnation="a", disk=disk)
    await nursery.start(spool.run)
    sizes = set()
    for number in range(1, 501):
        put(spool, number)
        await spool.kept()
        sizes.add(disk.size(FOLDER / segment_name("a", 1)))
    assert len(sizes) < 20
    disk.crash()
    assert on_disk(disk) == list(range(1, 501))


async def test_no_answer_leaves_while_the_disk_refuses(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """Callers fail quickly. The failed records are written later, exactly once."""
    disk = CrashDisk(1)
    spool = Spool(FOLDER, incarnation="a", disk=disk)
    await nursery.start(spool.run)
    disk.bytes_max = 0
    for number in (1, 2):
        put(spool, number)
        with trio.fail_after(KEPT_S_MAX * 2), pytest.raises(RecordNotDurable):
            await spool.kept()
    assert spool.room.refusal("111122223333")
    disk.bytes_max = None
    await trio.sleep(AGAIN_S * 2)
    assert not spool.room.is_tight
    put(spool, 3)
    await spool.kept()
    assert on_disk(disk) == [1, 2, 3]


async def test_hung_disk_holds_up_nobody(nursery: trio.Nursery, autojump_clock: Any) -> None:
    disk = CrashDisk(1)
    spool = Spool(FOLDER, incarnation="a", disk=disk)
    await nursery.start(spool.run)
    disk.delay_s = 60.0
    put(spool, 1)
    with trio.fail_after(KEPT_S_MAX * 2), pytest.raises(RecordNotDurable):
        await spool.kept()
    disk.delay_s = 0.0
    await trio.sleep(61.0)
    assert not spool.room.trouble
    assert on_disk(disk) == [1]


async def test_nearly_full_disk_is_left_to_others(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """The Raft log needs space too. There is still enough for this record."""
    disk = CrashDisk(1)
    disk.bytes_max = FREE_BYTES_MIN
    spool = Spool(FOLDER, incarnation="a", disk=disk)
    await nursery.start(spool.run)
    put(spool, 1)
    await spool.kept()
    assert (bool(spool.room.trouble), spool.room.is_failing) == (True, False)
    disk.delay_s = 60.0
    await trio.sleep(AGAIN_S + KEPT_S_MAX * 2)
    assert spool.room.is_failing, "the reserve mustn't hide that the disk hangs"
    disk.bytes_max, disk.delay_s = None, 0.0
    await trio.sleep(120.0)
    await trio.sleep(AGAIN_S * 2)
    assert not spool.room.trouble


async def test_deleted_file_is_noticed(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """Otherwise a node would go on writing to a file that has no name."""
    disk = CrashDisk(1)
    spool = Spool(FOLDER, incarnation="a", disk=disk)
    await nursery.start(spool.run)
    put(spool, 1)
    await spool.kept()
    disk.remove(FOLDER / segment_name("a", 1))
    put(spool, 2)
    with pytest.raises(RecordNotDurable):
        await spool.kept()
    await trio.sleep(AGAIN_S * 2)
    assert on_disk(disk) == [2]


async def test_the_last_answers_are_waited_for(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """A node that stops lets them leave."""
    disk = CrashDisk(1)
    spool = Spool(FOLDER, incarnation="a", disk=disk)
    await nursery.start(spool.run)
    await spool.finish()
    disk.delay_s = 0.5
    kept = []

    async def answer(number: int) -> None:
        await trio.sleep(number / 10)
        put(spool, number)
        await spool.kept()
        kept.append(number)

    for number in (1, 2):
        nursery.start_soon(answer, number)
    await trio.sleep(0.3)
    await spool.finish()
    await trio.lowlevel.checkpoint()
    assert kept == [1, 2]


async def test_segments_are_closed_in_order(nursery: trio.Nursery, autojump_clock: Any) -> None:
    """A segment closes when it is full or when delivery requests it. Empty segments aren't listed."""
    disk = CrashDisk(1)
    spool = Spool(FOLDER, incarnation="a", disk=disk, segment_bytes_max=300)
    await nursery.start(spool.run)
    assert spool.cut() == 1
    for number in range(1, 9):
        put(spool, number)
        await spool.kept()
    opened = spool.cut()
    assert spool.cut() == opened > 2
    names = [parse_segment_name(name) for name in disk.list(FOLDER)]
    assert names == [("a", number) for number in range(1, opened)]
    assert on_disk(disk) == list(range(1, 9))


FRAMES = [frame(range(first, last)) for first, last in pairwise((1, 4, 5, 9))]
WHOLE = b"".join(FRAMES)


@given(st.integers(0, len(WHOLE)))
@settings(max_examples=200)
def test_torn_tail_is_no_damage(size: int) -> None:
    """Whole frames before it count."""
    parts = list(read_segment(WHOLE[:size]))
    assert not any(isinstance(part, Damage) for part in parts)
    ends = [sum(map(len, FRAMES[: count + 1])) for count in range(len(FRAMES))]
    assert len(parts) == sum(end <= size for end in ends)


@given(st.integers(0, len(FRAMES[0]) - 1), st.integers(1, 255))
@settings(max_examples=200)
def test_damage_is_reported_and_the_rest_is_read(place: int, mask: int) -> None:
    """A changed byte costs its frame."""
    content = bytearray(WHOLE)
    content[place] ^= mask
    parts = list(read_segment(bytes(content)))
    assert parts[0] == Damage(0, len(FRAMES[0]))
    assert numbers_in(bytes(content)) == [4, 5, 6, 7, 8]


@given(st.binary(max_size=200))
def test_any_bytes_are_read(content: bytes) -> None:
    """Bytes that aren't valid frames yield no records."""
    assert numbers_in(content) == []


@pytest.mark.parametrize("name", ["a-1", "1.spool", "a-x.spool", "a.heads", ".spool"])
def test_other_files_are_no_segments(name: str) -> None:
    assert parse_segment_name(name) is None


async def test_records_that_linger_share_a_sync_until_one_is_needed(nursery: trio.Nursery, autojump_clock: Any) -> None:
    disk, told = CrashDisk(1), []
    spool = Spool(FOLDER, incarnation="a", disk=disk)
    await nursery.start(spool.run)
    works = disk.counts.works

    async def linger(*numbers: int) -> None:
        for number in numbers:
            put(spool, number)
            spool.when_kept(told.append, lingers=True)
            await trio.sleep(LINGER_S / 4)

    await linger(1, 2, 3)
    assert told == []
    await trio.sleep(LINGER_S / 2)
    assert (told, on_disk(disk), disk.counts.works - works) == ([""] * 3, [1, 2, 3], 1)
    for number, hurry in enumerate((spool.kept, spool.finish, spool.close_segment), 4):
        await linger(number)
        with trio.fail_after(LINGER_S / 4):
            await hurry()
        assert on_disk(disk)[-1] == number
