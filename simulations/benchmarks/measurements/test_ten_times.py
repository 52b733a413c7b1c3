"""Times operators' and auditors' questions at each interface, with 100 accounts and with ten times as many.

Each account has five keys, which a platform's role has used today through grants: 20 calls, in ten deliveries. One
further key has 2,000 grants, and then 20,000. The region has one node, which delivers its trail to a directory.
"""

import csv
import os
import shutil
import subprocess
import time
from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import batched
from pathlib import Path

import psutil
import pytest
import trio

from keycluster import Credentials, KeyClient, read_endpoints
from keycluster.cluster.wire.operations import GrantConstraints
from tests.support.console.site import console_site
from tests.support.policy_region import allow, policy
from tests.support.processes import THIS_CHECKOUT
from tests.support.region.closed_loop import calls_a_second
from tests.support.region.dev_region import DevRegion
from tests.support.region.many_accounts import fill_second_company
from tests.support.waiting import wait_for

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
MANY = int(os.environ.get("KEYCLUSTER_ACCOUNTS", "1000"))
KEYS, CALLS, GRANTS = 5, 20, 20
"""The numbers of keys, calls and grants that each account has."""
DELIVERIES, ROTATIONS = 10, 10
CUSTOMER, TENANT = "customer-7", "tenant-77"
RATIO_MAX = 15
USUAL_INTERVALS = """
import runpy
from keycluster.cli.dev import runner
from keycluster.node.kms import config
runner.DELIVER_SECONDS, runner.DIGEST_SECONDS = config.DELIVER_SECONDS_DEFAULT, config.DIGEST_SECONDS_DEFAULT
runpy.run_module("keycluster", run_name="__main__")
"""
"""A development node signs a digest for each account every minute, which would count as the questions' CPU time."""


@dataclass(frozen=True)
class Company:
    region: DevRegion
    accounts: int
    shared_key: str
    """The key with all the further grants, and with old material."""

    @property
    def keys(self) -> int:
        return self.accounts * KEYS

    @property
    def calls(self) -> int:
        return self.accounts * CALLS

    @property
    def grants(self) -> int:
        return self.accounts * GRANTS

    @property
    def auditor_file(self) -> Path:
        return self.region.folder.with_suffix(".auditor.json")

    @property
    def trail(self) -> Path:
        return self.region.folder / "objects"

    def run(self, *words, as_auditor=False, status=0) -> str:
        endpoints = self.auditor_file if as_auditor else self.region.endpoints_file
        command = [*THIS_CHECKOUT, *map(str, words), *(() if self.trail in words[:3] else ("--endpoints", endpoints))]
        done = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
        assert done.returncode == status, done.stdout[-2_000:] + done.stderr
        return done.stdout


