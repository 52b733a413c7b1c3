"""Golden transcripts: each file in transcripts/ records a scenario and every member's actions in it.

RAFT_TRANSCRIPTS=rewrite regenerates the files. Commit a regenerated file only if you understand its diff.
"""

import os
from pathlib import Path

import pytest

from tests.support.cluster.raft.transcript import parse, rewrite, run

TRANSCRIPTS = sorted((Path(__file__).parent / "transcripts").glob("*.txt"))


@pytest.mark.parametrize("path", TRANSCRIPTS, ids=lambda path: path.stem)
def test_transcript_run_again(path: Path) -> None:
    """Members send, write and apply exactly as in the transcript, in the same order."""
    if os.environ.get("RAFT_TRANSCRIPTS") == "rewrite":
        rewrite(path)
    text = path.read_text()
    assert run(text) == text


def test_transcripts_are_there() -> None:
    """At least twenty stories, each with a comment that tells it."""
    assert len(TRANSCRIPTS) >= 20
    for path in TRANSCRIPTS:
        blocks, _ = parse(path.read_text())
        assert blocks[0].before[0].startswith("#"), path.name
