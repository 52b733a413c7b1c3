"""Two investigations in a real browser, by users who have only the permissions that they need."""

import gzip
import json
import time

import pytest
from playwright.sync_api import expect

from keycluster import Credentials, errors
from tests.support.policy_region import allow, deny, policy
from tests.support.region.delivered_events import delivered
from tests.support.trail.reading.plain_records import write_files

SEARCH = "cloudtrail:LookupEvents"


def assume(site, account, client, role, *statements):
    trust = policy({"Effect": "Allow", "Action": "sts:AssumeRole", "Principal": {"AWS": account.id}})
    arn = account.client.iam.create_role(role_name=role, assume_role_policy_document=trust).role.arn
    account.client.iam.put_role_policy(role_name=role, policy_name="rights", policy_document=policy(*statements))
    session = client.sts.assume_role(role_arn=arn, role_session_name="build-77").credentials
    return site.client(Credentials(session.access_key_id, session.secret_access_key))


def aliased_key(account):
    key = account.client.create_key().key_metadata.arn
    account.client.create_alias(alias_name="alias/cards", target_key_id=key)
    return key, account.client.encrypt(key_id="alias/cards", plaintext=b"x").ciphertext_blob


def test_trace_and_stop_a_leaked_access_key_that_assumed_a_role(site, tab):
    account = site.new_account()
    key, blob = aliased_key(account)
    leaked = account.user("ci-deploy", allow("sts:AssumeRole"))
    first = assume(site, account, site.client(leaked), "deploy", allow("sts:AssumeRole"))
    chained = assume(site, account, first, "settlement", allow("kms:*"), deny("kms:Schedule*", Sid="KeepKeys"))
    chained.decrypt(ciphertext_blob=blob)
    with pytest.raises(errors.AccessDeniedException):
        chained.schedule_key_deletion(key_id=key)
    delivered(site.operator.client, account.client, result="AccessDenied")
    page = tab.log_in(
        account.user("responder", allow([SEARCH, "iam:GetUser", "iam:ListAccessKeys", "iam:UpdateAccessKey"]))
    )
    page.goto("/audit")
    page.get_by_label("Principal").fill(leaked.access_key_id)
    page.get_by_role("button", name="Search").click()
    expect(page.get_by_text("in a chain, are included: 2")).to_be_visible()
    expect(page.get_by_role("row").filter(has_text="Decrypt")).to_contain_text("settlement/build-77")
    expect(page.get_by_role("row").filter(has_text="Decrypt")).to_contain_text("alias/cards")
    tab.check("leak-events")
    page.get_by_role("link", name="Why?").click()
    expect(page.get_by_text("statement 2 (KeepKeys) of identity policy rights")).to_be_visible()
    tab.check("leak-why")
    page.go_back()
    # The rows of the sessions name the user too, as their origin.
    by_the_user = page.get_by_title("Show only this principal's calls").filter(has_text="user/ci-deploy")
    page.get_by_role("row").filter(has=by_the_user).first.get_by_title("Show the full record").click()
    tab.check("leak-record")
    page.get_by_role("link", name="Open the user").click()
    page.get_by_role("link", name="Deactivate").click()
    page.get_by_role("button", name="Deactivate").click()
    expect(page.get_by_text("Inactive", exact=True)).to_be_visible()
    with pytest.raises(errors.UnrecognizedClientException):
        chained.decrypt(ciphertext_blob=blob)
    delivered(site.operator.client, account.client, operation="UpdateAccessKey")
    page.goto("/audit")
    page.get_by_label("IAM resource").fill(leaked.access_key_id)
    page.get_by_role("button", name="Search").click()
    expect(page.get_by_role("row").filter(has_text="iam:UpdateAccessKey")).to_contain_text("user/responder")
    tab.check("leak-changes")


def test_find_who_decrypted_with_an_alias_yesterday(site, tab):
    account, objects = site.new_account(), site.region.folder / "objects"
    _, blob = aliased_key(account)
    for name in ("chargebacks", "checkout"):
        site.client(account.user(name, allow("kms:Decrypt"))).decrypt(ciphertext_blob=blob)
    account.client.update_alias(alias_name="alias/cards", target_key_id=account.client.create_key().key_metadata.arn)
    delivered(site.operator.client, account.client, operation="UpdateAlias")
    yesterday = time.strftime("%Y-%m-%d", time.gmtime(time.time() - 86_400))
    files = (objects / "AWSLogs" / account.id / "CloudTrail").rglob("*.json.gz")
    records = (one for file in files for one in json.loads(gzip.decompress(file.read_bytes()))["Records"])
    (call,) = [one for one in records if one["eventName"] == "Decrypt" and "chargebacks" in one["userIdentity"]["arn"]]
    write_files(
        objects, *(call | {"eventID": f"at-{hour}", "eventTime": f"{yesterday}T0{hour}:30:00Z"} for hour in "234")
    )
    page = tab.log_in(account.user("auditor", allow(SEARCH)))
    page.goto("/audit")
    page.get_by_label("Key", exact=True).fill("alias/cards")
    page.get_by_label("Operation").fill("Decrypt")
    page.get_by_label("From (UTC)").fill(f"{yesterday}T00:00")
    page.get_by_label("To (UTC)").fill(f"{yesterday}T23:59")
    page.get_by_role("combobox", name="Show").select_option("Totals by caller")
    page.get_by_role("button", name="Search").click()
    callers = page.get_by_role("group", name="Callers")
    expect(callers.get_by_role("row")).to_have_count(2)
    expect(callers.get_by_role("row").filter(has_text="user/chargebacks")).to_contain_text("Decrypt (3)")
    expect(page.get_by_text("alias/cards has pointed to 2 keys")).to_be_visible()
    tab.check("alias-callers")
    callers.get_by_role("link", name="user/chargebacks").click()
    expect(page.get_by_title("Show the full record")).to_have_count(3)
    page.goto("/audit?key=alias/card")
    expect(page.get_by_text("No record shows its key").last).to_be_visible()
    tab.check("alias-unknown")
