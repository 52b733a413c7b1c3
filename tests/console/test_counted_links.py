"""A number's link opens exactly what it counts, figures are current, and no link depends on one node."""

import csv
import io
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from keycluster import errors
from keycluster.cli.main import main
from keycluster.node.kms.audit.copies import COPIES_MAX
from tests.support.console.company import company_of, session_of
from tests.support.console.crawler import crawl, fill_account, route_of
from tests.support.console.site import console_site
from tests.support.identity_machine import trust_policy
from tests.support.policy_region import allow, deny, policy
from tests.support.region.delivered_events import delivered, settle
from tests.support.region.dev_region import dev_region
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def company(site):
    return company_of(site)


def loaded(view, start):
    """Returns the part of a page that is loaded from this path."""
    return view.browser.fragment(
        next(path for each in view.dom.walk() if start in (path := each.attributes.get("data-load", "")))
    )


def number(text):
    return int(re.search(r"[\d,]+", text)[0].replace(",", ""))


def cells_of(view, table):
    tables = view.dom.all(css_class="table", aria_label=table)
    return [row.all("td") for each in tables for row in each.all("tbody")[0].all("tr")]


def events_behind(view, link):
    view, count = view.browser.get(link.attributes["href"]), 0
    while True:
        while "Searching the records until" in view.text:  # A slow search returns no event yet, and the page goes on.
            view = loaded(view, "/audit/more")
        count += sum(number(row[1]) if "calls" in row[1] else 1 for row in view.rows("Events"))
        if "Older events" not in view.text:
            return count
        view = view.follow("Older events")


def usage(browser):
    return wait_for(lambda: view if "Counted at" in (view := browser.get("/usage")).text else None)


@pytest.mark.parametrize("chosen", ["nothing", "an access key", "a user", "a role", "a key", "errors"])
def test_each_row_of_the_totals_opens_what_it_counts(site, company, chosen):
    account, keys, leaked = company
    filters = {
        "an access key": {"principal": leaked.access_key_id},
        "a user": {"principal": "user/alice"},
        "a role": {"principal": "role/app", "operation": "Encrypt"},
        "a key": {"key": keys[1]},
        "errors": {"result": "error"},
    }.get(chosen, {})
    totals = loaded(site.log_in(account.root).get("/audit", view="callers", **filters), "/audit/callers")
    rows = cells_of(totals, "Callers")
    links = [link for cells in rows for link in cells[2].all("a")]
    assert len({link.attributes["href"] for link in links}) == len(links) >= 2
    links += [link for cells in rows for link in cells[3].all("a")]
    assert [events_behind(totals, link) for link in links] == [number(link.text) for link in links]


def test_a_timelines_columns_open_only_the_searched_period(site, company):
    account, _, _ = company
    times = sorted(event.event_time for event in account.client.lookup_events(operation="Encrypt").events)
    second = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(times[-1]))
    view = site.log_in(account.root).get("/audit", operation="Encrypt", **{"from": second, "to": second})
    timeline = loaded(view, "/audit/timeline")
    assert sum(events_behind(timeline, link) for link in timeline.dom.all("a")) == times.count(times[-1])


def test_usage_is_current_agrees_with_its_export_and_links_to_its_calls(site, company):
    account, keys, _ = company
    browser = site.log_in(account.root)
    view = usage(browser)
    rows = [row.all("td") for row in view.dom.all(css_class="table", aria_label="Usage by key")[0].all("tr")][1:]
    linked = {cells[0].all("a")[0].text: cells for cells in rows if cells[0].all("a")}
    assert (linked.keys(), "alias/orders" in linked[keys[0]][0].text) == (set(keys), True)
    for cells in linked.values():
        assert events_behind(view, cells[0].all("a")[0]) == int(cells[2].text)

    account.client.generate_random(number_of_bytes=1)
    delivered(site.operator.client, account.client, operation="GenerateRandom")
    export = next(link.attributes["href"] for link in view.dom.all("a") if "by=operation" in link.attributes["href"])
    exported = list(csv.reader(io.StringIO(browser.get(export).response.text.removeprefix("\ufeff"))))[1:]
    assert [row[:2] for row in exported] == [[row[0], row[2]] for row in view.rows("Usage by operation")]
    assert browser.get(re.sub(r"counted=[^&]+", "counted=1", export)).path == "/usage"


