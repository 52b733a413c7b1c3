"""Summaries give the counts of a full scan whatever happens to them, and verification notices a forged one."""

import gzip
import json
import shutil
import zlib
from collections import Counter
from datetime import UTC, datetime
from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from keycluster.cli.main import main
from keycluster.cluster.environment import Bucket, LookupLimits
from keycluster.cluster.schema import operations
from keycluster.cluster.schema.audit.iam_fields import RESOURCE_FIELDS
from keycluster.cluster.types import SECOND
from keycluster.node.common.system.helper_process import open_helper
from keycluster.node.kms.audit import packing
from keycluster.node.kms.audit.frames import encode_frame
from keycluster.node.kms.audit.lookup_messages import MergeTask
from keycluster.node.kms.audit.lookup_service import TrailLookup
from keycluster.node.kms.audit.record import VERSION, AuditRecord, RecordedCaller, RequestOrigin, RoleSession
from keycluster.node.kms.audit.region_marks import REGION_MARKS
from keycluster.node.kms.audit.summaries import builder
from keycluster.node.kms.audit.summaries.builder import DAY_S
from keycluster.node.kms.audit.summaries.content import (
    DamagedSummary,
    RowPrefilter,
    Section,
    compressed_line,
    decode_reads,
    decode_summary,
    encode_summary,
)
from keycluster.node.kms.audit.summaries.positions import ChainRange, Positions
from keycluster.trail import summarising
from keycluster.trail.checking.files import TrailFiles
from keycluster.trail.checking.summaries import CONTRADICTS
from keycluster.trail.checking.trail import check_trail
from keycluster.trail.lookup import merge_process
from keycluster.trail.reading import files as trail_files
from keycluster.trail.reading import parts, summaries
from keycluster.trail.reading.days import Day
from keycluster.trail.reading.events import SeenEvents, decode_events
from keycluster.trail.reading.excerpts import ExcerptFinder
from keycluster.trail.reading.files import ALWAYS, Period, list_files, read_parts
from keycluster.trail.reading.query import Query
from keycluster.trail.reading.search import TrailSearch
from keycluster.trail.reading.sources import DirectorySource
from keycluster.trail.reading.summaries import StoredSummary, SummaryReader
from keycluster.trail.reading.summary_filter import SummaryFilter
from keycluster.trail.summarising import Silent, Written
from tests.support.node.common.system.s3_server import CREDENTIALS, moto_server, s3_client, without_proxies
from tests.support.trail.summaries import summarise

ACCOUNT, REGION, DAY = "111122223333", "us-east-1", 20_000
OPERATIONS = ("Encrypt", "Decrypt", "Encrypt", "DisableKey", "Encrypt", "CreateAlias", "sts:AssumeRole")


def record(number):
    """Every call has its own session of one role. A write has the same id at every node."""
    operation, time = OPERATIONS[number % 7], (DAY * DAY_S + 30 * number) * SECOND
    is_write, session = "crypt" not in operation, RoleSession(f"arn:aws:iam::{ACCOUNT}:role/app", time)
    return AuditRecord(
        *(ACCOUNT, number, 0 if number == 8 else time, operation, "ab" * 16, f"ASIA{number:016}", RequestOrigin()),
        resource=f"arn:aws:kms:{REGION}:{ACCOUNT}:key/{number % 2}",
        caller=RecordedCaller(f"arn:aws:sts::{ACCOUNT}:assumed-role/app/s{number}", "AROA" + "A" * 17, session),
        event=number.to_bytes(16) if is_write else b"",
        is_applied=is_write,
        version=VERSION,
    )


def pack(records, node="n1", segment=1):
    frame = encode_frame(list(map(msgspec.msgpack.encode, records)))
    return packing.pack(packing.PackRequest(REGION, node, f"life of {node}", segment, frame, {}))


def deliver(root, first, last, node="n1"):
    store(root, pack(map(record, range(first, last + 1)), node, first))


def store(root, packed):
    for file in packed.files:
        (root / file.name).parent.mkdir(parents=True, exist_ok=True)
        (root / file.name).write_bytes(file.content)


@pytest.fixture
def trail(tmp_path):
    for first in (1, 21, 41):
        deliver(tmp_path, first, first + 19)
    return tmp_path


def paths(root, kind):
    return sorted(root.glob(f"*/*/{kind}/**/*.gz"))


class NotingSource(DirectorySource):
    """Counts the objects that are read, by their kind."""

    def __init__(self, root):
        super().__init__(root)
        vars(self)["kinds"] = Counter()  # The base class is frozen.

    def read(self, name, bytes_max):
        content = super().read(name, bytes_max)
        self.kinds[name.split("/")[2]] += 1
        return content


