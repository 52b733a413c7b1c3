"""Measures searches and bills in the third year of the reference company's trail, on MinIO.

`tests/support/region/company_trail.py` says which records are real and which summaries are synthesised. Each
measurement through the API starts the node again, so that it has cached nothing.
"""

import os
import re
import time
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest
import trio

from keycluster.cluster.environment import Bucket
from keycluster.node.common.system.environment import open_bucket
from keycluster.node.kms.audit.lookup_messages import MergeTask
from keycluster.node.kms.audit.summaries.builder import DAY_S
from keycluster.node.kms.audit.summaries.merge_schedule import DAY_HOURS, FINISHED_AFTER_S, INTERIM_HOURS
from keycluster.reports.recent_calls import COMMAND_SECONDS, recent_calls
from keycluster.trail.lookup.merge_process import merge
from keycluster.trail.reading.buckets import BucketSource, event_loop
from tests.support.integrations.minio import minio_server, use_variables
from tests.support.region.archived_region import FIRST, ArchivedRegion
from tests.support.region.company_trail import (
    ACCOUNT,
    ALIAS,
    BUCKET,
    CALLS_A_FILE,
    IDLE_CALLS,
    KEYS,
    NODES,
    REGION,
    SLOT_S,
    SLOTS_A_DAY,
    CompanyTrail,
    Records,
    arn,
)
from tests.support.region.peak_memory import COMMAND_S_MAX, time_and_memory

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
DAYS = 760
NEWEST_SLOTS, OLDER_SLOTS = 58, 24
"""The real slots just before now, and those of a month ago."""
CALLS_A_DAY = SLOTS_A_DAY * NODES * CALLS_A_FILE
TENFOLD_FILES = 7
"""A full spool segment has about 29,000 of these records, so ten times the calls take seven times the files."""
DAY_COPIES = sum(range(0, DAY_HOURS + 1, INTERIM_HOURS)) / DAY_HOURS
"""The size of a day summary and its interim summaries, which grow with the hour, relative to the first."""
MIB_MAX, OVERHEAD_MAX = 300, 0.15


@dataclass
class Questions:
    """Each method checks its answer."""

    region: ArchivedRegion
    key: str
    idle_key: str
    quarter: int
    """The second at which the last 90 days begin."""

    async def _run(self, *words: str) -> str:
        return await trio.to_thread.run_sync(partial(self.region.run, "audit", *words, seconds_max=COMMAND_S_MAX))

    async def callers(self, key: str, *place: str) -> None:
        since = f"{datetime.fromtimestamp(self.quarter, UTC):%Y-%m-%dT%H:%M}"
        table = await self._run("query", *place, "--key", key, "--since", since, "--by-caller")
        rows = [row for row in table.splitlines() if re.search(r"role/app10[01]\b", row)]
        assert len(rows) == 2, table
        assert all(since[:10] in row for row in rows), table

    async def latest_events(self, *place: str) -> None:
        lines = await self._run("query", *place, "--key", self.idle_key, "--limit", str(IDLE_CALLS), "--json")
        assert len(lines.splitlines()) == IDLE_CALLS

    async def bill(self, *place: str) -> None:
        month = f"{datetime.fromtimestamp(time.time() - 45 * DAY_S, UTC):%Y-%m}"
        report = await self._run("usage", *place, "--account", ACCOUNT, "--month", month, "--json")
        assert self.idle_key in report

    async def get_usage(self) -> None:
        async with self.region.client() as client:
            while not (usage := await client.get_usage()).months:
                await trio.sleep(0.5)
        assert not usage.unreadable_files
        for month in usage.months[:-1]:
            assert month.calls >= 28 * CALLS_A_DAY
            assert month.key_hours >= 28 * 24 * (KEYS - 1)

    async def preview(self) -> None:
        async with self.region.client() as client:
            policy = (await client.get_key_policy(key_id=self.key)).policy
            found = await recent_calls(client, arn(self.key), policy, seconds=COMMAND_SECONDS)
        assert found.checked > 29 * CALLS_A_DAY / 1_100, found  # The key gets one call in 990.
        assert found.since <= time.time() - 30 * DAY_S, found

    def with_limits(self) -> dict:
        files = f"s3://{BUCKET}"
        return {
            "a key's callers, API": (30, partial(self.callers, self.key)),
            "a key's callers, files": (30, partial(self.callers, self.key, files)),
            "an alias's callers, API": (30, partial(self.callers, ALIAS)),
            "an alias's callers, files": (30, partial(self.callers, ALIAS, files)),
            "an idle key's events, API": (60, self.latest_events),
            "an idle key's events, files": (60, partial(self.latest_events, files)),
            "a month's bill, files": (60, partial(self.bill, files)),
            "GetUsage": (60, self.get_usage),
            "a preview": (20, self.preview),
        }


