"""Replay files, which reproduce a run."""

import json
from pathlib import Path

import pytest

from keycluster.simulations.campaign.origin import Origin, origin
from keycluster.simulations.campaign.replay_file import ReplayFile
from keycluster.simulations.faults import FaultKind, draw_schedule
from keycluster.simulations.runs import Failure, RunSpec, SeedReport, SpecMalformed


def test_a_file_has_all_that_decides_the_run(spec: RunSpec, tmp_path: Path) -> None:
    """It has the drawn run spec, the trace, and the code and versions that produced them."""
    drawn = spec.with_faults(draw_schedule(1, time_ns=spec.time_ns, kinds=[FaultKind.PAUSE, FaultKind.CRASH]))
    report = SeedReport(spec, trace_sha256="ab", drawn=drawn, failures=[Failure("toy", "found", 7)])
    ReplayFile.of(report).write(tmp_path / "deep" / "run.json")
    again = ReplayFile.read(tmp_path / "deep" / "run.json")
    assert again == ReplayFile(drawn, "ab", origin(), report.failures)
    assert [path.name for path in (tmp_path / "deep").iterdir()] == ["run.json"]


def test_a_bare_spec_will_do(spec: RunSpec, tmp_path: Path) -> None:
    """Such a spec may be written by hand, or copied from a log line."""
    path = tmp_path / "spec.json"
    path.write_text(spec.to_json())
    assert ReplayFile.read(path) == ReplayFile(spec)


def test_a_file_in_utf_16_will_do(spec: RunSpec, tmp_path: Path) -> None:
    (tmp_path / "run.json").write_text(spec.to_json(), encoding="utf-16")
    assert ReplayFile.read(tmp_path / "run.json").spec == spec


def test_a_file_of_before_it_named_a_commit_will_do(spec: RunSpec, tmp_path: Path) -> None:
    """An unknown origin doesn't count as a difference."""
    path = tmp_path / "run.json"
    value = {"run": json.loads(spec.to_json()), "trace_sha256": "ab", "code_sha256": "cd", "failures": []}
    path.write_text(json.dumps(value))
    assert ReplayFile.read(path) == ReplayFile(spec, "ab", Origin("cd"))


@pytest.mark.parametrize("damage", [{"versions": 3}, {"failures": [3]}, {"failures": 3}])
def test_a_file_with_a_wrong_part_is_refused(damage: dict[str, object], spec: RunSpec, tmp_path: Path) -> None:
    """A field of the wrong type raises SpecMalformed."""
    path = tmp_path / "run.json"
    ReplayFile(spec, "ab").write(path)
    path.write_text(json.dumps(json.loads(path.read_text()) | damage))
    with pytest.raises(SpecMalformed):
        ReplayFile.read(path)


def test_what_is_missing_is_named(tmp_path: Path) -> None:
    """The error is a message, not a Python exception."""
    path = tmp_path / "run.json"
    for text, complaint in (("{}", "it has no format"), ("x", "it isn't JSON"), ("3", "it isn't a JSON object")):
        path.write_text(text)
        with pytest.raises(SpecMalformed, match=f"^this is no replay file: {complaint}$"):
            ReplayFile.read(path)


@pytest.mark.parametrize("text", ["", "3", "[]", '{"run": 3}', '{"run": {}}', '{"run": {"format": 1}}', "{}", "\udcff"])
def test_what_is_no_replay_file_is_refused(text: str, tmp_path: Path) -> None:
    """It always raises the same type of error, which the CLI prints as one line."""
    path = tmp_path / "run.json"
    path.write_bytes(text.encode(errors="surrogateescape"))
    with pytest.raises(SpecMalformed):
        ReplayFile.read(path)
