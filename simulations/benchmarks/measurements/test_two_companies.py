"""Measures searches and bills on finished days, on MinIO: the reference company's, and those of 1,000 accounts.

`tests/support/region/finished_trail.py` says how the days are synthesised. The node starts again before each question,
so that it has cached nothing.
"""

import json
import os
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import psutil
import pytest
import trio

from keycluster.node.kms.audit.summaries.builder import DAY_S
from keycluster.trail.reading.lifecycles import Month
from tests.support.integrations.minio import minio_server, use_variables
from tests.support.region.archived_region import FIRST, ArchivedRegion
from tests.support.region.company_trail import ACCOUNT, ALIAS, BUCKET, KEYS, REGION, Records, arn
from tests.support.region.finished_trail import FinishedTrail, ModelDay, summary_of
from tests.support.region.peak_memory import COMMAND_S_MAX, time_and_memory

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
DAYS = int(os.environ.get("KEYCLUSTER_DAYS", "760"))
ACCOUNTS = int(os.environ.get("KEYCLUSTER_ACCOUNTS", "1000"))
KEYS_AN_ACCOUNT = 20
MODEL, ROLE = "999999999999", f"arn:aws:iam::{ACCOUNT}:role/app0"
REFERENCE_CALLS, SECOND_CALLS = 864, 432
"""A day's calls with one key and operation. Each company makes 200 calls a second."""
FILES, THREADS, MIB_MAX = f"s3://{BUCKET}", 6, 300


@asynccontextmanager
async def region_with_bucket(tmp_path: Path, monkeypatch) -> AsyncIterator[tuple[ArchivedRegion, FinishedTrail]]:
    region = ArchivedRegion(tmp_path / "region", None, settings=f'[audit]\nobjects = "{FILES}"\n')
    with minio_server(tmp_path, BUCKET) as minio, region:
        use_variables(monkeypatch, minio.variables)
        await region.found()
        yield region, FinishedTrail(minio, tmp_path / "minio" / BUCKET)


async def audit(region: ArchivedRegion, *words: str):
    run = partial(region.run, "audit", *words, "--json", seconds_max=COMMAND_S_MAX)
    return json.loads(await trio.to_thread.run_sync(run))


async def measure(region: ArchivedRegion, begun: float, questions: dict) -> None:
    """Each question has its limit in seconds, and checks its answer."""
    print(f"\nset up in {time.monotonic() - begun:.0f} s", flush=True)
    missed = []
    for name, (limit, question) in questions.items():
        region.start(FIRST)
        region.until_serves(FIRST, "voter")
        before = cpu_seconds()
        seconds, mib = await time_and_memory(question)
        cpu = cpu_seconds() - before
        region.stop(FIRST)
        print(f"{name:<30}{seconds:>7.1f} s{mib:>6.0f} MiB{cpu:>7.1f} CPU s, load {os.getloadavg()[0]:.1f}", flush=True)
        missed += [name] * (seconds > limit or mib >= MIB_MAX)
    assert not missed


def cpu_seconds() -> float:
    """Of the commands, the node, its helpers and MinIO."""
    total = sum(psutil.Process().cpu_times()[2:4])
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            total += sum(child.cpu_times()[:4])
    return total


def date_of(day: int) -> str:
    return f"{datetime.fromtimestamp(day * DAY_S, UTC):%Y-%m-%d}"