@pytest.mark.parametrize("no_summaries", [False, True])
def test_a_re_encrypt_is_billed_only_for_its_destination(company, no_summaries):
    account, (source, destination), _ = company

    def count(**filters):
        filters |= {"operation": "ReEncrypt", "no_summaries": no_summaries}
        totals = account.client.lookup_events(**filters, group_by_caller=True, group_by_role=True).callers
        found = len(account.client.lookup_events(**filters).events)
        assert len(totals) == found
        return found

    names = (source, "alias/orders", destination, None)
    assert [count(key=name) for name in names] == [1, 1, 1, 1]
    assert [count(key=name, billed_key_only=True) for name in names] == [0, 0, 1, 1]


def test_later_changes_are_later_than_the_denial(site):
    account = site.new_account()
    key = account.client.create_key().key_metadata.key_id
    document = policy(allow("kms:*") | {"Principal": {"AWS": account.id}}, deny("kms:Encrypt") | {"Principal": "*"})
    account.client.put_key_policy(key_id=key, policy=document)
    with pytest.raises(errors.AccessDeniedException):
        account.client.encrypt(key_id=key, plaintext=b"x")
    delivered(site.operator.client, account.client, operation="Encrypt")
    view = site.log_in(account.root).get("/audit", operation="Encrypt").follow("Why?")
    assert not view.follow("Later changes to the policy").rows("Events")


def test_later_changes_are_those_of_the_denying_policy(site):
    account, document = site.new_account(), policy(deny("kms:ListKeys"))
    alice, iam = account.user("alice", deny("kms:ListKeys")), account.client.iam
    with pytest.raises(errors.AccessDeniedException):
        site.client(alice).list_keys()
    settle(site.operator.client, account.client)
    account.user("bob", deny("kms:ListKeys"))  # His policy has the same name.
    iam.get_user_policy(user_name="alice", policy_name="own")
    iam.put_user_policy(user_name="alice", policy_name="own", policy_document=document)
    delivered(site.operator.client, account.client, 3, operation="iam:PutUserPolicy")
    why = site.log_in(account.root).get("/audit", operation="ListKeys", result="error").follow("Why?")
    changes = why.follow("Later changes to this user's policies").rows("Events")
    assert [(row[1], set(row[3].split())) for row in changes] == [("iam:PutUserPolicy", {"user/alice", "policy/own"})]


def share_keys(site, account, key, user):
    """Each account uses the other's key, and `user` does so through the partner's role too. Returns the calls."""
    partner = site.new_account()
    theirs = partner.client.create_key().key_metadata.arn
    for owner, guest, shared in ((account, partner, key), (partner, account, theirs)):
        owner.client.put_key_policy(key_id=shared, policy=policy(allow("kms:*", owner.id), allow("kms:*", guest.id)))
    iam, trusted = partner.client.iam, trust_policy({"AWS": account.id})
    role = iam.create_role(role_name="guest", assume_role_policy_document=trusted).role.arn
    iam.put_role_policy(role_name="guest", policy_name="p", policy_document=policy(allow("kms:Encrypt")))
    guest, own = site.client(session_of(site, user, role, "visit")), site.client(user)
    return [(guest, key), (own, theirs), (own, key), (partner.client, key)]


@pytest.fixture(scope="class")
def busy(site):
    """A company whose calls go on, and are delivered, while its pages are read."""
    account, keys, leaked = company_of(site)
    key = account.client.describe_key(key_id=keys[0]).key_metadata.arn
    stranger = site.new_account().client
    calls = [*share_keys(site, account, key, leaked), (site.client(account.user("intern")), key)]
    for _ in range(2 * COPIES_MAX + 5):  # Enough even if the limit's minute ends meanwhile.
        with suppress(errors.AccessDeniedException):
            stranger.encrypt(key_id=key, plaintext=b"x")

    def has_counted_refusals():
        site.operator.client.deliver_audit_records()
        time.sleep(2)
        return account.client.lookup_events(operation="RefusedRequests").events

    wait_for(has_counted_refusals, seconds_max=180)
    stopped = threading.Event()

    def call_each():
        for client, target in calls:
            with suppress(errors.AccessDeniedException):
                client.encrypt(key_id=target, plaintext=b"x")

    def load():
        while not stopped.wait(0.3):
            site.operator.client.deliver_audit_records()
            call_each()

    account.client.list_key_materials(key_id=key)  # It needs a KMS action, but isn't billed.
    call_each()
    settle(site.operator.client, account.client)
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(load)
        try:
            time.sleep(1)
            yield account
        finally:
            stopped.set()
        running.result()