def count(decoded, seen, period):
    found = Counter()
    for file, events in decoded:
        seen.turn_to(file)
        inside = (one for one in filter(seen.is_first, events) if file.time_of(one.event_time) in period)
        found.update((one.event_name, one.key) for one in inside)
    return found


def rows_of(summary):
    return map(summary.row, range(len(summary.reads.calls)))


def objects_read(root, period=ALWAYS):
    """Asserts that summaries give the counts of a scan, and returns the objects that this took."""

    def decode(_file, content):
        return decode_events(content)

    source, seen, found = NotingSource(root), SeenEvents(), Counter()
    for summary in SummaryReader(set(Section), Silent(), period=period).read(list_files([source])):
        found += count(summary.records(decode, Silent()), seen, period)
        for row in rows_of(summary):
            found[row.event.event_name, row.event.key] += row.event.calls
        assert sum(sum(calls.values()) for _, calls in summary.minutes) == sum(summary.reads.calls)
    assert found == count(read_parts(list_files([DirectorySource(root)]), decode, Silent()), SeenEvents(), period)
    assert found
    return source.kinds


def contradictions(root, since=None):
    report = check_trail(TrailFiles([DirectorySource(root)]), keys={}, since=since, checks_summaries=True)
    return [root / finding.file for finding in report.findings if finding.problem == CONTRADICTS]


def test_a_merged_day_is_one_object_with_a_row_for_each_role_key_and_operation(trail):
    assert objects_read(trail) == {"files-1": 3}
    assert (summarise(trail), summarise(trail)) == (Written(days=1), Written())
    assert objects_read(trail) == {"days-1": 1}
    (summary,) = SummaryReader({Section.READS}, Silent()).read(list_files([DirectorySource(trail)]))
    assert [row.event.user_identity.name for row in rows_of(summary)] == ["assumed-role/app/"] * 4
    for row in rows_of(summary):
        alike = [one for one in decode_events(row.file.read()) if one.key == row.event.key]
        last = [one for one in alike if one.event_name == row.event.event_name][-1]
        assert (last.event_id, last.event_time) == (row.event.event_id, row.event.event_time)
    header, *_ = map(json.loads, gzip.decompress(paths(trail, "days-1")[0].read_bytes()).splitlines())
    assert header["chains"] == [["life of n1", ACCOUNT, 1, 60]]


def test_an_interim_merge_covers_the_files_before_its_hour_if_they_are_many(trail, monkeypatch):
    deliver(trail, 121, 140)
    for files_min, objects in ((4, {"files-1": 4}), (3, {"days-1": 1, "files-1": 1})):
        monkeypatch.setattr(merge_process, "INTERIM_FILES_MIN", files_min)
        assert [
            step.failure
            for step in merge_process.merge(MergeTask(REGION, b"", DAY, 1, 1 << 30), DirectorySource(trail))
        ] == [""]
        assert objects_read(trail) == objects
    summarise(trail)
    assert (objects_read(trail), contradictions(trail)) == ({"days-1": 1}, [])


def test_each_operation_is_where_a_search_looks_and_polling_is_only_counted():
    counted = set()
    for name in (*operations.OPERATIONS, "LogIn", "RefusedRequests"):
        (summary,) = pack([replace(record(1), operation=name, resource="")]).summaries
        (section,) = decode_summary(summary.content)[1].keys() - {Section.MINUTES}
        assert section in SummaryFilter(Query(operation=name)).sections, name
        counted |= {name} if section == Section.READS else set()
    assert {"Decrypt", "LogIn", "ListNodes", "NodeStatus", "sts:GetCallerIdentity", "LookupEvents"} <= counted
    # A row has no IAM resources, so a search for one would miss such a call. A key policy's name is none.
    others = counted - {"LogIn", "GetKeyPolicy"}
    assert not [name for name in others if RESOURCE_FIELDS.keys() & operations.OPERATIONS[name].recorded]


@pytest.mark.parametrize("attribute", [("ResourceName", "role/cleaner"), ("ResourceType", "AWS::IAM::Role")])
def test_a_search_for_a_role_opens_the_files_whose_kms_reads_may_name_it(trail, attribute):
    role = f"arn:aws:iam::{ACCOUNT}:role/cleaner"
    store(trail, packed := pack([replace(record(1), operation="ListRetirableGrants", resource=role)], "n2"))
    query = Query(attributes=(attribute,))
    finder = ExcerptFinder(lambda: [query], uses_summaries=True)
    files = list_files([DirectorySource(trail)])
    assert {file.name for file in files if file not in finder.of_files(files)} == {packed.log_files[0].name}
    summarise(trail)
    found = TrailSearch(query, Silent(), uses_summaries=True).by_file(
        [Day(files[0].newest.date(), files[0].source, [files])], newest_first=False
    )
    assert sum(b"ListRetirableGrants" in one.text for file in found for part in file.parts for one in part) == 1
    assert not SummaryFilter(query).is_exact


