"""Records processes' system calls on the files in a directory (`recorder.c`), interleaved with durability promises.

    recording = Recording(folder, record=tmp_path / "record")
    subprocess.run(..., env=recording.environment)
    recording.promise("founded")
    steps = recording.steps()

`cuts.py` simulates power cuts at some of the steps.
"""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from tests.support.region.power_cuts.disk import CutDisk, Step

SOURCE = Path(__file__).parent / "recorder.c"
PROMISE = "promise"


@cache
def recorder(place: Path) -> Path:
    """Compiles the recorder in `place` and returns its path. Skips the test if it can't be compiled."""
    compiler = shutil.which("cc") or shutil.which("gcc")
    if compiler is None:
        pytest.skip("needs a C compiler, to record what a node asks of the kernel")
    library = place / "recorder.so"
    subprocess.run([compiler, "-std=c23", "-O1", "-shared", "-fPIC", "-pthread", "-o", library, SOURCE], check=True)
    return library


@dataclass(frozen=True, slots=True)
class Promise:
    """A condition that must survive any later power cut. It replaces the previous promise."""

    what: Any

    def __str__(self) -> str:
        return f"the promise {self.what}"


class Recording:
    """Records all processes that are started with its `environment`."""

    def __init__(self, folder: Path, *, record: Path, disk: CutDisk | None = None) -> None:
        """The directory's initial contents count as durable, unless `disk` gives their state."""
        self.folder = folder
        self._record = record
        self._library = recorder(record.parent)
        self._start = disk or CutDisk.of(folder)

    @property
    def environment(self) -> Mapping[str, str]:
        recorded = {"LD_PRELOAD": self._library, "RECORD_ROOT": self.folder, "RECORD_TO": self._record}
        return {**os.environ, **{name: str(path) for name, path in recorded.items()}}

    def promise(self, what: Any) -> None:
        """Records a promise. Call it after the processes acknowledge the work, so that their steps precede it.

        `what` is passed to the test's check, and must be JSON-serialisable.
        """
        content = json.dumps(what).encode()
        with self._record.open("ab", buffering=0) as record:
            record.write(f"{PROMISE} 0 {len(content)} {self.folder}\n".encode() + content)

    def steps(self) -> list[Step | Promise]:
        """Returns all steps and promises. Raises AssertionError if replaying them doesn't reproduce the directory.

        Call it after the processes have exited, and before the directory is modified.
        """
        steps = list(self._parsed())
        disk = self.disk_at_start()
        for step in steps:
            if isinstance(step, Step):
                disk.take(step)
        recorded, found = disk.files(), CutDisk.of(self.folder).files()
        differ = sorted(str(path) for path in recorded.keys() | found.keys() if recorded.get(path) != found.get(path))
        assert not differ, f"recorder.c lacks a call by which these were changed: {differ}"
        return steps

    def disk_at_start(self) -> CutDisk:
        return self._start.copy()

    def _parsed(self) -> Iterator[Step | Promise]:
        with self._record.open("rb") as record:
            while line := record.readline():
                call, number, length, path = line.decode().rstrip("\n").split(" ", 3)
                more = record.read(int(length))
                if call == PROMISE:
                    yield Promise(json.loads(more))
                else:
                    yield Step(call, Path(path).relative_to(self.folder), int(number), more)
