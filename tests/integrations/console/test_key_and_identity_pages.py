"""The pages about keys, identities and key stores in a real browser, in light, dark and at 400 px."""

import pytest
from playwright.sync_api import expect

from tests.support.console.site import console_site
from tests.support.policy_region import allow
from tests.support.region.delivered_events import delivered
from tests.support.region.dev_region import dev_region


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("console") / "region"
    with dev_region(directory, "--nodes", "1", "--hsm", "2") as region, console_site(region) as it:
        yield it


def test_the_pages_are_accessible(site, tab):
    account, page = site.operator, tab.log_in(site.operator.root)
    account.user("alice", allow("kms:Decrypt"))
    account.client.create_key(key_spec="ECC_NIST_P256", key_usage="SIGN_VERIFY", description="Signs releases")
    page.goto("/keys/new")
    page.get_by_label("Alias").fill("payments")
    page.get_by_label("Description").fill("Card data of the shop")
    for number, (key, value) in enumerate({"team": "shop", "stage": "production"}.items(), 1):
        page.get_by_label(f"Tags: key {number}", exact=True).fill(key)
        page.get_by_label(f"Tags: value {number}", exact=True).fill(value)
    page.get_by_label("Multi-Region key").check()
    tab.check("key-new")
    page.get_by_role("button", name="Create key").click()
    page.get_by_role("link", name="Try").click()
    page.get_by_label("Message").fill("4111 1111 1111 1111")
    page.get_by_role("button", name="Encrypt").click()
    expect(page.get_by_text("Ciphertext, in Base64")).to_be_visible()
    tab.check("key-try")
    key = page.url.removesuffix("/try")
    page.get_by_role("link", name="Grants").click()
    page.get_by_label("Grantee").fill("user/alice")
    page.get_by_role("button", name="Create grant").click()
    expect(page.get_by_text("Nothing is changed until you confirm.")).to_be_visible()
    tab.check("key-grant-review")
    page.get_by_role("button", name="Create grant").click()
    expect(page.get_by_text("The key has the grant.")).to_be_visible()
    tab.check("key-grants")
    delivered(account.client, account.client, 1, operation="kms:CreateGrant")
    for name, path in {
        "keys": "/keys",
        "key": key,
        "key-material": f"{key}/material",
        "key-delete": f"{key}/schedule-deletion",
        "users": "/identities",
        "user": "/identities/users/alice",
        "user-policy": "/identities/users/alice/policy",
        "explain": "/identities/explain?principal=user/alice&action=Sign&resource=alias/payments",
        "key-store": f"/key-stores/{site.region.read()['hsm']['custom_key_store_id']}",
    }.items():
        assert page.goto(path).ok
        tab.check(name)
