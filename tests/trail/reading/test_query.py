"""A search returns the same records as a full scan, in order and without duplicates."""

import gzip
import json
import random
import shutil
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.simulations.benchmarks.trail_search import deliver
from keycluster.trail.reading import filters
from keycluster.trail.reading.files import ALWAYS, Period, list_files, newest_in
from keycluster.trail.reading.query import Query, search
from keycluster.trail.reading.sources import DirectorySource
from tests.support.trail.reading.delivered import ACCESS_KEY, ACCOUNT, OTHER, Heard, arn, moment, record

KEYS = ("k1", "k2", "k3", 'ü\x01"/')
OPERATIONS = {"Decrypt": 3, "GenerateDataKey": 4, "NoSuchThing": 0}
ERRORS = ("", "", "DisabledException", "NotFoundException")
TIMES = [f"2026-12-0{day}T{time}" for day in (1, 2, 4) for time in ("00:00:00", "11:59:59", "12:00:00", "23:59:30")]


def alias_arn(name: str, account: str) -> str:
    return f"arn:aws:kms:us-east-1:{account}:{name}"


@pytest.fixture(scope="module")
def trail(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """Two nodes' directories. Every third file is in both, and every fourth is duplicated under another name."""
    draw = random.Random(7)
    folders = [tmp_path_factory.mktemp(node) for node in ("n1", "n2")]
    for segment in range(1, 25):
        incarnation = draw.choice("ab")
        heads, records = {}, []
        for account in (ACCOUNT, OTHER):
            time = draw.choice(TIMES)
            for number in range(segment * 100, segment * 100 + draw.randrange(8)):
                key = draw.choice(KEYS[: 4 if segment % 5 == 0 else 3])
                names = (key, arn(key, account), f"alias/{key}", alias_arn(f"alias/{key}", account))
                operation, error = draw.choice(list(OPERATIONS)), draw.choice(ERRORS)
                count = OPERATIONS[operation]
                one = record(
                    number,
                    time if draw.random() < 0.9 else "1970-01-01T00:00",
                    operation,
                    account=account,
                    parameters=(draw.choice(names), *[None] * (count - 1)) if count else (),
                    resource="" if error == "NotFoundException" else arn(key, account),
                    error=error,
                    access_key_id=draw.choice((ACCESS_KEY, "AKIAOTHER")),
                )
                records.append(one)
        own, other = draw.sample(folders, 2)
        deliver(own, records, incarnation=incarnation, segment=segment, heads=heads)
        if segment % 3 == 0:
            deliver(other, records, incarnation=incarnation, segment=segment, heads=heads)
    for path in sorted(folders[0].rglob("*.json.gz"))[::4]:
        shutil.copy(path, path.with_name(path.name.replace(".json", "B.json")))
    return folders


@pytest.fixture(scope="module")
def everything(trail: list[Path]) -> list[dict[str, Any]]:
    """All records, with the time by which they are sorted."""
    paths = [path for folder in trail for path in folder.rglob("*.json.gz")]
    found = {}
    for path in paths:
        for one in json.loads(gzip.decompress(path.read_bytes()))["Records"]:
            time = moment(one["eventTime"])
            found[one["eventID"]] = one | {"time": newest_in(path.name) if time.year == 1970 else time}
    return list(found.values())


def is_asked_for(one: dict[str, Any], question: Query) -> bool:
    """A reference implementation of `Query.matches` on fully decoded records."""
    account = one["recipientAccountId"]
    names = {resource["ARN"] for resource in one.get("resources", ())}
    if asked := (one["requestParameters"] or {}).get("keyId"):
        names.add(
            asked
            if asked.startswith("arn:")
            else alias_arn(asked, account)
            if "alias" in asked
            else arn(asked, account)
        )
    key = question.key
    return (
        question.period.begin <= one["time"] < question.period.end
        and question.operation in ("", one["eventName"])
        and question.error in ("", one.get("errorCode"))
        and not (question.refused and "errorCode" not in one)
        and (not question.caller or question.caller in one["userIdentity"].values())
        and (not key or any(key == name or name.endswith((f":key/{key}", f":{key}")) for name in names))
    )


PERIODS = st.one_of(
    st.just(ALWAYS),
    st.lists(st.sampled_from(TIMES), min_size=2, max_size=2).map(lambda ends: Period(*map(moment, sorted(ends)))),
)
NAMES = [name for key in KEYS for name in (key, arn(key), f"alias/{key}", alias_arn(f"alias/{key}", OTHER))]
QUESTIONS = st.builds(
    Query,
    period=PERIODS,
    key=st.sampled_from(["", "", "k", *NAMES]),
    caller=st.sampled_from(["", "", ACCOUNT, ACCESS_KEY, f"arn:aws:iam::{OTHER}:root", "nobody"]),
    operation=st.sampled_from(["", "", *OPERATIONS, "Decr"]),
    error=st.sampled_from(["", "", *ERRORS]),
    refused=st.booleans(),
)


@pytest.mark.slow
@settings(max_examples=60)
@given(question=QUESTIONS, newest_first=st.booleans())
def test_search_finds_what_is_there(
    trail: list[Path], everything: list[dict[str, Any]], question: Query, newest_first: bool
) -> None:
    """Results are compared with a reader that decodes all records into memory."""
    expected = [one for one in everything if is_asked_for(one, question)]

    def place(one: dict[str, Any]) -> tuple[Any, ...]:
        chain = one["additionalEventData"]["keycluster"]
        return int(one["time"].timestamp()), chain["incarnation"], chain["number"], one["recipientAccountId"]

    expected.sort(key=place, reverse=newest_first)
    heard = Heard()
    files = list_files(map(DirectorySource, trail), period=question.period)
    search_all = search(files, question, newest_first=newest_first, reporter=heard)
    found = [json.loads(one.text) | {"time": one.time} for one in search_all]
    assert heard.unreadable == {}
    assert sorted(found, key=place, reverse=newest_first) == expected
    assert [place(one)[:3] for one in found] == [place(one)[:3] for one in expected]


def test_the_catalogue_is_searched_once_for_an_operation(monkeypatch: pytest.MonkeyPatch) -> None:
    """A search of all accounts parses its filters several times for each."""
    found = filters.operations_named("kms:decrypt")
    monkeypatch.setattr(filters, "EVENT_NAMES", ())
    assert filters.operations_named("kms:decrypt") == found == {"Decrypt"}


def test_a_word_may_stand_in_another_form(tmp_path: Path) -> None:
    """A file that another tool has re-encoded still matches."""
    deliver(tmp_path, [record(1, "2026-12-01T10:00", parameters=("alias/a", None, None))])
    path = next(tmp_path.rglob("*.json.gz"))
    text = gzip.decompress(path.read_bytes())
    for other in (text.replace(b"alias/a", rb"alias\/a"), text.replace(b"alias/a", rb"\u0061lias/a")):
        assert other != text
        path.write_bytes(gzip.compress(other))
        found = search(
            list_files([DirectorySource(tmp_path)]), Query(key="alias/a"), newest_first=True, reporter=Heard()
        )
        assert len([*found]) == 1


def test_the_newest_records_are_found_without_reading_all(tmp_path: Path) -> None:
    """Files with older ones aren't opened."""
    for day in range(1, 10):
        deliver(tmp_path, [record(day, f"2026-12-0{day}T10:00")], segment=day)
    heard = Heard()
    found = search(list_files([DirectorySource(tmp_path)]), Query(), newest_first=True, reporter=heard)
    assert next(found).time == moment("2026-12-09T10:00")
    assert len(heard.read) == 2


@pytest.mark.parametrize(
    "content",
    [b"", b"{}", b'{"Records":[{}]}', b'{"Records":[{"eventID":1}]}', b'{"Records":[]} more', b"[" * 100_000, b"\xff"],
)
def test_a_damaged_file_is_named_and_the_others_are_read(tmp_path: Path, content: bytes) -> None:
    for day in (1, 2, 3):
        deliver(tmp_path, [record(day, f"2026-12-0{day}T10:00")], segment=day)
    files = list_files([DirectorySource(tmp_path)])
    (tmp_path / files[1].name).write_bytes(gzip.compress(content))
    heard = Heard()
    found = [f"{one.time:%d}" for one in search(files, Query(), newest_first=False, reporter=heard)]
    assert found == ["01", "03"]
    assert [*heard.unreadable] == [files[1].name]
