"""The Audit and Usage pages."""

import json
import time
from datetime import UTC, datetime
from urllib.parse import parse_qs, urlsplit

import msgspec
import pytest

from keycluster import errors
from keycluster.node.kms.audit.removals import FOR_SPACE, MINUTE_FORMAT, REMOVED, Removal
from tests.support.policy_region import allow, deny, policy
from tests.support.region.delivered_events import delivered, settle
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
    filters = f"--key {key.key_id} --operation Encrypt --succeeded --hide-console-reads"
    assert view.commands == [f"keycluster --region us-east-1 audit query {filters}"]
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
    why = record.follow("Why was this denied?")
    assert "An Allow statement in an identity policy" in why.text
    (link,) = [one for one in why.dom.all("a") if one.text == "Evaluate with today's policies"]
    assert parse_qs(urlsplit(link.attributes["href"]).query) == {
        "principal": [f"arn:aws:iam::{account.id}:user/alice"],
        "action": ["kms:Encrypt"],
        "resource": [key.arn],
        "context_key": ["a"],
        "context_value": [SCRIPT],
        "condition_key": ["aws:SecureTransport", "aws:SourceIp"],
        "condition_value": ["true", "127.0.0.1"],
    }


def test_why_names_the_statement_of_the_time_although_the_call_is_allowed_now(site):
    account = site.new_account()
    everybody = allow("kms:*", account.id)
    key = account.client.create_key(policy=policy(everybody, deny("kms:Encrypt", "*", Sid="Frozen"))).key_metadata.arn
    with pytest.raises(errors.AccessDeniedException):
        account.client.encrypt(key_id=key, plaintext=b"x")
    time.sleep(1.1)  # A record's time has whole seconds.
    account.client.put_key_policy(key_id=key, policy=policy(everybody))
    delivered(site.operator.client, account.client, operation="PutKeyPolicy")
    why = site.log_in(account.root).get("/audit", result="AccessDenied").follow("Why?")
    assert "statement 2 (Frozen) of the key policy" in why.text
    assert [row[1] for row in why.follow("Later changes to the policy").rows("Events")] == ["PutKeyPolicy"]


def test_an_incomplete_result_says_so_on_the_page_and_in_the_exports_name(used):
    browser, query = used[2], "key=alias/unknown"
    for view in (browser.get(f"/audit?{query}"), browser.fragment(f"/audit/callers?{query}")):
        assert "Incomplete Only calls that named alias/unknown" in view.text
    assert "-incomplete" in browser.get(f"/audit/export?{query}").response.headers["content-disposition"]


def test_timeline_and_exports_cover_all_matches(used):
    _, key, browser = used
    query = f"key={key.key_id}&operation=Encrypt"
    records = json.loads(browser.get(f"/audit/export?{query}&format=json").response.text)["Records"]
    assert len(records) >= 52
    assert len(browser.get(f"/audit/export?{query}").response.text.splitlines()) == len(records) + 1
    assert f"{len(records)} calls from" in browser.fragment(f"/audit/timeline?{query}").text


def test_usage_and_verification(site, used):
    account, key, browser = used
    settle(site.operator.client, account.client)
    view = wait_for(lambda: (view := browser.get("/usage")).rows("Usage by key") and view)
    assert view.rows("Usage by key")[0][0] == key.key_id
    assert f"{key.key_id},Encrypt," in browser.get("/usage/export?by=key").response.text
    assert len(browser.get("/usage/export?by=month").response.text.splitlines()) == 13
    wait_for(lambda: "Problems 0" in browser.get("/audit/verification").text)


def test_removed_records_make_a_bill_and_a_search_incomplete(site):
    account, now = site.new_account(), datetime.now(UTC)
    minute = f"{now:{MINUTE_FORMAT}}"
    note = Removal(
        time=now.isoformat(), reason=FOR_SPACE, files=1, bytes=1, first=minute, last=minute, account=account.id
    )
    (notes := site.region.folder / "objects" / REMOVED).mkdir(exist_ok=True)
    (notes / "us-east-1_other.jsonl").write_bytes(msgspec.json.encode(note))
    browser = site.log_in(account.root)
    wait_for(lambda: "retention has deleted audit files" in browser.get("/usage").text)
    for by in ("key", "operation", "month"):
        assert "-incomplete-" in browser.get(f"/usage/export?by={by}").response.headers["content-disposition"]
    text = browser.get("/audit").text
    assert "retention has deleted audit files" in text
    assert f"Searched only account {account.id}. Records are delivered until" in text


@pytest.mark.parametrize(
    "path",
    ["/audit", "/audit/export", "/audit/callers", "/audit/timeline", "/audit/verification", "/usage", "/usage/export"],
)
def test_a_user_without_the_permission_sees_nothing(site, used, path):
    account, key, _ = used
    view = site.log_in(account.user(path.replace("/", "-"), allow("kms:*"))).get(path)
    assert (view.status, key.key_id in view.response.text) == (403, False)


def test_a_search_for_a_principal_hides_no_reads_by_default(used):
    view = used[2].get("/audit", principal="root")
    assert "--hide-console-reads" not in view.commands[0]
    assert "claim to be the console's are hidden" in view.follow("Hide them").text


def test_why_names_the_denied_key_of_another_accounts_re_encrypt(site):
    owner, guest = site.new_account(), site.new_account()
    source = owner.client.create_key().key_metadata.arn
    shared = policy(allow("kms:*", owner.id), allow("kms:ReEncrypt*", guest.id))
    destination = owner.client.create_key(policy=shared).key_metadata.arn
    blob = owner.client.encrypt(key_id=source, plaintext=b"x").ciphertext_blob
    with pytest.raises(errors.AccessDeniedException):
        guest.client.re_encrypt(ciphertext_blob=blob, destination_key_id=destination)
    for account in (owner, guest):
        delivered(site.operator.client, account.client, operation="ReEncrypt")
        why = site.log_in(account.root).get("/audit", operation="ReEncrypt").follow("Why?").text
        assert (source in why, f"Resource {destination}" in why) == (account is owner, False)
