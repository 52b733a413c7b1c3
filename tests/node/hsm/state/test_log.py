"""An HSM node's audit log is hash-chained, and durable before responses are sent."""

from pathlib import Path

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.wire.hsm import Content, Encrypt, HsmCode, HsmRefusal, KeyMade, MakeKey
from keycluster.node.common.system.environment import RealDisk
from keycluster.node.hsm.state.log import HsmLog, NotLogged
from keycluster.node.hsm.state.log_files import (
    BEGINNING,
    LogChecker,
    LogDamaged,
    LogEntry,
    encode_frame,
    file_name,
    read_frames,
)
from tests.support.format_vectors import format_vectors
from tests.support.node.hsm.cluster_in_process import hsm_cluster

ENTRY = LogEntry(1, "region", "127.0.0.1:1", "kmsuser", "Encrypt", "00" * 16, "11" * 16, "")
NAME = b"0123456789abcdef"
REQUEST_ID = bytes(range(16))


class FailingDisk(RealDisk):
    """Refuses to write as long as `error` is set."""

    error: OSError | None = None

    def append(self, path: Path, offset: int, content: bytes, *, synced: bool = True) -> None:
        if self.error is not None:
            super().append(path, offset, content[: len(content) // 2], synced=synced)
            raise self.error
        super().append(path, offset, content, synced=synced)


async def write(folder: Path, count: int, *, disk: RealDisk | None = None) -> HsmLog:
    """Runs a log writer once, with one write per entry."""
    log = HsmLog(folder, disk=disk or RealDisk())
    async with trio.open_nursery() as nursery:
        await nursery.start(log.run)
        for _ in range(count):
            log.put(ENTRY)
            await log.kept()
        nursery.cancel_scope.cancel()
    return log


def check(folder: Path, known: tuple[int, bytes] | None = None) -> LogChecker:
    checker = LogChecker(known=known)
    for path in sorted(folder.iterdir()):
        for entry in checker.take(path.name, path.read_bytes()):
            assert entry == ENTRY
    checker.finish()
    return checker


async def test_the_chain_goes_on_through_restarts(tmp_path: Path) -> None:
    first = await write(tmp_path, 3)
    last = tmp_path / file_name(1)
    last.write_bytes(last.read_bytes() + b"KCH1 torn")  # Simulates a torn write.
    second = await write(tmp_path, 2)
    assert (first.entries, second.entries) == (3, 5)
    checker = check(tmp_path, (first.entries, first.head))
    assert (checker.first, checker.entries, checker.head) == (0, 5, second.head)


async def test_changes_to_the_log_are_found(tmp_path: Path) -> None:
    """Covers entries that were modified, removed, or forged by someone who knows the format."""
    log = await write(tmp_path, 3)
    path = tmp_path / file_name(1)
    content, frame_bytes = path.read_bytes(), path.stat().st_size // 3
    path.write_bytes(content[:frame_bytes] + content[2 * frame_bytes :])
    with pytest.raises(LogDamaged, match="changed, added or removed"):
        check(tmp_path)
    path.write_bytes(content[: 2 * frame_bytes])
    check(tmp_path)  # The log looks complete on its own. Only a known head reveals the change.
    with pytest.raises(LogDamaged, match="end is missing"):
        check(tmp_path, (log.entries, log.head))
    path.write_bytes(encode_frame([ENTRY] * 3, previous=BEGINNING, sequence=0))
    with pytest.raises(LogDamaged, match="has changed since the last check"):
        check(tmp_path, (log.entries, log.head))


@pytest.mark.slow
async def test_no_answer_leaves_without_its_entry(tmp_path: Path) -> None:
    """Entries that the disk refused are written once it takes them again."""
    disk = FailingDisk()
    log = HsmLog(tmp_path, disk=disk)
    async with trio.open_nursery() as nursery:
        await nursery.start(log.run)
        disk.error = OSError(28, "No space left on device")
        log.put(ENTRY)
        with pytest.raises(NotLogged, match="No space left"):
            await log.kept()
        disk.error = None
        while log.trouble:  # noqa: ASYNC110  # The writer tries again by itself.
            await trio.sleep(0.1)
        log.put(ENTRY)
        await log.kept()
        nursery.cancel_scope.cancel()
    assert check(tmp_path).entries == 2


@pytest.mark.slow
async def test_the_log_has_the_kms_request(tmp_path: Path) -> None:
    async with hsm_cluster(tmp_path) as cluster:
        async with cluster.link(0) as link:
            await link.ask(MakeKey(NAME), KeyMade)
            await link.ask_all([Encrypt(NAME, b"secret plaintext", b"")], request_ids=[REQUEST_ID])
            log = cluster.running[0].log
            log.trouble = "the log can't be written"
            with pytest.raises(HsmRefusal) as refused:
                await link.ask(Encrypt(NAME, b"", b""), Content)
            assert refused.value.code is HsmCode.NOT_READY
        content = b"".join(path.read_bytes() for path in sorted((cluster.configs[0].data / "log").iterdir()))
        entries = list(LogChecker().take("", content))
        assert [(e.user, e.operation, e.subject, e.request_id, e.outcome) for e in entries if e.user][-1] == (
            "kmsuser", "Encrypt", NAME.hex(), REQUEST_ID.hex(), "",
        )  # fmt: skip
        assert b"secret plaintext" not in content


@given(content=st.binary(max_size=200), cut=st.integers(0, 400))
@settings(max_examples=100)
def test_no_bytes_are_taken_for_entries(content: bytes, cut: int) -> None:
    """Garbage after whole frames ends a file, wherever it begins."""
    whole = encode_frame([ENTRY], previous=BEGINNING, sequence=0)
    entries = list(LogChecker().take("", whole[:cut] + content if cut < len(whole) else whole + content))
    assert entries == ([ENTRY] if cut >= len(whole) else [])


def test_frames_are_as_documented() -> None:
    [vector] = format_vectors("hsm log")
    [frame] = read_frames(vector["frame"])
    [entry] = frame.entries
    assert (frame.sequence, frame.previous, frame.hash) == (vector["number"], BEGINNING, vector["frame"][-32:])
    assert (entry.at, entry.client, entry.operation) == (vector["time"], vector["client"], vector["operation"])
    assert encode_frame([entry], previous=frame.previous, sequence=frame.sequence) == vector["frame"]
