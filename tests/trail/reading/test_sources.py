"""Directories and buckets return the same names and contents, and only those requested."""

import weakref
from collections.abc import Iterator
from datetime import date
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import trio
import trio.testing
from anyio.from_thread import BlockingPortal, start_blocking_portal
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.environment import ARCHIVED, ObjectStoreFailed
from keycluster.node.common.object_stores.s3_client import RequestRefused
from keycluster.simulations.benchmarks.trail_search import deliver
from keycluster.trail.checking.files import public_keys
from keycluster.trail.reading import buckets
from keycluster.trail.reading.buckets import AHEAD, FAILURES_MAX, BucketSource, event_loop
from keycluster.trail.reading.files import Period, list_files
from keycluster.trail.reading.sources import (
    RECORDS,
    DirectorySource,
    FileTooLarge,
    Source,
    SourceFailed,
    Span,
    spans_of,
)
from keycluster.trail.reading.trail_days import TrailDays, trails_in
from tests.support.trail.reading.delivered import ACCOUNT, OTHER, moment, record
from tests.support.trail.reading.memory_reader import MemoryReader

# Parts that sort in another order with the "/" behind them than without it.
PARTS = st.lists(st.sampled_from(("0", "01", "1", "a", "a-", "a.b", "é")), min_size=1, max_size=4)
NAMES = PARTS.map(lambda parts: "/".join(["t", *parts]) + ".gz")
BOUNDS = st.one_of(st.just(""), NAMES, PARTS.map(lambda parts: "/".join(["t", *parts])))


@pytest.fixture(scope="module")
def loop() -> Iterator[BlockingPortal]:
    with event_loop() as running:
        yield running


