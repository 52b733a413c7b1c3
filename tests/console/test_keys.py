"""The list of keys, and the pages of one key."""

import hmac
import os

import pytest
from cryptography.hazmat.primitives.serialization import load_der_public_key, load_pem_public_key

from keycluster import Tag
from keycluster.console.pages import keys
from keycluster.reports import last_use
from tests.support.console.commands import checked
from tests.support.policy_region import allow
from tests.support.region.delivered_events import delivered
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow


@pytest.fixture
def account(site):
    return site.new_account()


@pytest.fixture
def browser(site, account):
    return site.log_in(account.root)


def create(browser, **fields):
    return checked(browser.get("/keys/new").submit("Create key", **fields))


def test_a_keys_life(site, account, browser):
    assert "No keys yet" in checked(browser.get("/keys")).text
    view = create(browser, alias="app", description="-x <b>", tag_key="team", tag_value="shop")
    assert view.commands[0] == (
        "keycluster --region us-east-1 key create --alias alias/app --description='-x <b>' --tag team=shop"
    )
    key_id, here = view.path.rpartition("/")[2], view.path

    def state():
        return account.client.describe_key(key_id="alias/app").key_metadata.key_state

    view = checked(view.submit("Add tag", tag_key="-a", tag_value="b"))
    view = checked(view.follow("Remove tag team").confirm())
    view = checked(view.submit("Save description", description="-new"))
    view = checked(view.submit("Add alias", alias="alias/second"))
    assert (view.rows("Tags"), len(view.rows("Aliases"))) == ([["-a", "b", "Remove"]], 2)
    view = checked(checked(browser.get(f"{here}/delete-alias", alias="alias/second")).submit("Delete alias"))
    assert len(view.rows("Aliases")) == 1
    assert browser.post(create(browser).path + "/delete-alias", alias="alias/app").status == 400

    view = checked(view.follow("Key material").submit("Turn on", days="90"))
    assert "Every 90 days" in view.text
    view = checked(checked(checked(view.follow("Turn off").confirm()).follow("Rotate now")).submit("Rotate key"))
    assert [row[1] for row in view.rows("Rotation history")] == ["Non current", "Current"]

    assert "None since" in view.follow("Disable").text
    account.client.encrypt(key_id=key_id, plaintext=b"x")
    confirmation = checked(view.follow("Disable"))
    assert "This key is in use" in confirmation.text
    assert "Last use Encrypt" in confirmation.text
    assert state() == "Enabled"
    view = checked(confirmation.submit("Disable key"))
    assert state() == "Disabled"
    form = checked(checked(view.follow("Enable").confirm()).follow("Schedule deletion"))
    assert form.submit("Review", days="1").status == 400
    view = checked(checked(form.submit("Review", days="7")).confirm())
    assert "will be deleted in 7 days" in view.text
    checked(view.submit("Cancel deletion"))
    assert state() == "Disabled"
    delivered(site.operator.client, account.client, 1, key=key_id, operation="kms:CancelKeyDeletion")
    assert "CancelKeyDeletion" in browser.fragment(f"{here}/calls").text


@pytest.mark.parametrize(
    "fields", [{"alias": "taken"}, {"alias": "a b"}, {"alias": "aws/s3"}, {"tag_value": "shop"}], ids=str
)
def test_a_mistake_in_the_form_creates_nothing_and_keeps_the_input(account, browser, fields):
    create(browser, alias="taken")
    view = checked(browser.get("/keys/new").submit("Create key", description="kept", **fields), 400)
    assert view.dom.all("textarea", name="description")[0].text == "kept"
    assert len(account.client.list_keys().keys) == 1


def test_old_material_is_disabled_and_enabled(site, account, browser):
    client, here = account.client, create(browser).path
    key_id = here.rpartition("/")[2]
    client.rotate_key_on_demand(key_id=key_id)
    client.encrypt(key_id=key_id, plaintext=b"x")
    client.rotate_key_on_demand(key_id=key_id)
    delivered(site.operator.client, client, 1, key=key_id, operation="Encrypt")
    view = checked(checked(browser.get(f"{here}/material").follow("Disable material")).submit("Disable material"))
    review = checked(view.follow("Disable material"))
    assert ":root has used it in the last 30 days: Encrypt." in review.text
    assert "--accept-risk recent-use" in review.commands[0]
    view = checked(review.submit("Disable material despite recent use"))
    rows = view.rows("Rotation history")
    assert [row[1] for row in rows] == ["Non current Disabled", "Non current Disabled", "Current"]
    assert [row[4].split()[0] for row in rows] == ["None", "Encrypt,", "None"]
    assert "material=" in str(checked(view.follow("Callers")).response.url)
    checked(checked(view.follow("Enable material")).confirm())
    assert [bool(one.disabled_date) for one in client.list_key_materials(key_id=key_id).materials] == [0, 1, 0]
    for step in ("disable", "enable"):
        assert checked(browser.get(f"{here}/{step}-material", material_id="abc"), 400)


