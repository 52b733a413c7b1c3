"""The pages for operators, trust anchors, rates and thefts, and denials by a guardrail or a suspension."""

import pytest

from keycluster import Credentials, errors
from tests.support.console.crawler import HOSTILE
from tests.support.console.operated import ISSUER, add_operator, add_trust_anchor
from tests.support.policy_region import allow, deny, policy
from tests.support.region.delivered_events import delivered
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

PAGES = ("/operators", "/theft", "/accounts/busiest", "/accounts/rate-limit")


def scoped(site, scope):
    limit = 1 if scope == "accounts" else None
    key = site.operator.client.create_scoped_access_key(account=site.operator.id, scope=scope, accounts_max=limit)
    return site.log_in(Credentials(key.access_key_id, key.secret_access_key))


def audited(browser, account, path):
    return browser.get(f"/r/us-east-1@{account.id}{path}")


def test_operators(site):
    add_operator(site, HOSTILE)
    view = site.log_in(site.operator.root).get("/").follow("Operators")
    assert view.rows("Bindings")[0][:4] == ["on-call", "daily", f"groups={HOSTILE}", f"{ISSUER} audience console"]
    assert "Revoked" in view.rows("People")[0][0]
    [own] = [row for row in view.rows("Permanent keys") if site.operator.root.access_key_id in row[0]]
    assert own[1:3] == ["all", "Active"]
    assert (view.dom.all("x-injected"), view.commands) == ([], ["keycluster --region us-east-1 operator list"])
    assert site.operator.root.secret_access_key not in view.response.text


@pytest.mark.parametrize("scope", ["read", "daily", "audit", "backup", "accounts"])
def test_a_scope_gets_the_pages_and_forms_that_the_region_allows_it(site, scope):
    browser, may_read = scoped(site, scope), scope in ("read", "daily", "audit")
    assert {browser.get(path).status for path in PAGES} == {200 if may_read else 403}
    for path, action in (("/accounts/rate-limit", "set"), (f"/accounts/id/{site.operator.id}", "rate-limit")):
        assert ("Review the limit" in browser.get(path).text) == (scope == "daily")
        assert browser.post(f"{path}/{action}", calls_per_second="5").status == (200 if scope == "daily" else 403)


def test_a_tenant_gets_no_operators_page(site):
    browser = site.log_in(site.new_account().root)
    assert [browser.get(path).status for path in PAGES] == [403, 200, 403, 403]
    assert "Operators" not in browser.get("/keys").dom.all(aria_label="Main")[0].text


def test_trust_anchors_with_their_profiles_and_crls(site):
    account = site.new_account()
    add_trust_anchor(account, "<x-injected>")
    view = site.log_in(account.root).get("/identities/users").follow("Trust anchors")
    [anchor], [profile], [crl] = map(view.rows, ("Trust anchors", "Profiles", "CRLs"))
    assert (anchor[1], "x-injected" in anchor[2], view.dom.all("x-injected")) == ("Enabled", True, [])
    assert (profile[2], crl[2], crl[4], len(view.commands)) == ("role/database", "example-root", "2", 3)
    assert view.follow("role/database").status == 200
    assert audited(scoped(site, "audit"), account, "/identities/trust-anchors").rows("Profiles") == [profile]
    partial = site.log_in(account.user("clerk", allow("rolesanywhere:ListCrls"))).get("/identities/trust-anchors")
    assert (len(partial.rows()), partial.text.count("Access denied"), "example-root" in partial.text) == (1, 2, False)


