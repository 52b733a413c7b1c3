"""Operators' pages for accounts and the guardrail."""

import re

import pytest

from keycluster import Credentials, errors
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire import custody
from keycluster.console.pages.accounts import SCOPES
from tests.support.console.site import console_site
from tests.support.officers import quorum_of, signatures
from tests.support.policy_region import deny, policy
from tests.support.region.dev_region import dev_region
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow


def with_scope(site, scope):
    limit = 5 if scope == "accounts" else None
    key = site.operator.client.create_scoped_access_key(account=site.operator.id, scope=scope, accounts_max=limit)
    return site.log_in(Credentials(key.access_key_id, key.secret_access_key))


def test_the_pages_offer_each_scope_what_the_region_allows_it():
    names = {step: f"{step.title()}Account{'s' * (step in ('list', 'resume'))}" for step in SCOPES}
    names["limit"] = "SetAccountQuota"
    # The scope custody gets the pages of daily.
    assert {step: set(OPERATIONS[name].scopes) - {"custody"} for step, name in names.items()} == {
        step: set(scopes) for step, scopes in SCOPES.items()
    }


def test_an_account_is_created_suspended_closed_and_resumed(site):
    browser = site.log_in(site.operator.root)
    view = browser.get("/").follow("Accounts").follow("Create account").submit("Review", name="acme").confirm()
    _, key_id, secret = (each.all("code")[0].raw_text for each in view.dom.all("dd"))
    customer = site.client(Credentials(key_id, secret))
    arn = customer.create_key().key_metadata.arn
    customer.create_grant(key_id=arn, grantee_principal=f"arn:aws:iam::{site.operator.id}:root", operations=["Decrypt"])
    # A new region counts its keys only from its first maintenance on. A count that changes would void the review.
    wait_for(lambda: site.operator.client.describe_account(account="acme").keys == 1)

    view = view.follow("Done").follow("Suspend").confirm()
    assert "State Suspended" in view.text
    with pytest.raises(errors.AccessDeniedException, match="suspended"):
        customer.list_keys()
    review = view.submit("Review the closure", days="7")
    assert any(site.operator.id in warning for warning in review.warnings)
    view = review.confirm()
    assert all(text in view.text for text in ("State Closing", "Not yet deleted", "Not checked copies"))
    assert "State Active" in view.follow("Resume").confirm().text
    assert customer.list_keys().keys


def test_an_account_is_named_and_bad_input_is_explained(site):
    browser, account = site.log_in(site.operator.root), site.new_account()
    view = browser.get(f"/accounts/id/{account.id}")
    assert view.submit("Review the name", name="No Name").status == 400
    assert view.submit("Review the closure", days="6").status == 400
    assert view.submit("Review the name", name="guardrail").confirm().dom.all("h1")[0].text == "guardrail"
    assert browser.get("/accounts/id/nobody").status == 404
    assert "Suspend" not in browser.get(f"/accounts/id/{site.operator.id}").text


def test_a_thousand_accounts_are_paged_and_searched(site):
    for number in range(1_001):
        site.operator.client.create_account(name=f"customer-{number}")
    browser = site.log_in(site.operator.root)
    view = browser.get("/accounts", q="CUSTOMER-")
    names = [row[1] for row in view.rows()]
    while "Next page" in view.text:
        view = view.follow("Next page")
        names += [row[1] for row in view.rows()]
    assert len(names) == len(set(names)) == 1_001
    assert len(browser.get("/accounts").follow("Next page").rows()) == 100
    assert [row[1] for row in browser.get("/accounts", q="customer-1000").rows()] == ["customer-1000"]
    assert not browser.get("/accounts", q="customer", state="Closed").rows()


@pytest.mark.parametrize("scope", ["read", "daily", "accounts"])
def test_a_limited_scope_gets_its_own_steps(site, scope):
    browser, account = with_scope(site, scope), site.new_account()
    listed = browser.get("/").follow("Accounts").submit("Search", q=account.id)
    assert ("Create account" in listed.text, "Guardrail" in listed.text) == (scope == "accounts", scope != "accounts")
    view = listed.follow(account.id)
    assert "closure" not in view.text
    if scope == "read":
        assert browser.post(f"{view.path}/suspend").status == 403
        return
    if scope == "accounts":
        assert view.follow("Suspend").status == 403
        assert "shown only once" in listed.follow("Create account").submit("Review", name="scoped").confirm().text
        view = browser.get(f"/accounts/id/{site.operator.client.list_accounts(name='scoped').accounts[0].account}")
    view = view.follow("Suspend").confirm()
    assert "State Suspended" in view.text
    assert "Resume" not in view.text


def test_only_operators_see_accounts_and_the_guardrail(site):
    site.operator.client.set_guardrail(policy=policy(deny("kms:Sign", Sid="NoSignatures")))
    assert "NoSignatures" in with_scope(site, "read").get("/accounts").follow("Guardrail").text
    account = site.new_account()
    for credentials in (account.root, account.user("alice")):
        browser = site.log_in(credentials)
        assert "Accounts" not in browser.get("/").dom.all(aria_label="Main")[0].text
        for path in ("/accounts", "/accounts/guardrail", f"/accounts/id/{account.id}"):
            assert browser.get(path).status == 403
    site.operator.client.set_guardrail(policy="")


def test_under_a_quorum_a_change_is_confirmed_again_after_its_approval(tmp_path):
    with dev_region(tmp_path / "region", "--nodes", "1") as region, console_site(region) as site:
        client, browser = site.operator.client, site.log_in(site.operator.root)

        def approve(request_id):
            request = client.get_approval_request(approval_request_id=request_id).request
            signed = [
                custody.OfficerSignature(public_key=key, signature=each) for key, each in signatures(request, "ab")
            ]
            client.submit_approvals(approval_request_id=request_id, signatures=signed)

        officers = [custody.QuorumOfficer(name=one.name, public_key=one.public_key) for one in quorum_of().officers]
        with pytest.raises(errors.ApprovalRequiredException) as refused:
            client.set_quorum(threshold=2, officers=officers)
        approve(refused.value.approval_request_id)
        client.set_quorum(threshold=2, officers=officers)

        view = browser.get("/accounts/new").submit("Review", name="acme").confirm()
        assert "Officers must approve this" in view.text
        approve(re.search(r"approval request (\w+)", view.text)[1])
        view = view.submit("Review").confirm().follow("Done").follow("Suspend").confirm().follow("Resume").confirm()
        approve(re.search(r"approval request (\w+)", view.text)[1])
        assert "State Active" in view.confirm().text
