"""The Audit and Usage pages."""

import json
from urllib.parse import parse_qs, urlsplit

import pytest

from keycluster import errors
from tests.support.policy_region import allow
from tests.support.region.delivered_events import delivered
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow
SCRIPT = "<script>alert(1)</script>"


@pytest.fixture(scope="module")
def used(site):
    """An account in which root has encrypted 51 times and alice was denied once; its key; and root's browser."""
    account = site.new_account()
    key = account.client.create_key().key_metadata
    for _ in range(51):
        account.client.encrypt(key_id=key.arn, plaintext=b"x")
    with pytest.raises(errors.AccessDeniedException):
        site.client(account.user("alice")).encrypt(key_id=key.arn, plaintext=b"x", encryption_context={"a": SCRIPT})
    delivered(site.operator.client, account.client, 52, operation="Encrypt")
    return account, key, site.log_in(account.root)


def test_filters_pages_and_the_command(used):
    _, key, browser = used
    view = browser.get("/audit").submit("Search", key=key.key_id, operation="Encrypt", result="success")
    assert len(view.rows("Events")) == 50
    assert view.commands == [f"keycluster audit query PLACE --key {key.key_id} --operation Encrypt --succeeded"]
    assert view.follow("Older events").rows("Events")[0][1:] == ["Encrypt", "root", key.key_id, "Success"]
    assert "No events match" in browser.get("/audit", to="2001-01-01").text


@pytest.mark.parametrize(("name", "message"), [("operation", "did you mean Encrypt"), ("from", "time in UTC")])
def test_a_mistyped_filter_is_explained_and_kept(used, name, message):
    view = used[2].get("/audit", **{name: "Encrpyt"})
    assert (view.status, message in view.text) == (400, True)
    assert view.dom.all("input", name=name, value="Encrpyt")


def test_a_denied_call_links_to_its_record_and_explanation(used):
    account, key, browser = used
    view = browser.get("/audit", principal="user/alice", result="AccessDenied")
    record = view.follow(view.rows("Events")[0][0])
    assert SCRIPT in record.text
    assert SCRIPT not in record.response.text
    (link,) = [one for one in record.dom.all("a") if one.text == "Why was this denied?"]
    assert parse_qs(urlsplit(link.attributes["href"]).query) == {
        "principal": [f"arn:aws:iam::{account.id}:user/alice"],
        "action": ["kms:Encrypt"],
        "resource": [key.arn],
        "context": [f"a={SCRIPT}"],
    }


def test_timeline_and_exports_cover_all_matches(used):
    _, key, browser = used
    query = f"key={key.key_id}&operation=Encrypt"
    records = json.loads(browser.get(f"/audit/export?{query}&format=json").response.text)["Records"]
    assert len(records) >= 52
    assert len(browser.get(f"/audit/export?{query}").response.text.splitlines()) == len(records) + 1
    assert f"{len(records)} events from" in browser.fragment(f"/audit/timeline?{query}").text


def test_usage_and_verification(used):
    _, key, browser = used
    view = wait_for(lambda: (view := browser.get("/usage")).rows("Usage by key") and view)
    assert view.rows("Usage by key")[0][0] == key.key_id
    assert f"{key.key_id},Encrypt," in browser.get("/usage/export?by=key").response.text
    assert len(browser.get("/usage/export?by=month").response.text.splitlines()) == 13
    wait_for(lambda: "Problems 0" in browser.get("/audit/verification").text)


@pytest.mark.parametrize(
    "path", ["/audit", "/audit/export", "/audit/timeline", "/audit/verification", "/usage", "/usage/export"]
)
def test_a_user_without_the_permission_sees_nothing(site, used, path):
    account, key, _ = used
    view = site.log_in(account.user(path.replace("/", "-"), allow("kms:*"))).get(path)
    assert (view.status, key.key_id in view.response.text) == (403, False)