@pytest.mark.timeout(3_600)
async def test_the_reference_company(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    begun, today = time.monotonic(), int(time.time()) // DAY_S
    async with region_with_bucket(tmp_path, monkeypatch) as (region, trail):
        async with region.client() as client:
            key = (await client.create_key()).key_metadata.key_id
        region.stop(FIRST)
        records, days = Records(key), range(today - DAYS, today)
        calls = summary_of(records.of_each_key(map(arn, (records.idle_key, *records.keys)), today * DAY_S))

        def add_day(day: int) -> None:
            first = [records.alias_change(day * DAY_S + 1, ALIAS, key)] * (day == days[0])
            writes = summary_of([*records.of_midnight(day), *first])
            trail.add_day(ModelDay(ACCOUNT, day, calls, writes, calls_a_row=REFERENCE_CALLS), ACCOUNT)

        trail.begin(ACCOUNT, days[0] - 1)
        with ThreadPoolExecutor(THREADS) as pool:
            list(pool.map(add_day, days))
        quarter = days[-90:]

        async def callers(name: str, *place: str) -> None:
            words = ("--key", name, "--since", date_of(quarter[0]), "--by-role")
            totals = [one["calls"] for one in await audit(region, "query", *place, *words) if "/app" in one["caller"]]
            assert totals == [len(quarter) * REFERENCE_CALLS] * 2

        async def bill(*place: str) -> None:
            report = await audit(region, "usage", *place, "--account", ACCOUNT, "--month", date_of(today - 32)[:7])
            assert len(report["keys"]) == KEYS

        async def get_usage() -> None:
            async with region.client() as client:
                while not (usage := await client.get_usage()).months:
                    await trio.sleep(0.1)
            for month in usage.months[-DAYS // 31 : -1]:
                hours = Month.parse(month.month).hours
                # Each day also creates an alias. The aliased key's real record dates its creation today.
                assert month.calls == hours // 24 * (2 * KEYS * REFERENCE_CALLS + 1)
                assert (month.key_hours, month.is_incomplete) == (hours * (KEYS - 1), False)

        questions = {
            "a key's callers, API": (15, partial(callers, key)),
            "a key's callers, files": (15, partial(callers, key, FILES)),
            "an alias's callers, API": (15, partial(callers, ALIAS)),
            "an alias's callers, files": (15, partial(callers, ALIAS, FILES)),
            "a month's bill, API": (15, bill),
            "a month's bill, files": (15, partial(bill, FILES)),
            "GetUsage": (30, get_usage),
        }
        await measure(region, begun, questions)


def keys_of(account: str) -> list[str]:
    return [f"{number * 0x9E3779B1 % 2**32:08x}-12ab-44cd-96ef-{account}" for number in range(KEYS_AN_ACCOUNT)]


def add_second_company(trail: FinishedTrail, customers: list[str], days: range) -> None:
    """One role of the platform's account makes all calls, so each is in two trails."""
    records, second = Records(""), days[0] * DAY_S

    def arns_of(*accounts: str) -> list[str]:
        return [f"arn:aws:kms:{REGION}:{account}:key/{key}" for account in accounts for key in keys_of(account)]

    made = summary_of(records.of_each_key(arns_of(*customers), second, roles=1))
    copies = summary_of(records.of_each_key(arns_of(MODEL), second, roles=1, owner=MODEL))
    for account in (ACCOUNT, *customers):
        trail.begin(account, days[0] - 1)
    with ThreadPoolExecutor(THREADS) as pool:
        for day in days:
            for model, calls, accounts in ((ACCOUNT, made, [ACCOUNT]), (MODEL, copies, customers)):
                inventory = summary_of(records.inventory(model, keys_of(model), day))
                modelled = ModelDay(model, day, calls, inventory, calls_a_row=SECOND_CALLS)
                list(pool.map(partial(trail.add_day, modelled), accounts))


@pytest.mark.timeout(3_600)
async def test_the_second_company(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    begun, customers = time.monotonic(), [f"{700_000_000_000 + number}" for number in range(ACCOUNTS)]
    month = Month.parse(f"{(datetime.now(UTC) - timedelta(days=1)).replace(day=1) - timedelta(days=1):%Y-%m}")
    first, end = (int(moment.timestamp()) // DAY_S for moment in (month.begin, month.end))
    a_day = 2 * KEYS_AN_ACCOUNT * SECOND_CALLS
    async with region_with_bucket(tmp_path, monkeypatch) as (region, trail):
        async with region.client() as client:
            opened = ({"name": f"customer-{account}", "account": account} for account in customers)
            async for result in client.map(client.create_account, opened, concurrency=8):
                assert not isinstance(result, Exception), result
        region.stop(FIRST)
        add_second_company(trail, customers, range(min(first - 1, end - 30), end + 1))

        async def bills(*words: str) -> None:
            reports = await audit(region, "usage", *words, "--all-accounts", "--month", str(month))
            calls = {one["name"]: sum(row["calls"] for row in one["calls"]) for one in reports if one["calls"]}
            each = {f"customer-{account}": (end - first) * a_day for account in customers}
            assert calls == (each if "--by-owner" in words else {None: sum(each.values())})
            assert {sum(row["key_hours"] for row in one["keys"]) for one in reports} == {KEYS_AN_ACCOUNT * month.hours}

        async def caller(*place: str) -> None:
            words = ("--caller", ROLE, "--since", date_of(end - 30), "--until", date_of(end - 1), "--by-role")
            [total] = await audit(region, "query", *place, "--all-accounts", *words)
            assert total["calls"] == 30 * ACCOUNTS * a_day

        questions = {
            "all bills by owner, API": (300, partial(bills, "--by-owner")),
            "all bills by caller, files": (300, partial(bills, FILES)),
            "one caller, API": (300, caller),
            "one caller, files": (300, partial(caller, FILES)),
        }
        await measure(region, begun, questions)