async def fill(endpoints, accounts):
    """Returns the id of the shared key."""
    role, arns = await fill_second_company(endpoints, accounts, KEYS)
    grants, by_account = iter(range(accounts * GRANTS)), list(batched(sorted(arns), KEYS, strict=True))

    def add_grant():
        name = f"tenant-{next(grants)}"
        limits = GrantConstraints(encryption_context_subset={"tenant": name})
        return owner.create_grant(key_id=shared, grantee_principal=role, operations=["Decrypt"], constraints=limits)

    def encrypt():
        return platform.encrypt(key_id=next(used), plaintext=b"x")

    async with KeyClient(endpoints, timeout=120) as owner:
        shared = (await owner.create_key()).key_metadata.key_id
        await owner.iam.put_role_policy(role_name="platform", policy_name="own", policy_document=policy(allow("kms:*")))
        await owner.iam.create_user(user_name="agent")
        await owner.iam.put_user_policy(user_name="agent", policy_name="own", policy_document=policy(allow("sts:*")))
        async with client_with(endpoints, (await owner.iam.create_access_key(user_name="agent")).access_key) as agent:
            session = (await agent.sts.assume_role(role_arn=role, role_session_name="pod")).credentials
        await calls_a_second(add_grant, accounts * GRANTS)
        for _ in range(ROTATIONS):  # Only now, because writes to a key with a large row have a rate limit.
            await owner.rotate_key_on_demand(key_id=shared)
        used = (keys[call % KEYS] for call in range(CALLS) for keys in by_account)
        async with client_with(endpoints, session) as platform:
            for _ in range(DELIVERIES):
                await calls_a_second(encrypt, accounts * CALLS // DELIVERIES)
                while not (await owner.deliver_audit_records()).is_delivered:
                    pass
    return shared


def client_with(endpoints, key) -> KeyClient:
    return KeyClient(replace(endpoints, credentials=Credentials(key.access_key_id, key.secret_access_key)), timeout=120)


@contextmanager
def running(folder: Path):
    region = DevRegion(folder, "--nodes", "1", program=("-c", USUAL_INTERVALS))
    try:
        yield region.start()
    finally:
        region.stop()


def build(region: DevRegion, accounts: int) -> Company:
    company = Company(region, accounts, trio.run(fill, read_endpoints(region.endpoints_file), accounts))
    account = region.read()["account"]
    company.run("access-key", "create", "--account", account, "--scope", "audit", "--save", company.auditor_file)
    return company


def rows_of(text: str) -> list[dict[str, str]]:
    return list(csv.DictReader(text.splitlines()))


def trail_questions(company: Company):
    """Yields each question's name, and a function that asks it and returns whether the answer is right."""
    today = ("--all-accounts", "--since", time.strftime("%Y-%m-%d", time.gmtime()), "--operation", "Encrypt")

    def search(ask):
        return len(ask("query", *today, "--json").splitlines()) == company.calls

    def search_by_caller(ask):
        return f"{company.calls:,}" in ask("query", *today, "--caller", "role/platform", "--by-caller")

    def search_by_key(ask):
        rows = rows_of(ask("query", *today, "--by-key", "--csv"))
        return [int(row["calls"]) for row in rows] == [CALLS // KEYS] * company.keys

    def bill(ask):
        return ask("usage", "--all-accounts", "--by-owner", "--csv").count(f",Encrypt,{CALLS // KEYS},") == company.keys

    places = {
        "API": lambda command, *words: company.run("audit", command, *words, as_auditor=True),
        "files": lambda command, *words: company.run("audit", command, company.trail, *words),
    }
    for place, ask in places.items():
        yield f"audit query --all-accounts, {place}", partial(search, ask)
        yield f"the same --caller --by-caller, {place}", partial(search_by_caller, ask)
        yield f"the same --by-key, {place}", partial(search_by_key, ask)
        yield f"audit usage --all-accounts, {place}", partial(bill, ask)


def command_questions(company: Company, old_material: str):
    run, key = company.run, company.shared_key
    disable = ("key", "disable-material", key, old_material, "--accept-risk", "recent-use")
    inventory, limit = ("key", "list", "--all-accounts", "--csv"), ("--calls-per-second", "900")

    def export():
        shutil.rmtree(folder := company.region.folder.with_suffix(".export"), ignore_errors=True)
        company.run("account", "export", CUSTOMER, folder, "--trail", company.trail)
        return any(folder.rglob("*.json.gz"))

    yield "account export", export
    yield "key list --all-accounts --csv", lambda: len(rows_of(run(*inventory))) == company.keys + 1
    yield "status", lambda: "n1" in run("status")
    yield "operator list", lambda: "audit" in run("operator", "list")
    yield "account quota", lambda: "900" in run("account", "quota", CUSTOMER, *limit)
    yield "account quota --all-accounts", lambda: "900" in run("account", "quota", "--all-accounts", *limit)
    yield "account suspend --dry-run", lambda: CUSTOMER in run("account", "suspend", CUSTOMER, "--dry-run")
    yield "key schedule-deletion --dry-run", lambda: key in run("key", "schedule-deletion", key, "--dry-run")
    yield "grant list --search", lambda: TENANT in run("grant", "list", key, "--search", TENANT).splitlines()[1]
    yield "key rotations", lambda: old_material in run("key", "rotations", key)
    yield "key disable-material --dry-run", lambda: key in run(*disable, "--dry-run")
    yield "key disable-material", lambda: "disabled" in run(*disable)


def page_questions(company: Company, browser, old_material: str):
    def shows(path, text):
        return text in browser.get(path).text

    def finds_grant():
        return browser.get(f"{key}/grants", q=TENANT).rows("Grants")[0][3].endswith(TENANT)

    key = f"/keys/{company.shared_key}"
    yield "console: grants", partial(shows, f"{key}/grants", f"{company.grants:,}")
    yield "console: search of grants", finds_grant
    yield "console: key", partial(shows, key, company.shared_key)
    yield "console: key material", partial(shows, f"{key}/material", old_material[:8])
    yield "console: accounts", partial(shows, "/accounts", "customer-")
    yield "console: search of accounts", partial(shows, f"/accounts?q={CUSTOMER}", CUSTOMER)
    yield "console: busiest accounts", partial(shows, "/accounts/busiest", "Busiest")
    yield "console: operators", partial(shows, "/operators", "audit")


def client_questions(company: Company, client, old_material: str):
    key = company.shared_key

    def count_grants():
        return sum(len(page.grants) for page in client.paginate(client.list_grants, key_id=key, limit=100))

    def has_counted_grants():
        """The console's Usage page makes this call too, but leaves out the last delivery interval."""
        return any(one.operation == "CreateGrant" for one in client.get_usage().operations)

    yield "Python: get_usage", partial(wait_for, has_counted_grants)
    yield "Python: list_grants", lambda: count_grants() == company.grants
    yield "Python: list_key_materials", lambda: len(client.list_key_materials(key_id=key).materials) == ROTATIONS + 1
    yield "Python: enable_key_material", lambda: client.enable_key_material(key_id=key, key_material_id=old_material)


def theft_questions(company: Company, browser):
    """They come last, because they need a theft."""

    def lists_rotations():
        listed = company.run("theft", "status", "--kind", "rotation", "--csv", status=1)
        return len(rows_of(listed)) == company.keys + 1

    company.run("theft", "declare")
    yield "theft status", lambda: f"{company.keys + 1:,}" in company.run("theft", "status", status=1)
    yield "theft status --kind --csv", lists_rotations
    yield "console: theft", lambda: f"{company.keys + 1:,}" in browser.get("/theft").text


def cpu_s() -> float:
    """Returns the CPU time of this process, which has the console, and of the commands, the node and its helpers."""
    own = psutil.Process()
    return sum(sum(process.cpu_times()[:4]) for process in (own, *own.children(recursive=True)))


def measure(company: Company, is_wanted: Callable[[str], bool] = lambda _name: True) -> dict[str, tuple[float, float]]:
    """Returns each question's elapsed time and CPU time."""
    times = {}
    with console_site(company.region) as site:
        client, browser = site.operator.client, site.log_in(site.operator.root)
        old_material = client.list_key_materials(key_id=company.shared_key).materials[0].key_material_id
        for questions in (
            trail_questions(company),
            command_questions(company, old_material),
            page_questions(company, browser, old_material),
            client_questions(company, client, old_material),
            theft_questions(company, browser),
        ):
            wait_for(lambda: client.deliver_audit_records().is_delivered)
            for name, ask in questions:
                if is_wanted(name):
                    began, used = time.perf_counter(), cpu_s()
                    assert ask(), name
                    times[name] = time.perf_counter() - began, cpu_s() - used
                    print(f"{company.accounts:,} accounts, {name}: {times[name][0]:.2f} s", flush=True)
    return times


@pytest.mark.timeout(1_800)
def test_ten_times_the_accounts_cost_at_most_fifteen_times_as_much(tmp_path):
    results = []
    for accounts in (MANY // 10, MANY):
        with running(tmp_path / f"region-{accounts}") as region:
            results.append(measure(build(region, accounts)))
    few, many = results
    print(f"\n| seconds: elapsed, and CPU time | {MANY // 10:,} accounts | {MANY:,} accounts |\n| --- | --- | --- |")
    for name in few:
        print(f"| {name} |", *(f"{elapsed:.2f}, {cpu:.2f} |" for elapsed, cpu in (few[name], many[name])))
    # The kernel counts CPU time in hundredths of a second, so the shortest times have no useful ratio.
    assert [name for name in few if many[name][1] > RATIO_MAX * max(few[name][1], 0.1)] == []
