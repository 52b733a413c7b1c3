"""Changes in Chromium, with two regions: tabs, the back button, reloads, a file and a download."""

import hmac
import os

import pytest
from playwright.sync_api import expect

from keycluster import Tag
from tests.support.console.chromium import NARROW, WIDE
from tests.support.console.two_regions import EU, US, two_regions
from tests.support.policy_region import allow, deny, policy


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    with two_regions(tmp_path_factory.mktemp("console") / "region") as it:
        yield it


@pytest.fixture(scope="module")
def site(pair):
    return pair.site


def click(page, name, role="button"):
    with page.expect_navigation():
        page.get_by_role("main").get_by_role(role, name=name, exact=True).click()


def test_a_key_is_replicated_and_disabled_in_the_region_of_its_tab(pair, tab):
    text = policy(allow("kms:*", pair.site.operator.id), deny("kms:Decrypt", "*"))
    created = pair.us.create_key(multi_region=True, policy=text, tags=[Tag(tag_key="team", tag_value="shop")])
    key = created.key_metadata.key_id
    pair.us.create_alias(alias_name="alias/cards", target_key_id=key)
    pair.us.encrypt(key_id=key, plaintext=b"x")
    page = tab.log_in(pair.site.operator.root)
    for size in (NARROW, WIDE):
        page.set_viewport_size(size)
        assert page.locator(".who strong").bounding_box()["width"] > 80
    page.goto(f"/keys/{key}")
    click(page, "Replicate", "link")
    tab.check("replicate")
    click(page, "Review")
    tab.check("replicate-review")
    click(page, "Create replica")
    pair.wait_for_replica(key)
    tab.check("key-two-regions")

    other = tab.context.new_page()
    other.goto("/keys")
    other.get_by_role("link", name=EU).click()
    expect(other.locator(".who")).to_contain_text(EU)
    click(page, "Disable", "link")
    expect(page.get_by_role("main")).to_contain_text(f"keycluster --region {US} key disable")
    tab.check("disable-review")
    click(page, "Disable key")
    assert [each.describe_key(key_id=key).key_metadata.enabled for each in (pair.us, pair.eu)] == [False, True]


def test_reload_and_back_repeat_nothing(pair, tab):
    pair.us.iam.create_user(user_name="alice")
    key = pair.us.create_key().key_metadata.key_id
    page = tab.log_in(pair.site.operator.root)
    page.goto("/identities/users/alice")
    click(page, "Create access key", "link")
    click(page, "Create access key")
    tab.check("secret")
    page.reload()
    expect(page.get_by_role("heading", level=1)).to_have_text("This form was already submitted")
    page.go_back()
    assert len(pair.us.iam.list_access_keys(user_name="alice").access_key_metadata) == 1

    page.goto("/identities/users/alice")
    page.get_by_label("Managed policy", exact=False).first.select_option(label="AWSDenyAll (AWS managed)")
    tab.check("user-picker")
    click(page, "Attach")
    click(page, "Attach policy")
    click(page, "Add policy", "link")
    page.get_by_label("Key").first.fill(key)
    click(page, "Give access")
    page.reload()
    tab.check("give-access-review")
    click(page, "Give access")
    expect(page.get_by_role("status").first).to_contain_text("is still denied")
    tab.check("give-access-denied")
    page.go_back()
    expect(page.get_by_role("heading", level=1)).to_have_text("This form was already submitted")


def test_a_file_is_imported_an_alias_moved_and_a_public_key_downloaded(pair, tab, tmp_path):
    secret, page = os.urandom(32), tab.log_in(pair.site.operator.root)
    (tmp_path / "material.bin").write_bytes(secret)
    kind = {"key_spec": "HMAC_256", "key_usage": "GENERATE_VERIFY_MAC"}
    key, old = (pair.us.create_key(**kind, origin=origin).key_metadata.key_id for origin in ("EXTERNAL", None))
    page.goto(f"/keys/{key}")
    click(page, "Import material", "link")
    page.get_by_label("Read a file").set_input_files(tmp_path / "material.bin")
    expect(page.get_by_label("Encoding")).to_have_value("base64")
    page.get_by_label("It never expires").check()
    tab.check("import")
    click(page, "Review")
    tab.check("import-review")
    click(page, "Import material")
    tab.check("imported")

    pair.us.create_alias(alias_name="alias/tokens", target_key_id=old)
    page.goto(f"/keys/{old}")
    click(page, "Move alias/tokens", "link")
    page.get_by_label("New key").fill(key)
    tab.check("move-alias")
    click(page, "Review")
    click(page, "Move alias")
    mac = pair.us.generate_mac(key_id="alias/tokens", message=b"x", mac_algorithm="HMAC_SHA_256").mac
    assert mac == hmac.digest(secret, b"x", "sha256")

    signing = pair.us.create_key(key_spec="ECC_NIST_P256", key_usage="SIGN_VERIFY").key_metadata.key_id
    page.goto(f"/keys/{signing}")
    with page.expect_download() as download:
        page.get_by_role("link", name="Download PEM").click()
    assert download.value.suggested_filename == f"{signing}.pem"
    page.goto("/keys?sort=newest-use")
    expect(page.get_by_role("row").nth(1)).to_contain_text("alias/tokens")
    tab.check("keys-by-use")
