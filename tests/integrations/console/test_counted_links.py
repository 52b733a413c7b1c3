"""Chromium follows every link that stands for a number, and finds that many rows."""

import re
import time

import pytest

from tests.support.console.company import company_of
from tests.support.policy_region import allow, policy
from tests.support.region.delivered_events import settle

pytestmark = pytest.mark.timeout(900)

LINKS = """(links) => links.map((link) => {
    const row = link.closest("tr"), heads = [...(link.closest("table")?.tHead.rows[0].cells ?? [])];
    const cells = Object.fromEntries(heads.map((head, place) => [head.textContent, row.cells[place].textContent]));
    return {href: link.getAttribute("href"), text: link.getAttribute("aria-label") ?? link.textContent, cells};
})"""


@pytest.fixture(scope="module")
def company(site):
    account, keys, leaked = company_of(site)
    account.client.put_key_policy(key_id=keys[1], policy=policy(allow("kms:*", account.id), allow("kms:Encrypt", "*")))
    settle(site.operator.client, account.client)
    return account, leaked


def opened(page, url):
    assert page.goto(url).ok, url
    page.locator("[data-load][aria-busy]").first.wait_for(state="detached")
    return page


def links(page, selector):
    found = page.locator(selector).evaluate_all(LINKS)
    assert found, f"no {selector} in {page.url}"
    return found


def number(text):
    return int(text.replace(",", ""))


def column_total(link):
    """Adds up a chart's label, such as `10:00: 3 succeeded, 1 failed`."""
    return sum(map(number, re.findall(r"([\d,]+) [a-z]", link["text"].partition(": ")[2])))


def events_behind(page, url):
    count = 0
    while url:
        count += opened(page, url).get_by_role("group", name="Events", exact=True).locator("tbody tr").count()
        older = page.get_by_role("link", name="Older events")
        url = older.count() and older.get_attribute("href")
    return count


@pytest.mark.parametrize("chosen", ["everybody", "a leaked access key"])
def test_the_totals_by_caller_and_their_timeline(company, tab, chosen):
    account, leaked = company
    until = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime())
    principal = leaked.access_key_id if chosen == "a leaked access key" else ""
    page = opened(tab.log_in(account.root), f"/audit?view=callers&operation=kms:*&principal={principal}&to={until}")
    counts = {link["href"]: number(link["cells"]["Calls"]) for link in links(page, "tbody td:first-child > a")}
    counts |= {link["href"]: number(link["text"]) for link in links(page, "tbody td.number a")}
    counts |= {link["href"]: column_total(link) for link in links(page, ".chart a")}
    assert {url: events_behind(page, url) for url in counts} == counts


def test_the_usage_of_each_key_and_month(company, tab):
    page = opened(tab.log_in(company[0].root), "/usage")
    counts = {link["href"]: number(link["cells"]["Calls"]) for link in links(page, "tbody td:first-child > a")}
    counts |= {link["href"]: number(link["text"]) for link in links(page, "tbody td.number a")}
    months = links(page, "[aria-label='Calls by month'] a")
    assert {url: events_behind(page, url) for url in counts} == counts
    for link in months:  # A later count may include this test's own calls.
        [shown] = links(opened(page, link["href"]), f"[aria-label='Calls by month'] a[href='{link['href']}']")
        assert number(page.locator(".stat", has_text="Calls").first.inner_text().split()[1]) == column_total(shown)


def test_the_access_reviews_findings_and_principals(company, tab):
    page = opened(tab.log_in(company[0].root), "/review/start")
    counts = {link["href"]: number(re.search(r"\d+", link["text"])[0]) for link in links(page, ".findings a")}
    rows = {url: opened(page, url).locator("tbody tr").count() for url in counts}
    assert (rows, any(counts.values())) == (counts, True)
    for link in links(opened(page, "/review?view=principals"), "tbody th a"):
        assert f"Can use {link['cells']['Keys']} of 2 keys" in opened(page, link["href"]).locator("main").inner_text()