def test_counted_logins_are_not_billed(tmp_path, capsys):
    store(tmp_path, pack([record(1), replace(record(2), operation="LogIn", resource="")]))
    usage = ["audit", "usage", str(tmp_path), "--account", ACCOUNT, "--month", "2024-10", "--json"]
    assert main(usage) == 1
    assert "Restores and lost nodes can't be seen" in capsys.readouterr().out
    [own] = tmp_path.glob(f"AWSLogs/{ACCOUNT}/CloudTrail/*")
    (tmp_path / REGION_MARKS / own.name).mkdir(parents=True)
    assert main(usage) == 0
    bill = capsys.readouterr().out
    assert ("Decrypt" in bill, "LogIn" in bill) == (True, False)


def flip_last_byte(path):
    content = path.read_bytes()
    path.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))


MISHAPS = {
    "a late node": lambda root: deliver(root, 1, 30, "n2"),
    "redelivery under another name": lambda root: deliver(root, 35, 70),
    "an expired file": lambda root: paths(root, "CloudTrail")[0].unlink(),
    "deleted summaries": lambda root: shutil.rmtree(root / "Summaries"),
    "a damaged section": lambda root: flip_last_byte(paths(root, "days-1")[-1]),
    "all damaged": lambda root: [path.write_bytes(b"x") for path in paths(root, "*s-1")],
}


@pytest.mark.parametrize("apart_bytes", [1, summarising.APART_BYTES])
@pytest.mark.parametrize("mishap", MISHAPS)
def test_a_mishap_costs_only_time_until_the_next_merge(trail, monkeypatch, mishap, apart_bytes):
    monkeypatch.setattr(summarising, "APART_BYTES", apart_bytes)
    summarise(trail)
    MISHAPS[mishap](trail)
    assert objects_read(trail).keys() != {"days-1"}
    before = {path: path.read_bytes() for path in paths(trail, "*")}
    assert summarise(trail).days == 1
    assert objects_read(trail).keys() == {"days-1"}
    assert before == {path: path.read_bytes() for path in before}
    assert contradictions(trail) == []