async def measure(questions: Questions, *only: str) -> dict[str, tuple[float, float]]:
    results, region = {}, questions.region
    for name in only or questions.with_limits():
        _, question = questions.with_limits()[name]
        region.start(FIRST)
        region.until_serves(FIRST, "voter")
        seconds, mib = results[name] = await time_and_memory(question)
        region.stop(FIRST)
        print(f"{name:<30}{seconds:>7.1f} s{mib:>6.0f} MiB", flush=True)
    return results


def merge_today(slot: int) -> None:
    """Does the interim merge that a node would have done last."""
    day, second = divmod(slot * SLOT_S - FINISHED_AFTER_S, DAY_S)
    task = MergeTask(REGION, Bucket(BUCKET, ""), day, second // 3_600 // INTERIM_HOURS * INTERIM_HOURS, MIB_MAX << 20)
    with event_loop() as loop:
        assert merge(task, BucketSource(open_bucket(task.store), loop)) == ""


class Years:
    """Real records lie wherever a question needs them: at the ends of its period, and at the idle key's last use."""

    def __init__(self, trail: CompanyTrail, records: Records, key: str) -> None:
        now = int(time.time()) // SLOT_S
        today, newest = now // SLOTS_A_DAY, range(now - NEWEST_SLOTS, now)
        quarter, idle, month = (now - days * SLOTS_A_DAY for days in (90, 80, 30))
        real = [*newest, quarter, idle, *range(month, month + OLDER_SLOTS)]
        for slot in real:
            trail.add_real_slot(slot, uses_idle_key=slot == idle)
        first, *later = days = range(today - DAYS, today + 1)
        trail.add_midnight(first, records.alias_change(first * DAY_S + 1, ALIAS, key))
        for day in later:
            trail.add_midnight(day)
        merged = {day: trail.fill_day(day, newest, until_slot=now) for day in {slot // SLOTS_A_DAY for slot in real}}
        day_bytes = max(trail.store_day_summary(day, summary) for day, summary in merged.items() if day != today)
        self.model, self.copied = merged[quarter // SLOTS_A_DAY], [day for day in days[:-1] if day not in merged]
        for day in self.copied:
            trail.copy_day(day, self.model)
        merge_today(now)
        self.quarter = quarter * SLOT_S + 120
        self.overhead = (
            trail.summary_bytes + DAY_COPIES * day_bytes * trail.real_calls / CALLS_A_DAY
        ) / trail.log_bytes
        print(f"\n{trail.real_calls:,} real calls, of {trail.log_bytes / trail.real_calls:.0f} bytes each")
        print(f"summaries add {self.overhead:.1%}; a day summary has {day_bytes / 1e6:.1f} MB", flush=True)


@pytest.mark.timeout(7_200)
async def test_searches_and_bills_take_seconds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    region = ArchivedRegion(tmp_path / "region", None, settings=f'[audit]\nobjects = "s3://{BUCKET}"\n')
    with minio_server(tmp_path, BUCKET) as minio, region:
        use_variables(monkeypatch, minio.variables)
        await region.found()
        async with region.client() as client:
            key = (await client.create_key()).key_metadata.key_id
        region.stop(FIRST)
        records = Records(key)
        trail = CompanyTrail(minio, tmp_path / "minio" / BUCKET, records)
        years = await trio.to_thread.run_sync(Years, trail, records, key)  # Its merge can't run in an event loop.
        questions = Questions(region, key, records.idle_key, years.quarter)
        usual = await measure(questions)
        for day in years.copied[-90:]:
            trail.copy_day(day, years.model, calls=10)
        print("with ten times the calls in the last 90 synthesised days")
        tenfold = await measure(questions)
        for day in years.copied[-90:]:
            trail.copy_day(day, years.model, calls=10, files=TENFOLD_FILES)
        print(f"and with {TENFOLD_FILES} times the log files, which readers list")
        await measure(questions, "a key's callers, API", "a month's bill, files")
    assert years.overhead <= OVERHEAD_MAX
    assert max(mib for _, mib in (*usual.values(), *tenfold.values())) < MIB_MAX
    assert not [name for name, (limit, _) in questions.with_limits().items() if usual[name][0] > limit]
    assert not [name for name in usual if tenfold[name][0] > 2 * usual[name][0]]
