"""`keycluster audit query` and `keycluster audit usage`, from delivered files to their text, CSV and JSON output."""

import csv
import io
import json
import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest

from keycluster.cli.main import main
from keycluster.node.kms.audit.node_lists import NODE_LISTS
from keycluster.simulations.benchmarks.trail_search import deliver
from tests.support.trail.reading.delivered import ACCESS_KEY, ACCOUNT, arn, record
from tests.support.trail.reading.plain_records import add_regions_trail

NASTY = "=cmd|'/c calc'!A0\x1b[2J\x9b2J\n\u202e"
DECRYPT = {"parameters": (NASTY, None, {"note": NASTY}), "error": "NotFoundException"}
PRICES = 'currency = "USD"\nkey_month = 1.00\n[families."=1+1"]\noperations = ["*"]\nprice = 0.5\n'


@pytest.fixture
def trail(tmp_path: Path) -> Path:
    """Calls on five days of December 2025. The first was denied, and has strings that must be escaped."""
    folder = tmp_path / "objects"
    deliver(folder, [record(1, "2025-12-01T10:00", **DECRYPT)])
    for day in range(2, 6):
        facts = {"parameters": (arn("k"), None, None), "resource": arn("k")}
        deliver(folder, [record(day, f"2025-12-0{day}T10:00", **facts)], segment=day)
    add_regions_trail(folder)
    return folder


def run(*words: object) -> int:
    return main([str(word) for word in words])


