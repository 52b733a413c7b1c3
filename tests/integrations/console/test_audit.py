"""The Audit and Usage pages in a real browser."""

import pytest
from playwright.sync_api import expect

from keycluster import errors
from tests.support.console.chromium import WAIT_MS_MAX, Tab
from tests.support.console.site import console_site
from tests.support.region.delivered_events import delivered
from tests.support.region.dev_region import dev_region
from tests.support.region.large_trail import write_trail

PRICES = 'currency = "USD"\nkey_month = 1.00\n[families.calls]\nprice = 0.03\nper = 100\nfree = 200\n'


@pytest.fixture
def priced_site(tmp_path):
    folder = tmp_path / "region"
    with dev_region(folder, "--nodes", "1"):
        (folder / "prices.toml").write_text(PRICES)
    with dev_region(folder) as region, console_site(region) as site:
        yield site


def test_find_a_denied_call_verify_the_trail_and_read_the_bill(priced_site, tab):
    site, account = priced_site, priced_site.new_account()
    key = account.client.create_key().key_metadata.key_id
    account.client.encrypt(key_id=key, plaintext=b"x")
    with pytest.raises(errors.AccessDeniedException):
        site.client(account.user("alice")).encrypt(key_id=key, plaintext=b"x", encryption_context={"order": "17"})
    delivered(site.operator.client, account.client, result="AccessDenied")
    tab = Tab(tab.context.browser, site.url)
    page = tab.log_in(account.root)
    page.goto("/audit/verification")
    expect(page.get_by_text("Checked by node")).to_be_visible(timeout=WAIT_MS_MAX)
    tab.check("audit-verification")
    write_trail(site.region.folder / "objects", account.id, records=3_000, seconds=40_000, keys=4)
    page.goto("/audit")
    tab.check("audit")
    page.get_by_label("Result").select_option("AccessDenied")
    page.get_by_label("Principal").fill("user/alice")
    page.get_by_role("button", name="Search").click()
    page.get_by_title("Show the full record").click()
    expect(page.get_by_role("link", name="Why was this denied?")).to_be_visible()
    tab.check("audit-record")
    page.goto("/usage")
    expect(page.get_by_role("heading", name="Bill")).to_be_visible(timeout=WAIT_MS_MAX)
    tab.check("usage")
