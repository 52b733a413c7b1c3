"""A security officer's way through the console, in Chromium, on a region of three nodes."""

import json

import pytest
from playwright.sync_api import expect

from keycluster import errors
from tests.support.console.site import console_site
from tests.support.policy_region import allow, policy
from tests.support.region.delivered_events import delivered
from tests.support.region.dev_region import dev_region

pytestmark = pytest.mark.product_timing


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with dev_region(tmp_path_factory.mktemp("console") / "region") as region, console_site(region) as it:
        yield it


@pytest.mark.timeout(600)
def test_from_a_new_key_to_its_audit_record(site, tab):
    account = site.operator
    alice = site.client(account.user("alice"))
    account.user("checkout", allow(["kms:Encrypt", "kms:GenerateDataKey", "kms:DescribeKey"]))
    page = tab.log_in(account.root)
    navigation = page.get_by_role("navigation", name="Main")

    navigation.get_by_role("link", name="Keys", exact=True).click()
    page.locator("a[href$='/keys/new']").first.click()
    page.get_by_label("Alias").fill("alias/payments")
    page.get_by_role("button", name="Create key").click()
    expect(page.get_by_text("key create")).to_be_visible()
    key = account.client.describe_key(key_id="alias/payments").key_metadata.key_id

    page.locator(".tabs a[href$='/grants']").click()
    page.get_by_label("Grantee").fill("user/alice")
    for box in page.get_by_role("checkbox").all():
        box.set_checked(box.get_attribute("value") == "Encrypt")
    page.get_by_role("button", name="Create grant").click()
    expect(page.get_by_text("Nothing is changed until you confirm.")).to_be_visible()
    page.get_by_role("button", name="Create grant").click()
    expect(page.get_by_role("group", name="Grants")).to_contain_text("user/alice")
    ciphertext = alice.encrypt(key_id=key, plaintext=b"x").ciphertext_blob

    page.locator(".tabs a[href$='/access']").click()
    row = page.get_by_role("group", name="Access matrix").get_by_role("row").filter(has_text="user/alice")
    expect(row.locator("a[href*=grant]")).to_have_count(1)
    tab.check("journey-matrix")

    with pytest.raises(errors.AccessDeniedException):
        alice.decrypt(ciphertext_blob=ciphertext)
    delivered(account.client, account.client, result="AccessDenied", operation="Decrypt")
    navigation.get_by_role("link", name="Audit").click()
    page.get_by_label("Operation").fill("Decrypt")
    page.get_by_role("button", name="Search").click()
    page.wait_for_url("**operation=Decrypt*")
    page.get_by_role("link", name="Why?").click()
    expect(page.get_by_role("main")).to_contain_text("An Allow statement in an identity policy")
    expect(page.get_by_role("main")).to_contain_text("user/alice")
    tab.check("journey-denial")

    page.goto(f"/keys/{key}/policy")
    statements = allow("kms:*", account.id), allow("kms:Decrypt", f"arn:aws:iam::{account.id}:user/alice")
    page.get_by_label("New policy").fill(json.dumps(json.loads(policy(*statements)), indent=2))
    page.get_by_role("button", name="Preview changes").click()
    expect(page.get_by_role("group", name="Changes")).to_contain_text("user/alice")
    with pytest.raises(errors.AccessDeniedException):
        alice.decrypt(ciphertext_blob=ciphertext)
    page.get_by_role("button", name="Save policy").click()
    expect(page.get_by_text("The key policy is saved.")).to_be_visible()
    assert alice.decrypt(ciphertext_blob=ciphertext).plaintext == b"x"

    delivered(account.client, account.client, operation="PutKeyPolicy")
    page.goto(f"/audit?key={key}&operation=PutKeyPolicy")
    page.get_by_title("Show the full record").click()
    expect(page.get_by_role("main")).to_contain_text('"eventName": "PutKeyPolicy"')


@pytest.mark.timeout(600)
def test_the_diagram_follows_a_failover_without_a_reload(site, tab):
    page = tab.log_in(site.operator.root)
    expect(page.locator(".node.ok")).to_have_count(3)
    tab.check("overview")
    leader = page.locator(".node.leader").get_attribute("data-node")
    site.region.kill_node(leader)
    expect(page.locator(f"[data-node={leader}]")).to_contain_text("Down")
    expect(page.locator(f".node.leader:not([data-node={leader}])")).to_contain_text("Serving")
    expect(page.get_by_text(f"{leader} doesn't respond")).to_be_visible()
    tab.check("overview-failover")

    site.region.kill_node(page.locator(".node.leader").get_attribute("data-node"))
    expect(page.get_by_text("The region has no majority")).to_be_visible()
    expect(page.get_by_text("Not serving")).to_be_visible()
    page.get_by_role("button", name="Log out").click()
    tab.log_in(site.operator.root)
    expect(page.get_by_text("The region has no majority")).to_be_visible()
    tab.check("overview-outage")