def test_imported_and_multi_region_keys(browser):
    view = create(browser, material="EXTERNAL")
    assert "has no key material" in view.text
    checked(view.follow("Key material"))
    view = create(browser, multi_region="on")
    assert [row[1] for row in view.rows("Regions")] == ["Primary"]
    assert "link" in checked(view.follow("Replicate").submit("Review", replica_region="eu-west-1"), 400).text


def test_searches_and_pages(account, browser, monkeypatch):
    monkeypatch.setattr(keys, "KEYS_PER_PAGE", 2)
    arns = []
    for name in ("pay-1", "pay-2", "other"):
        key = account.client.create_key(tags=[Tag(tag_key="team", tag_value=name)]).key_metadata
        account.client.create_alias(alias_name=f"alias/{name}", target_key_id=key.key_id)
        arns.append(key.arn)
    account.client.disable_key(key_id=arns[1])

    def found(**query):
        return sorted(row[0].split()[0] for row in checked(browser.get("/keys").submit("Search", **query)).rows("Keys"))

    assert found(q="PAY") == ["alias/pay-1", "alias/pay-2"]
    assert found(q=arns[2]) == found(tag_key="team", tag_value="other") == ["alias/other"]
    assert found(state="Disabled") == ["alias/pay-2"]
    assert found(origin="EXTERNAL") == checked(browser.get("/keys").follow("AWS managed")).rows() == []
    assert len(browser.get("/keys").follow("Next page").rows("Keys")) == 1


def test_a_user_sees_only_the_parts_that_they_may_read(site, account, browser):
    here = create(browser, alias="hidden-alias", description="hidden-text", tag_key="hidden-tag").path
    user = site.log_in(account.user("few", allow(["kms:ListKeys", "kms:Encrypt"])))
    for path in ("/keys", here, f"{here}/grants", f"{here}/material", f"{here}/try"):
        assert "hidden-" not in checked(user.get(path)).text
    assert "hidden-" not in checked(user.get(f"{here}/disable"), 403).text
    disabler = site.log_in(account.user("off", allow("kms:DisableKey")))
    assert "hidden-" not in checked(disabler.get(f"{here}/disable")).text
    assert user.get("/keys", q="hidden").rows() == user.get("/keys", tag_key="hidden-tag").rows() == []
    assert "Ciphertext" in checked(user.get(f"{here}/try").submit("Encrypt", message="x")).text
    assert site.log_in(account.user("none")).get("/keys").submit("Open", key=here.rpartition("/")[2]).path == here
    assert site.log_in(site.new_account().root).get(here).status == 404


def test_encryption_is_tried_without_plaintext_in_a_url_or_command(browser):
    view = checked(
        create(browser).follow("Try").submit("Encrypt", message="top secret", context_key="a", context_value="b")
    )
    assert "secret" not in f"{view.response.url} {view.commands}"
    assert "Plaintext top secret" in checked(view.submit("Decrypt", message="")).text
    assert "encryption context" in checked(view.submit("Decrypt", context_key="", context_value=""), 400).text
    assert "not valid Base64" in checked(view.submit("Decrypt", ciphertext="é"), 400).text


@pytest.mark.parametrize(
    ("kind", "button"), [("ECC_NIST_P256 SIGN_VERIFY", "Sign"), ("HMAC_256 GENERATE_VERIFY_MAC", "Generate MAC")]
)
def test_signatures_and_macs_are_tried(browser, kind, button):
    view = checked(create(browser, type=kind).follow("Try").submit(button, message="release"))
    assert "is valid" in checked(view.submit("Verify")).text
    assert "is not valid" in checked(view.submit("Verify", message="forged")).text
    assert "never changes" in view.follow("Key material").text


def test_a_grant_gives_access_until_it_is_revoked(site, account, browser):
    user = site.log_in(account.user("alice"))
    key = create(browser)
    assert (
        "at least one" in checked(key.follow("Grants").submit("Create grant", grantee="alice", operation=[]), 400).text
    )
    view = checked(
        key.follow("Grants").submit("Create grant", grantee="user/alice", context_key="a", context_value="b").confirm()
    )
    assert "Checked: user/alice has this access" in view.text
    assert user.post(f"{key.path}/try", message="x", context_key="a", context_value="b").status == 200
    assert user.post(f"{key.path}/try", message="x").status == 403
    assert "No grants" in checked(checked(view.follow("Revoke")).submit("Revoke grant")).text
    assert user.post(f"{key.path}/try", message="x", context_key="a", context_value="b").status == 403