def test_rate_limits_and_the_busiest_accounts(site):
    account, browser, client = site.new_account(), site.log_in(site.operator.root), site.operator.client
    review = browser.get("/accounts").follow("Rate limit").submit("Review the limit", calls_per_second="9000")
    assert "none → 9,000 calls a second" in review.text
    assert "9,000 calls a second" in review.confirm().text
    view = browser.get(f"/accounts/id/{account.id}")
    assert "9,000 calls a second, as for all accounts" in view.text
    view = view.submit("Review the limit", calls_per_second="500").confirm()
    assert client.describe_account(account=account.id).calls_per_second == 500
    key = account.client.create_key().key_metadata.key_id
    for _ in range(3):
        account.client.encrypt(key_id=key, plaintext=b"x")

    def owner():
        rows = browser.get("/accounts/busiest").rows("Owners of keys")
        return next((row for row in rows if row[0] == account.id and row[2] == "3"), None)

    assert wait_for(owner, seconds_max=40)[3:] == ["0", "500 calls a second"]
    assert view.submit("Review the limit", calls_per_second="0").status == 400
    assert "as for all accounts" in view.submit("Review the limit", calls_per_second="").confirm().text
    browser.get("/accounts/rate-limit").submit("Review the limit", calls_per_second="").confirm()
    assert client.describe_account(account=account.id).calls_per_second is None


def test_the_date_of_an_erasure(site):
    account, browser = site.new_account(), site.log_in(site.operator.root)
    site.operator.client.close_account(account=account.id)
    day = browser.get("/accounts", q=account.id).rows("Accounts")[0][2].removeprefix("Closing Erasure on ")
    assert f"Erasure {day} " in browser.get(f"/accounts/id/{account.id}").text


def test_denials_by_the_guardrail_and_by_a_suspension(site):
    account, client = site.new_account(), site.operator.client
    key = account.client.create_key().key_metadata.key_id
    client.set_guardrail(policy=policy(deny("kms:GenerateDataKey")))
    with pytest.raises(errors.AccessDeniedException):
        account.client.generate_data_key(key_id=key, number_of_bytes=1)
    client.suspend_account(account=account.id)
    with pytest.raises(errors.AccessDeniedException):
        account.client.list_aliases()
    client.resume_accounts(accounts=[account.id])
    delivered(client, account.client, operation="ListAliases")
    owner = site.log_in(account.root)
    why = owner.get("/audit", operation="ListAliases").follow("Why?")
    assert ("Denied by a suspension" in why.text, "doesn't say why" in why.text) == (True, False)
    why = owner.get("/audit", operation="GenerateDataKey").follow("Why?")
    assert ("the guardrail" in why.text, "/accounts/guardrail" in why.response.text) == (True, False)
    why = audited(scoped(site, "audit"), account, "/audit?operation=GenerateDataKey").follow("Why?")
    assert "kms:GenerateDataKey" in why.follow("the guardrail").text


def test_the_work_that_a_theft_has_left(site):
    """Runs last, because a theft can't be taken back."""
    account, operator, auditor = site.new_account(), site.log_in(site.operator.root), scoped(site, "audit")
    owner = site.log_in(account.root)
    keys = {account.client.create_key().key_metadata.key_id for _ in range(51)}
    other = site.new_account().client.create_key().key_metadata.key_id
    assert all("No theft has been declared" in browser.get("/theft").text for browser in (operator, owner))
    site.operator.client.declare_theft()

    def listed(view):
        rows = view.rows("Items")
        return rows + (listed(view.follow("Next page")) if "Next page" in view.text else [])

    view = operator.get("/").follow("Theft recovery")
    assert ("Locked out Not yet" in view.text, "keycluster theft rotate" in view.text) == (True, True)
    assert keys | {other} <= {row[2] for row in listed(view)}
    for view in (owner.get("/theft"), audited(auditor, account, "/theft")):
        assert {row[1] for row in listed(view) if row[0] == "rotation"} == keys
        assert "Locked out" not in view.text
        links = view.dom.all(css_class="table", aria_label="By kind")[0].all("a")
        opened = [listed(view.browser.get(link.attributes["href"])) for link in links]
        assert [len(rows) for rows in opened] == [int(link.text) for link in links] != []
    assert view.commands == [f"keycluster --region us-east-1 theft status --account {account.id}"]
