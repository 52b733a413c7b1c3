"""A number's link opens exactly what it counts, figures are current, and no link depends on one node."""

import csv
import io
import re
import time

import pytest

from keycluster import errors
from tests.support.console.company import company_of
from tests.support.console.crawler import crawl, fill_account, route_of
from tests.support.console.site import console_site
from tests.support.policy_region import allow, deny, policy
from tests.support.region.delivered_events import delivered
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


def events_behind(view, link):
    view, count = view.browser.get(link.attributes["href"]), 0
    while True:
        count += len(view.rows("Events"))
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
    rows = [row.all("td") for body in totals.dom.all("tbody") for row in body.all("tr")]
    counted = [(cells[0], cells[2]) for cells in rows] + [(cells[3], cells[3]) for cells in rows]
    links = [(cell.all("a")[0], int(number.text)) for cell, number in counted if cell.all("a")]
    assert len({link.attributes["href"] for link, _ in links}) == len(links) >= 2
    assert [events_behind(totals, link) for link, _ in links] == [number for _, number in links]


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