def test_keys_are_sorted_and_filtered_by_last_use(site, account, browser, monkeypatch):
    monkeypatch.setattr(keys, "KEYS_PER_PAGE", 2)
    for name in ("never", "old", "new"):
        create(browser, alias=name)
    account.client.encrypt(key_id="alias/old", plaintext=b"x")
    first = account.client.get_key_last_usage(key_id=account.client.describe_key(key_id="alias/old").key_metadata.arn)
    new = account.client.describe_key(key_id="alias/new").key_metadata.arn

    def is_newer():
        account.client.encrypt(key_id=new, plaintext=b"x")
        return account.client.get_key_last_usage(key_id=new).key_last_usage.timestamp > first.key_last_usage.timestamp

    def names(view):
        return [row[0].split()[0].removeprefix("alias/") for row in checked(view).rows("Keys")]

    wait_for(is_newer)
    view = browser.get("/keys").submit("Search", sort="oldest-use")
    assert (names(view), names(view.follow("Next page"))) == (["never", "old"], ["new"])
    assert names(view.submit("Search", use="used 1", sort="newest-use")) == ["new", "old"]
    assert names(view.submit("Search", use="unused 30")) == []
    blind = site.log_in(account.user("blind", allow("kms:ListKeys"))).get("/keys", use="unused 30")
    assert "The last use of 3 keys is unknown" in blind.warnings[0]
    monkeypatch.setattr(last_use, "DAY_S", 0)
    assert len(names(view.submit("Search", use="unused 30"))) == 2
    monkeypatch.setattr(keys, "SORTED_SEARCH_S", 0)
    assert "isn't finished" in view.submit("Search", use="unused 30").warnings[0]


def test_a_public_key_is_downloaded(account, browser):
    view = create(browser, type="ECC_NIST_P256 SIGN_VERIFY")
    der = account.client.get_public_key(key_id=view.path.rpartition("/")[2]).public_key
    assert view.follow("Download DER").response.content == der
    assert load_pem_public_key(view.follow("Download PEM").response.content) == load_der_public_key(der)
    assert "Download" not in create(browser).text


def test_a_form_with_empty_fields_weakens_nothing(account, browser):
    """Safety rule 3."""
    key = account.client.create_key().key_metadata.key_id
    account.client.enable_key_rotation(key_id=key, rotation_period_in_days=90)
    browser.post(f"/keys/{key}/enable-rotation", days="")
    assert account.client.get_key_rotation_status(key_id=key).rotation_period_in_days == 90
    account.user("alice")
    grant = {"grantee": "user/alice", "operation": "Decrypt", "name": "app"}
    checked(browser.post(f"/keys/{key}/grants", **grant, context_key="team", context_value="a").confirm())
    assert "stricter encryption context" in checked(browser.post(f"/keys/{key}/grants", **grant), 400).text


def test_material_is_imported_and_never_shown(account, browser):
    secret = os.urandom(32)
    form = create(browser, type="HMAC_256 GENERATE_VERIFY_MAC", material="EXTERNAL").follow("Import material")
    wrong = checked(form.submit("Review", material=secret.hex()[:40], encoding="hex"), 400)
    assert "has 20" in wrong.text
    assert "Encoding is required" in form.submit("Review", material=secret.hex()).text
    review = checked(form.submit("Review", material=secret.hex(), encoding="hex", days="365"))
    assert "stops working in 365 days" in review.warnings[0]
    done = checked(review.confirm())
    for view in (wrong, review, done):
        assert secret.hex()[:40] not in f"{view.response.url}{view.response.text}"
    mac = account.client.generate_mac(key_id=done.path.split("/")[2], message=b"x", mac_algorithm="HMAC_SHA_256").mac
    assert mac == hmac.digest(secret, b"x", "sha256")
    again, fields = browser.get(form.path), {"material": secret.hex(), "encoding": "hex"}
    assert "Enter the days" in checked(again.submit("Review", **fields), 400).text
    assert "--expires never" in checked(again.submit("Review", never="on", **fields)).commands[0]


def test_an_alias_is_moved_only_from_the_key_that_the_page_showed(account, browser):
    old, new, third = (create(browser, alias=name).path.rpartition("/")[2] for name in ("app", "next", "third"))
    review = checked(browser.get(f"/keys/{old}").follow("Move").submit("Review", target="alias/next"))
    assert f"alias update alias/app {old}" in review.text
    account.client.update_alias(alias_name="alias/app", target_key_id=third)
    assert "doesn't name this key" in review.confirm().text
    account.client.update_alias(alias_name="alias/app", target_key_id=old)
    assert checked(review.confirm()).path == f"/keys/{new}"
    assert account.client.describe_key(key_id="alias/app").key_metadata.key_id == new