def test_only_the_file_in_which_a_period_begins_is_scanned(trail):
    summarise(trail)
    begin = datetime.fromtimestamp(record(30).time // SECOND, UTC)
    assert objects_read(trail, Period(begin, ALWAYS.end))["CloudTrail"] == 1
    assert objects_read(trail, Period(ALWAYS.begin, begin))["CloudTrail"] == 1


def test_a_scan_compresses_nothing(trail, monkeypatch):
    """Today's small files have no summaries, and a bill of all accounts scans thousands of them."""
    monkeypatch.delattr(zlib, "compress")
    reader, files = SummaryReader(set(Section), Silent(), uses_stored=False), list_files([DirectorySource(trail)])
    scanned = list(reader.read(files))
    kept = [events for one in scanned for _, events in one.records(lambda _, part: decode_events(part), Silent())]
    assert sum(map(len, kept)) + sum(sum(one.reads.calls) for one in scanned) == 60


def test_a_reader_downloads_only_its_sections(trail, monkeypatch):
    monkeypatch.setattr(summarising, "APART_BYTES", 1)
    summarise(trail)
    (summary,) = SummaryReader({Section.NAMES}, Silent()).read(list_files([source := NotingSource(trail)]))
    assert (list(summary.kept), source.kinds) == ([Section.NAMES], {"days-1": 2})


def test_files_beyond_the_memory_limits_are_still_counted(trail, monkeypatch):
    summarise(trail, memory_bytes=1)
    assert objects_read(trail) == {"days-1": 1, "files-1": 2}
    assert contradictions(trail) == []
    shutil.rmtree(trail / "Summaries")
    monkeypatch.setattr(builder, "FILE_MEMORY_MAX", 1)
    monkeypatch.setattr(summaries, "SCAN_MEMORY_MAX", 1)
    for module, limit in ((parts, "WHOLE_BYTES_MAX"), (parts, "PART_BYTES"), (trail_files, "BLOCK_BYTES_MAX")):
        monkeypatch.setattr(module, limit, 4_000)
    assert objects_read(trail) == {"CloudTrail": 3}
    assert summarise(trail) == Written(files=0, days=1)
    assert objects_read(trail) == {"days-1": 1}


def test_invented_key_names_cost_only_their_own_account_its_summary(monkeypatch):
    monkeypatch.setattr(packing, "FILE_MEMORY_MAX", 100_000)
    invented = (
        replace(record(7), account="444455556666", number=number + 1, parameters=(f"alias/{number}",))
        for number in range(packing.RECORDS_PER_CHECK)
    )
    packed = pack([record(1), *invented])
    assert len(packed.log_files) == 2
    assert [summary.name.split("/")[1] for summary in packed.summaries] == [ACCOUNT]


def edited(section, old, new):
    return lambda header, sections: (
        header,
        sections | {section: compressed_line(gzip.decompress(sections[section]).rstrip().replace(old, new, 1))},
    )


FORGERIES = {
    "a count": edited(Section.READS, b'"calls":[', b'"calls":[1'),
    "a caller": edited(Section.READS, b"role/app", b"role/other"),
    # A search for one key decodes only a part of these, or nothing, and so uses them.
    "an invalid target": edited(Section.READS, b'"targets":[', b'"targets":[{"keys":5},'),
    "no JSON": lambda header, sections: (header, sections | {Section.READS: compressed_line(b"x")}),
    "a minute": edited(Section.MINUTES, b'":1', b'":7'),
    "a write": edited(Section.OTHERS, b"DisableKey", b"EnableKey"),
    "no aliases": lambda header, sections: (header, {name: one for name, one in sections.items() if name != "names"}),
    "more positions": lambda header, sections: (replace(header, chains=[replace(header.chains[0], last=99)]), sections),
}


@pytest.mark.parametrize("kind", ["files-1", "days-1"])
@pytest.mark.parametrize("forgery", FORGERIES)
def test_verification_names_a_forged_summary(trail, kind, forgery):
    summarise(trail)
    path = paths(trail, kind)[0]
    path.write_bytes(encode_summary(*FORGERIES[forgery](*decode_summary(path.read_bytes()))))
    assert contradictions(trail) == [path]


@pytest.mark.parametrize(
    ("old", "new", "targets"), [(b"", b"", 1), (b"key/1", rb"key\/1", 2), (b'{"keys', b'{\n"keys', 2)]
)
def test_other_spellings_of_the_same_json_hide_no_row_from_the_prefilter(trail, old, new, targets):
    line = gzip.decompress(decode_summary(paths(trail, "files-1")[0].read_bytes())[1][Section.READS])
    reads = decode_reads(gzip.compress(line.replace(old, new)), RowPrefilter([b'key/1"'], []))
    assert len(reads.targets) == targets
    assert sum(n for at, n in zip(reads.target, reads.calls, strict=True) if reads.targets[at].keys[0][-1] == "1") == 5


def test_a_summary_that_escapes_verification_by_a_made_up_file_is_not_used(trail):
    summarise(trail)
    (path,) = paths(trail, "days-1")
    header, sections = decode_summary(path.read_bytes())
    made_up = replace(header.files[0], name=header.files[0].name.replace(".json", "X.json"))
    path.write_bytes(encode_summary(replace(header, files=[*header.files, made_up]), sections))
    assert objects_read(trail) == {"days-1": 1, "files-1": 3}


@pytest.mark.parametrize("name", ["x.new", f"{ACCOUNT}_CloudTrail_{REGION}_20200101T0000Z_A.json.gz"])
def test_a_summary_is_unusable_if_it_names_a_file_that_verification_would_not_read(trail, name):
    summarise(trail)
    (path,) = paths(trail, "days-1")
    header, sections = decode_summary(path.read_bytes())
    files = [*header.files, replace(header.files[0], name=name)]
    path.write_bytes(encode_summary(replace(header, files=files), sections))
    with pytest.raises(DamagedSummary):
        StoredSummary(DirectorySource(trail), str(path.relative_to(trail)))


def test_a_forged_summary_hides_no_call_of_another_day(trail):
    summarise(trail)
    (path,) = paths(trail, "days-1")
    header, sections = decode_summary(path.read_bytes())
    path.write_bytes(encode_summary(replace(header, chains=[replace(header.chains[0], last=9_999)]), sections))
    deliver(trail, 3_001, 3_020)
    assert objects_read(trail) == {"days-1": 1, "files-1": 1}


def test_a_day_summary_is_verified_although_the_period_begins_within_its_day(trail):
    summarise(trail)
    (path,), since = paths(trail, "days-1"), datetime.fromtimestamp(DAY * DAY_S + 900, UTC)
    assert contradictions(trail, since=since) == []
    path.write_bytes(encode_summary(*FORGERIES["a count"](*decode_summary(path.read_bytes()))))
    assert contradictions(trail, since=since) == [path]


def test_verification_follows_a_forgery_into_the_merge_and_ignores_compression(trail, capsys):
    forged, recompressed, _ = paths(trail, "files-1")
    forged.write_bytes(encode_summary(*FORGERIES["a count"](*decode_summary(forged.read_bytes()))))
    header, sections = decode_summary(recompressed.read_bytes())
    recompressed.write_bytes(
        encode_summary(header, {name: gzip.compress(gzip.decompress(one), 0) for name, one in sections.items()})
    )
    summarise(trail)
    flip_last_byte(forged)  # Readers of its other sections still use it.
    assert contradictions(trail) == [forged, *paths(trail, "days-1")]
    assert main(["audit", "verify", str(trail)]) == 1
    assert f"{forged.name}: {CONTRADICTS}" in capsys.readouterr().out


def test_the_command_builds_what_packing_would_have_and_names_damaged_files(trail, capsys):
    packed = [path.read_bytes() for path in paths(trail, "files-1")]
    shutil.rmtree(trail / "Summaries")
    assert main(["audit", "summarise", str(trail), "--since", "1d", "--until", "9d"]) == 2
    assert main(["audit", "summarise", str(trail), "--since", "1d", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["files"] == 0
    flip_last_byte(damaged := paths(trail, "CloudTrail")[0])
    assert main(["audit", "summarise", str(trail), "--json"]) == 1
    printed = capsys.readouterr()
    assert json.loads(printed.out) == {"files": 3, "file_summaries": 2, "day_summaries": 1}
    assert damaged.name in printed.err
    flip_last_byte(damaged)
    assert main(["audit", "summarise", str(trail)]) == 0
    assert [path.read_bytes() for path in paths(trail, "files-1")] == packed
    assert objects_read(trail) == {"days-1": 1}


@pytest.mark.slow
async def test_a_node_merges_a_day_in_a_helper_process(trail):
    config = SimpleNamespace(region=REGION, node="n1", audit=SimpleNamespace(objects=trail))
    lookup = TrailLookup(config, open_helper, LookupLimits(process_bytes=72 << 20), members=lambda: 1)
    (obstacle := trail / "Summaries" / ACCOUNT / "days-1").touch()
    assert "Not a directory" in await lookup.merge_summaries(DAY, 24)
    obstacle.unlink()
    paths(trail, "files-1")[0].unlink()
    assert await lookup.merge_summaries(DAY, 24) is None
    assert (objects_read(trail), len(paths(trail, "files-1"))) == ({"days-1": 1}, 3)


@pytest.mark.slow
async def test_a_node_merges_a_day_in_a_bucket_as_in_a_directory(trail, monkeypatch):
    config = SimpleNamespace(region=REGION, node="n1", audit=SimpleNamespace(objects=Bucket("trail", "kms")))
    lookup = TrailLookup(config, open_helper, LookupLimits(process_bytes=96 << 20), members=lambda: 1)
    without_proxies(monkeypatch)
    with moto_server("trail") as address:
        for name, value in {**CREDENTIALS, "AWS_ENDPOINT_URL_S3": address}.items():
            monkeypatch.setenv(name, value)
        s3 = s3_client(address)
        for path in paths(trail, "CloudTrail"):
            s3.put_object(Bucket="trail", Key=f"kms/{path.relative_to(trail)}", Body=path.read_bytes())
        assert await lookup.merge_summaries(DAY, 24) is None
        assert summarise(trail).days == 1
        for path in paths(trail, "*s-1"):
            assert (
                s3.get_object(Bucket="trail", Key=f"kms/{path.relative_to(trail)}")["Body"].read() == path.read_bytes()
            )


@given(st.lists(st.tuples(st.integers(0, 30), st.integers(0, 4))))
def test_positions_are_a_set(additions):
    positions, model = Positions(), set()
    for first, more in additions:
        ranges, numbers = [ChainRange("life", ACCOUNT, first, first + more)], range(first, first + more + 1)
        assert positions.overlaps(ranges) == (not model.isdisjoint(numbers))
        if more:
            positions.update(ranges)
        else:
            assert positions.add("life", ACCOUNT, first) == (first not in model)
        model.update(numbers)
    assert [number for one in positions for number in range(one.first, one.last + 1)] == sorted(model)
    assert len(list(positions)) == sum(number - 1 not in model for number in model)