def test_query_prints_a_table(trail: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """It shows the requested number of records, newest first, and says if there are more."""
    assert run("audit", "query", trail, "--limit", 2) == 0
    printed, said = capsys.readouterr()
    assert printed.splitlines() == [
        "TIME                  OPERATION  KEY  ACCOUNT       CALLER  ACCESS KEY            FROM       ERROR",
        f"2025-12-05T10:00:00Z  Decrypt    k    {ACCOUNT}  root    {ACCESS_KEY}  192.0.2.1  -",
        f"2025-12-04T10:00:00Z  Decrypt    k    {ACCOUNT}  root    {ACCESS_KEY}  192.0.2.1  -",
    ]
    assert said.startswith("keycluster: there are more than 2 records; see --limit\nkeycluster: Searched accounts")
    assert run("audit", "query", trail, "--refused") == 0
    printed, said = capsys.readouterr()
    assert [line.isprintable() for line in printed.splitlines()] == [True, True]
    assert "=cmd|'/c calc'!A0\\x1b[2J\\x9b2J\\n\\u202e" in printed
    assert said.count("\n") == 1


def test_query_prints_records_as_they_are(trail: Path, capsysbinary: pytest.CaptureFixture[bytes]) -> None:
    """All records are printed unchanged, one per line, so scripts can verify the chain's hashes."""
    assert run("audit", "query", trail, "--json", "--oldest-first") == 0
    lines = capsysbinary.readouterr().out.splitlines()
    assert [json.loads(line)["eventTime"][8:10] for line in lines] == ["01", "02", "03", "04", "05"]
    assert json.loads(lines[0])["requestParameters"]["encryptionContext"] == {"note": NASTY}
    canonical = json.dumps(json.loads(lines[0]), sort_keys=True, separators=(",", ":"), ensure_ascii=False)
    assert lines[0] == canonical.encode()


@pytest.mark.parametrize(
    ("options", "days"),
    [
        (["--since", "2025-12-04"], "54"),
        (["--until", "2025-12-02"], "21"),
        (["--until", "2025-12-02T10:00"], "21"),
        (["--until", "2025-12-02T09:59:59"], "1"),
        (["--since", "2025-12-02T12:00+02:00", "--until", "2025-12-03"], "32"),
        (["--key", "k", "--limit", "1"], "5"),
        (["--error", "NotFoundException"], "1"),
        (["--caller", ACCOUNT, "--operation", "Encrypt"], ""),
    ],
)
def test_query_by_time_and_words(
    trail: Path, options: list[str], days: str, capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    """A date covers its whole day, at both ends of the range."""
    assert run("audit", "query", trail, "--json", *options) == 0
    lines = capsysbinary.readouterr().out.splitlines()
    assert "".join(json.loads(line)["eventTime"][9] for line in lines) == days


def test_json_on_a_terminal_commands_it_nothing(trail: Path) -> None:
    """C1 and bidirectional controls are escaped on a terminal, without changing the JSON's value."""
    screen, terminal = pty.openpty()
    command = [sys.executable, "-m", "keycluster", "audit", "query", str(trail), "--json", "--refused"]
    done = subprocess.run(command, stdout=terminal, stderr=subprocess.PIPE, check=False, timeout=60)
    os.close(terminal)
    printed = os.read(screen, 100_000).decode().strip()
    assert (done.returncode, done.stderr.count(b"\n")) == (0, 1)
    assert printed.isprintable()
    assert json.loads(printed)["requestParameters"]["keyId"] == NASTY


def test_a_damaged_file_is_named(trail: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Both commands report it with status 1, in every format, and still read the other files."""
    path = sorted(trail.rglob("*.json.gz"))[2]
    path.write_bytes(path.read_bytes()[:50])
    for form in ([], ["--json"]):
        assert run("audit", "query", trail, *form) == 1
        printed, said = capsys.readouterr()
        assert printed.count("2025-12-05T10:00:00Z") == 1
        assert said.count("\n") == 2
        assert f"{path}: its end is missing" in said
    for form in ([], ["--json"], ["--csv"]):
        assert run("audit", "usage", trail, "--account", ACCOUNT, "--month", "2025-12", "--no-summaries", *form) == 1
        assert str(path) in capsys.readouterr().err


@pytest.mark.slow
def test_a_place_that_cannot_be_listed(trail: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The status is 2, as for a place without a trail, because a partial result would mislead."""
    wrong = trail / "AWSLogs" / "444455556666" / "CloudTrail"
    wrong.parent.mkdir()
    wrong.write_bytes(b"")
    for words in (
        ["audit", "query"],
        ["audit", "verify"],
        ["audit", "usage", "--account", wrong.parent.name, "--month=2025-12"],
    ):
        assert run(*words, trail) == 2
        assert capsys.readouterr() == ("", f"keycluster: {wrong}: Not a directory\n")


def test_usage_for_people(trail: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Shows calls, key-hours and cost, and says which figures are unknown."""
    (tmp_path / "prices").write_text(PRICES)
    words = ["audit", "usage", trail, "--account", ACCOUNT, "--month", "2025-12", "--prices", tmp_path / "prices"]
    assert run(*words) == 0
    printed = capsys.readouterr().out
    assert "us-east-1  k    Decrypt    4      0\n" in printed
    assert "total                      5      1\n" in printed
    assert "oldest file (2025-12-01 10:00 UTC)" in printed
    assert "=1+1    4 calls" in printed


def test_usage_as_csv_has_no_formulas(trail: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """That holds for any file or caller name."""
    (tmp_path / "prices").write_text(PRICES)
    words = [
        "audit",
        "usage",
        trail,
        "--account",
        ACCOUNT,
        "--month",
        "2025-12",
        "--csv",
        "--prices",
        tmp_path / "prices",
    ]
    assert run(*words) == 0
    rows = list(csv.DictReader(io.StringIO(capsys.readouterr().out)))
    assert [(row["kind"], row["item"], row["quantity"], row["amount"]) for row in rows] == [
        ("calls", "Decrypt", "1", ""),
        ("calls", "Decrypt", "4", ""),
        ("key-hours", "", "734", ""),
        ("charge", "'=1+1", "4", "2.00"),
        ("charge", "keys", "734", "0.99"),
    ]


def test_a_bill_needs_every_nodes_directory(trail: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """That of an idle node has only its node list."""
    for folder, node in ((trail, "n1"), (tmp_path / "idle", "n2")):
        (folder / NODE_LISTS).mkdir(parents=True)
        (folder / NODE_LISTS / f"us-east-1_{node}.json").write_text('{"n1":{"admitted":1},"n2":{"admitted":2}}')
    words = ["--account", ACCOUNT, "--month", "2025-12"]
    assert run("audit", "usage", trail, *words) == 1
    printed, said = capsys.readouterr()
    assert "Decrypt    4" in printed
    assert "incomplete: Calls at node n2 are missing" in said
    assert run("audit", "query", trail) == 1
    assert "incomplete: Calls at node n2 are missing" in capsys.readouterr().err
    assert run("audit", "usage", trail, tmp_path / "idle", *words) == 0
    assert run("audit", "usage", tmp_path / "idle", *words) == 2


def test_a_search_of_files_without_the_keys_account(trail: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run("audit", "query", trail, "--key", arn("11111111-2222-4333-8444-555555555555", "200000000001")) == 1
    assert "incomplete: Calls with this key are missing: only the trail of its account" in capsys.readouterr().err


def test_usage_as_json(trail: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Amounts are strings, because a float isn't exact."""
    (tmp_path / "prices").write_text(PRICES)
    words = [
        "audit",
        "usage",
        trail,
        "--account",
        ACCOUNT,
        "--month",
        "2025-12",
        "--json",
        "--prices",
        tmp_path / "prices",
    ]
    assert run(*words) == 0
    answer = json.loads(capsys.readouterr().out)
    assert answer["calls"][1] == {
        "region": "us-east-1", "key": "k", "operation": "Decrypt", "calls": 4, "refused": 0,
    }  # fmt: skip
    assert answer["bill"]["total"] == "2.99"
    assert answer["unreadable"] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "status", "said"),
    [
        ("audit query {folder}/nowhere", 2, "nowhere is not a directory"),
        ("audit query {trail} {trail}/AWSLogs", 2, "{trail}/AWSLogs has no audit trail"),
        (
            "audit usage s3:/trail --account 111122223333 --month 2025-12",
            2,
            "neither a directory nor s3://BUCKET[/PREFIX]",
        ),
        ("audit query {trail} --since 2025-12-02 --until 2025-12-01", 2, "--since is after --until"),
        ("audit query {trail} --since yesterday", 2, "a date or a time, such as"),
        ("audit query {trail} --since 0001-01-01T00:00+12:00", 2, "a date or a time, such as"),
        ("audit query {trail} --key \udcff", 2, "not valid text"),
        ("audit query {trail} --limit 0", 2, "--limit"),
        ("audit usage {trail} --month 2025-12", 2, "--account"),
        ("audit usage {trail} --account 1 --month 2025-12", 2, "twelve digits"),
        ("audit usage {trail} --account 111122223333 --month 1.12.", 2, "a month, as in 2026-12"),
        ("audit usage {trail} --account 111122223333 --month 2025-12 --prices {folder}", 1, "directory"),
        ("audit usage {trail} --account 111122223333 --month 2025-12 --json --csv", 2, "not allowed"),
    ],
)
def test_mistakes(trail: Path, words: str, status: int, said: str, capsys: pytest.CaptureFixture[str]) -> None:
    """Each gives one line, and possibly a hint."""
    places = {"folder": str(trail.parent), "trail": str(trail)}
    try:
        ended: object = run(*(word.format(**places) for word in words.split()))
    except SystemExit as wrong:
        ended = wrong.code
    printed, complaint = capsys.readouterr()
    assert (ended, printed) == (status, "")
    assert said.format(**places) in complaint
    assert complaint.count("\n") <= 2
