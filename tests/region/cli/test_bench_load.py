"""`keycluster test bench` with a mix, a ramp and a report, against a real node."""

import json
import re
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from keycluster.cli.main import main
from tests.support.region.dev_region import DevRegion, dev_region
from tests.support.trail.barrier import wait_for_trail

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1") as running:
        yield running


def test_a_mix_makes_its_calls_in_proportion_and_the_report_plots_them(region: DevRegion, tmp_path: Path) -> None:
    report = tmp_path / "report.html"
    mix = ("--mix", "decrypt=3,generate-data-key=1")
    done = region.operate("test", "bench", "--rate", "40", "--seconds", "1", *mix, "--report", str(report), "--json")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["answered"] == 40
    wait_for_trail(region.endpoints_file)
    records = map(json.loads, region.command("audit", "query", str(region.folder), "--json").stdout.splitlines())
    calls = Counter(record["eventName"] for record in records if "errorCode" not in record)
    assert (calls["Decrypt"], calls["GenerateDataKey"]) == (30, 10)
    page = report.read_text()
    assert "75% decrypt, 25% generate-data-key" in page
    assert page.count("<polyline") == 6
    assert not re.search(r"src=|href=|url\((?![\"']?data:)|@import", page), "the page is self-contained"

    again = region.operate("test", "bench", "--rate", "40", "--seconds", "600", "--report", str(report))
    assert (again.returncode, report.read_text()) == (1, page)
    assert "exists" in again.stderr


def test_a_ramp_says_if_its_first_rate_misses_the_limit(region: DevRegion) -> None:
    done = region.operate("test", "bench", "--ramp", "0.001", "--seconds", "0.2", "--json")
    result = json.loads(done.stdout)
    assert (done.returncode, result["highest_rate"], {step["rate"] for step in result["steps"]}) == (1, None, {100})
    assert "try a lower --rate" in done.stderr


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--rate 5 --mix sign=1", "'sign' isn't one of"),
        ("--rate 5 --mix encrypt", "needs a weight"),
        ("--rate 5 --mix encrypt=1001", "needs a weight"),
        ("--rate 5 --mix encrypt=1,encrypt=2", "given twice"),
        ("--ramp nan", "--ramp must be above 0"),
        ("--ramp 5 --peers", "can't be combined with --ramp"),
        ("--report report.html", "needs a request rate"),
    ],
)
def test_mistakes_are_usage_errors(words: str, message: str, capsys) -> None:
    with pytest.raises(SystemExit, match="2"):
        sys.exit(main(["test", "bench", *words.split()]))
    assert message in capsys.readouterr().err
