"""Segments: decryption, and detection of tampering."""

from hashlib import sha256

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cluster.raft.messages import Entry, EntryKind
from keycluster.cluster.schema.region.archive import ArchivedSegment, ArchivedSnapshot
from keycluster.cluster.versions import KNOWN
from keycluster.node.common.identity.recovery_key import RecoveryKey, derive_recovery_key
from keycluster.node.common.system.environment import RealEntropy
from keycluster.node.kms.upkeep.archive.segment import (
    SegmentContent,
    SegmentOrigin,
    open_segment,
    read_segment_head,
    seal_segment,
)
from keycluster.node.kms.upkeep.backup.format import BackupRefused
from tests.support.format_vectors import format_vectors

KEY, ENTROPY = derive_recovery_key(bytes(range(32))), RealEntropy()
ORIGIN = SegmentOrigin("us-east-1", "0" * 32, "20270115T080000Z-" + "1" * 16)
POSITION = ArchivedSegment("2" * 16, "3" * 16, 8, 9)
SNAPSHOT = ArchivedSnapshot("3" * 16, 7, 5, 0)
ENTRIES = (Entry(2, 8, EntryKind.COMMAND, b"a command"), Entry(2, 9, EntryKind.COMMAND, b"a void command"))
CONTENT = SegmentContent(ENTRIES, (9,), b"a digest")


def sealed(content=CONTENT, key=KEY.for_nodes, version=KNOWN.newest):
    return seal_segment(
        content, origin=ORIGIN, position=POSITION, snapshot=SNAPSHOT, version=version, time=5, key=key, entropy=ENTROPY
    )


def opened(segment, key=KEY):
    return open_segment(segment, read_segment_head(segment), key, entropy=ENTROPY)


SEGMENT = sealed()


def test_the_documented_segment_opens():
    (vector,) = format_vectors("segment")
    head = read_segment_head(vector["segment"])
    assert (head.origin, head.position, head.snapshot) == (ORIGIN, POSITION, SNAPSHOT)
    assert opened(vector["segment"], derive_recovery_key(vector["secret"])) == CONTENT == opened(SEGMENT)
    assert b"a command" not in SEGMENT


@given(st.integers(0, len(SEGMENT) - 33), st.integers(1, 255))
def test_a_changed_byte_is_refused_even_with_a_new_checksum(offset, mask):
    changed = bytearray(SEGMENT[:-32])
    changed[offset] ^= mask
    with pytest.raises(BackupRefused, match=r"damaged|newer"):
        read_segment_head(bytes(changed) + SEGMENT[-32:])
    with pytest.raises(BackupRefused):
        opened(bytes(changed) + sha256(changed).digest())


@given(st.integers(0, len(SEGMENT) - 1))
def test_a_truncated_segment_is_refused(length):
    with pytest.raises(BackupRefused, match="truncated"):
        read_segment_head(SEGMENT[:length])


@pytest.mark.parametrize(
    ("segment", "reason"),
    [
        (sealed(key=RecoveryKey(KEY.for_nodes.public_key, bytes(32))), "wasn't created by this recovery key's region"),
        (sealed(key=derive_recovery_key(bytes(32)).for_nodes), "another recovery key"),
        (sealed(version=KNOWN.newest + 1), "doesn't support"),
        (sealed(SegmentContent(ENTRIES[::-1], (), b"")), "doesn't match its header"),
    ],
    ids=["forged", "other key", "newer", "reordered"],
)
def test_an_unusable_segment_is_refused_with_its_reason(segment, reason):
    with pytest.raises(BackupRefused, match=reason):
        opened(segment)