def copy(objects: dict[str, bytes], root: str) -> DirectorySource:
    for name, content in objects.items():
        path = Path(root, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    return DirectorySource(Path(root))


@pytest.mark.slow
@settings(max_examples=50)
@given(names=st.sets(NAMES, max_size=12), prefix=st.sampled_from(("t/", "t/a/", "t/0/1/")), after=BOUNDS, before=BOUNDS)
def test_names_of_a_span(loop: BlockingPortal, names: set[str], prefix: str, after: str, before: str) -> None:
    """Names come in order, with both bounds exclusive, as from filtering a full listing."""
    expected = sorted(n for n in names if n.startswith(prefix) and n > after and (not before or n < before))
    objects = dict.fromkeys(names, b"")
    span = Span(prefix, after, before)
    with TemporaryDirectory() as root, pytest.MonkeyPatch.context() as patch:
        patch.setattr(buckets, "NAMES_PER_PAGE", 3)
        sources: list[Source] = [copy(objects, root), BucketSource(MemoryReader(objects), loop)]
        assert [list(source.names([span, span])) for source in sources] == [expected * 2] * 2


def test_days_narrow_what_is_listed(loop: BlockingPortal, tmp_path: Path) -> None:
    """Even in a bucket with years of files, listing one day takes one page per account."""
    for number, day in enumerate(("2026-11-30", "2026-12-01", "2026-12-02", "2026-12-04"), 1):
        both = [record(number, f"{day}T10:00"), record(number, f"{day}T10:00", account=OTHER)]
        deliver(tmp_path, both, segment=number)
    objects = {path.relative_to(tmp_path).as_posix(): path.read_bytes() for path in tmp_path.rglob("*.gz")}
    reader = MemoryReader(objects)
    source = BucketSource(reader, loop)
    period = Period(moment("2026-12-01T09:00"), moment("2026-12-01T12:00"))
    found = list_files([source], period=period)
    assert [file.name for file in found] == [
        file.name for file in list_files([DirectorySource(tmp_path)], period=period)
    ]
    assert [f"{file.newest:%d}" for file in found] == ["01", "01", "02", "02"]
    assert reader.listed == [
        (prefix := f"AWSLogs/{account}/CloudTrail/us-east-1/", f"{prefix}2026/12/01") for account in (ACCOUNT, OTHER)
    ]
    assert len(spans_of(source, RECORDS, account=OTHER, last=date(2026, 12, 1))) == 1


def test_files_come_ahead(loop: BlockingPortal) -> None:
    """Prefetching is bounded, and fetches each file once."""
    names = [f"{number:02}.gz" for number in range(3 * AHEAD)]
    reader = MemoryReader({name: name.encode() for name in names})
    reader.together = AHEAD
    source = BucketSource(reader, loop)
    source.expect(names)
    assert source.read(names[0], 100) == b"00.gz"
    assert source.read(names[5], 100) == b"05.gz", "those between aren't wanted"
    assert len(reader.reads) <= 5 + 1 + AHEAD
    assert [source.read(name, 100) for name in names[6:]] == [name.encode() for name in names[6:]]
    assert set(reader.reads.values()) == {1}


def test_large_files_wait_for_their_turn(loop: BlockingPortal, monkeypatch: pytest.MonkeyPatch) -> None:
    """This bounds memory. Oversized files aren't fetched at all."""
    monkeypatch.setattr(buckets, "AHEAD_BYTES_MAX", 10)
    source = BucketSource(MemoryReader({"small": b"x", "large": b"x" * 11}), loop)
    source.expect(["small", "large"])
    assert [len(source.read(name, 11)) for name in ("small", "large")] == [1, 11]
    source.expect(["large"])
    with pytest.raises(FileTooLarge):
        source.read("large", 10)
    with pytest.raises(FileNotFoundError, match="s3://trail/nothing"):
        source.read("nothing", 10)


def test_a_file_too_large_to_prefetch_keeps_nothing_of_its_reader_in_memory(loop: BlockingPortal) -> None:
    source = BucketSource(MemoryReader({"large": b"x" * 11}), loop, prefetch_bytes=AHEAD)

    def read() -> weakref.ref:
        source.expect(["large"])
        decoded = {source.read("large", 11)}
        return weakref.ref(decoded)

    assert read()() is None


def test_bucket_that_fails_is_left(loop: BlockingPortal) -> None:
    """One unreadable file is only reported. Several in a row abort the read."""
    reader = MemoryReader({"file": b"x"})
    source = BucketSource(reader, loop)
    for reader.failure in ("SlowDown", "", "ExpiredToken"):
        for _ in range(FAILURES_MAX - 1):
            if reader.failure:
                with pytest.raises(OSError, match=reader.failure):
                    source.read("file", 10)
            else:
                assert source.read("file", 10) == b"x"
    with pytest.raises(SourceFailed, match=r"^s3://trail: ExpiredToken$"):
        source.read("file", 10)


@pytest.mark.parametrize("slow_s", [90, 2 * buckets.PATIENCE_S])
def test_a_reader_outlasts_throttling_but_not_for_ever(slow_s: float) -> None:
    class Scaling(MemoryReader):
        began = None

        async def read(self, name, *, bytes_max):
            self.began = trio.current_time() if self.began is None else self.began
            if trio.current_time() < self.began + slow_s:
                raise RequestRefused("SlowDown", 503)
            return await super().read(name, bytes_max=bytes_max)

    with start_blocking_portal("trio", {"clock": trio.testing.MockClock(autojump_threshold=0)}) as virtual:
        source = BucketSource(Scaling({"file": b"x"}), virtual)
        if slow_s < buckets.PATIENCE_S:
            assert source.read("file", 10) == b"x"
        else:
            with pytest.raises(OSError, match="SlowDown"):
                source.read("file", 10)


def test_files_in_cold_storage_are_no_outage(loop: BlockingPortal) -> None:
    reader = MemoryReader({})
    reader.failure, source = ARCHIVED, BucketSource(reader, loop)
    for _ in range(2 * FAILURES_MAX):
        with pytest.raises(OSError, match=ARCHIVED):
            source.read("file", 10)


def test_public_keys_in_cold_storage_matter_only_if_no_other_is_left(loop: BlockingPortal) -> None:
    class Archiving(MemoryReader):
        async def read(self, name, *, bytes_max):
            if not self.objects[name]:
                raise ObjectStoreFailed(ARCHIVED)
            return await super().read(name, bytes_max=bytes_max)

    copies = {"aa.pem": b"", "2025-01-01/aa.pem": b"", "2026-01-01/bb.pem": b"", "2026-01-02/bb.pem": b"key"}
    reader = Archiving({f"keycluster/digest-keys/eu-1/{name}": content for name, content in copies.items()})
    assert [content for _, content in public_keys([BucketSource(reader, loop)])] == [b"key"]
    reader.objects = dict.fromkeys(reader.objects, b"")
    with pytest.raises(OSError, match=ARCHIVED):
        list(public_keys([BucketSource(reader, loop)]))


@pytest.mark.parametrize("stray", ["", "2025/", "2025/12/", "2025/12/2/", "2025/12/02/more/", "copied/a/b/c/"])
def test_a_log_file_outside_its_days_directory_is_listed_in_its_turn(loop, tmp_path, stray):
    names = [
        f"AWSLogs/{ACCOUNT}/CloudTrail/eu-1/{folder}{ACCOUNT}_CloudTrail_eu-1_202512{time}Z_A.json.gz"
        for folder, time in (("2025/12/01/", "01T1200"), (stray, "02T1100"), ("2025/12/02/", "02T1200"))
    ]
    objects = dict.fromkeys(names, b"")
    for source in (copy(objects, tmp_path), BucketSource(MemoryReader(objects), loop)):
        days = TrailDays(list(trails_in([source])), Period(moment("2025-12-01"), moment("2025-12-03")))
        assert [file.name for file in days.files(newest_first=False)] == names
        assert [file.name for file in days.files(newest_first=True)] == names[::-1]