def check_counts(site, account, view, counts):
    """Takes links with their numbers' texts. It follows them once the calls that were under way are delivered."""
    settle(site.operator.client, account.client)
    found = [(text, events_behind(view, link), link.attributes["href"]) for link, text in counts]
    assert [each for each in found if "at least" not in each[0] and each[1] != number(each[0])] == []
    assert [each for each in found if each[1] < number(each[0])] == []


class TestUnderLoad:
    def test_usage(self, site, busy):
        view = usage(site.log_in(busy.root))
        rows = [cells for cells in cells_of(view, "Usage by key") if cells[0].all("a")]
        counts = [(cells[0].all("a")[0], cells[2].text) for cells in rows]
        counts += [(link, link.text) for cells in rows for link in cells[3].all("a")]
        check_counts(site, busy, view, counts)
        assert (len(rows), len(counts)) == (3, 4)
        assert "at least" not in view.text

    def test_totals_by_caller(self, site, busy):
        view = loaded(site.log_in(busy.root).get("/audit", view="callers"), "/audit/callers")
        rows = [cells for table in ("Callers", "Later calls") for cells in cells_of(view, table) if cells[0].all("a")]
        counts = [(cells[0].all("a")[0], cells[2].text) for cells in rows]
        check_counts(site, busy, view, counts + [(link, link.text) for cells in rows for link in cells[3].all("a")])
        assert any("RefusedRequests" in row[1] for row in view.rows("Callers"))
        assert not any("at least" in row[2] for row in view.rows("Callers"))

    def test_timeline(self, site, busy):
        since = time.strftime("%Y-%m-%dT%H:%M", time.gmtime(time.time() - 1_800))
        view = loaded(site.log_in(busy.root).get("/audit", **{"from": since}), "/audit/timeline")
        counts = []
        for link in view.dom.all("a"):
            label = link.attributes["aria-label"].partition(": ")[2]
            total = sum(map(number, label.split(", ")))
            counts.append((link, f"at least {total}" if "at least" in label else str(total)))
        check_counts(site, busy, view, counts)
        assert counts

    def test_review(self, site, busy, capsys):
        browser = site.log_in(busy.root)
        browser.get("/review/start")
        view = wait_for(lambda: view if "Run again" in (view := browser.get("/review")).text else None)
        links = view.dom.all(css_class="findings")[0].all("a")
        counts = {link.all("span")[0].text: number(link.all("strong")[0].text) for link in links}
        assert [len(browser.get(link.attributes["href"]).rows()) for link in links] == list(counts.values())
        assert (counts["Permanent access keys"], counts["Shared keys"]) == (4, 1)
        options = ["--account", busy.id, "--credential-days", "0", "--endpoints", str(site.region.endpoints_file)]
        for arguments in (options, ["--all-accounts", *options[2:]]):
            main(["account", "review", *arguments])
            found = re.search(r"^Old access keys: .*(\n  .*)*", capsys.readouterr().out, re.MULTILINE)
            title, *lines = found[0].splitlines()
            assert number(title) == len(lines) >= 4


def test_time_fields_accept_seconds_and_whole_minutes(site, company):
    fields = site.log_in(company[0].root).get("/audit").dom.all("input", type="datetime-local")
    assert [field.attributes.get("step") for field in fields] == ["1", "1"]


@pytest.mark.parametrize("extent", ["links", pytest.param("all pages", marks=pytest.mark.nightly)])
def test_pages_work_with_one_of_three_nodes_stopped(tmp_path, extent):
    with dev_region(tmp_path / "region") as region, console_site(region) as site:
        fill_account(site, site.operator)
        browser, client = site.log_in(site.operator.root), site.operator.client
        elements = [each for view in (browser.get("/audit"), usage(browser)) for each in view.dom.walk()]
        links = {value for each in elements for value in each.attributes.values() if "node=" in value}
        [node] = {re.search(r"node=(n\d)", link)[1] for link in links}
        region.kill_node(node)
        client.create_key()  # Returns once the others have a leader.
        views = [
            browser.get(link) for link in {route_of("GET", link.partition("?")[0]): link for link in links}.values()
        ]
        assert (len(views) >= 3, {view.status for view in views}) == (True, {200})
        for view in crawl(browser, write=False) if extent == "all pages" else ():
            assert view.status < 500, view
            assert "no node of" not in view.text, view
