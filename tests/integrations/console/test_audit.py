"""The Audit and Usage pages in a real browser."""

import pytest
from playwright.sync_api import expect

from keycluster import Credentials, errors
from tests.support.console.chromium import WAIT_MS_MAX, Tab
from tests.support.console.site import console_site
from tests.support.identity_machine import trust_policy
from tests.support.region.delivered_events import delivered, settle
from tests.support.region.dev_region import dev_region
from tests.support.region.large_trail import write_trail
from tests.support.region.used_key import PARTNER, used_key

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


def test_find_who_used_a_key_and_who_still_can(site, tab):
    key, iam = used_key(site.region), site.operator.client.iam
    iam.create_group(group_name="builders")
    iam.add_user_to_group(group_name="builders", user_name="ci")
    narrow = trust_policy({"AWS": f"arn:aws:iam::{site.operator.id}:role/build"})
    for role in ("reader", "api"):
        iam.update_assume_role_policy(role_name=role, policy_document=narrow)
    settle(site.operator.client, site.operator.client)
    page, decrypts = tab.log_in(site.operator.root), "/audit?key=alias/orders&operation=Decrypt"
    for name, path, text in (
        ("access-sessions", f"/keys/{key}/access", PARTNER),
        ("access-group", f"/keys/{key}/access?principal=builders", "user/ci"),
        ("access-typo", f"/keys/{key}/access?principal=biulders", "names no known principal"),
        ("audit-callers", f"{decrypts}&view=callers", f"started by {PARTNER}"),
        ("audit-incomplete", f"{decrypts}&principal=user/export", "Records are delivered until"),
        ("audit-origins", decrypts, "Complete until"),
    ):
        page.goto(path)
        expect(page.get_by_role("main")).to_contain_text(text)
        tab.check(name)
        if table := {"access-sessions": "Access matrix", "audit-callers": "Callers", "audit-origins": "Events"}.get(
            name
        ):
            tab.check_first_screen(name, table)
    page.get_by_title("Show the full record").first.click()
    expect(page.get_by_text("Session started by")).to_be_visible()
    tab.check("audit-record-origin")
    page.goto("/audit")
    tab.check_first_screen("audit-all", "Events")


def test_a_daily_key_finds_custody_changes(site, tab):
    key = site.operator.client.create_scoped_access_key(account=site.operator.id, scope="daily")
    delivered(site.operator.client, site.operator.client, operation="CreateScopedAccessKey")
    page = tab.log_in(Credentials(key.access_key_id, key.secret_access_key))
    page.get_by_role("link", name="Audit").click()
    expect(page.get_by_role("main")).to_contain_text("CreateScopedAccessKey")
    tab.check("audit-daily")
