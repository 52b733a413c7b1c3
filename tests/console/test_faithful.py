"""A page names its account and its viewer, shows all of a principal's access, and stores what was typed."""

import json
import re

import pytest

from keycluster import Credentials, GrantConstraints, errors
from keycluster.cluster.wire.operations import GrantListEntry
from keycluster.console.formatting import editable_policy, timestamp
from keycluster.console.pages import keys as key_list
from keycluster.console.templating import templates
from keycluster.reports.text_search import exact_first, is_held_by, matcher
from tests.support.console.commands import checked
from tests.support.identity_machine import trust_policy
from tests.support.key_material import RSA_AES, wrap
from tests.support.policy_region import allow, policy
from tests.support.region.delivered_events import delivered
from tests.support.waiting import wait_for

slow = pytest.mark.slow
IAM = "arn:aws:iam::500000000001:"


@pytest.fixture
def account(site):
    return site.new_account()


@pytest.fixture
def browser(site, account):
    return site.log_in(account.root)


def new_key(account, *aliases, **fields):
    key = account.client.create_key(**fields).key_metadata.key_id
    for alias in aliases:
        account.client.create_alias(alias_name=f"alias/{alias}", target_key_id=key)
    return key


def new_role(account, name, **fields):
    trust = trust_policy({"AWS": account.id})
    return account.client.iam.create_role(role_name=name, assume_role_policy_document=trust, **fields).role.arn


def grant(account, key, grantee, tenant):
    context = GrantConstraints(encryption_context_subset={"tenant": tenant})
    account.client.create_grant(key_id=key, grantee_principal=grantee, operations=["Decrypt"], constraints=context)


def context_of(view):
    return view.dom.all(css_class="context")[0].text


def reviewed(browser, principal, place=""):
    browser.get(f"{place}/review/start")
    wait_for(lambda: "Export CSV" in browser.get(f"{place}/review").text)
    return browser.get(f"{place}/review/principal", arn=principal)


@slow
def test_every_page_names_its_account_with_its_state_and_its_viewer(site, account):
    operator = site.operator.client
    operator.name_account(account=account.id, name="acme")
    key, alice = new_key(account), site.log_in(account.user("alice"))
    for path in ("/", "/keys", f"/keys/{key}", "/identities", "/no-such-page"):
        assert re.search(rf"acme {account.id} Active\s*Viewed by user/alice", context_of(alice.get(path)))

    audit = operator.create_scoped_access_key(account=site.new_account().id, scope="audit")
    auditor = site.log_in(Credentials(audit.access_key_id, audit.secret_access_key))
    place = auditor.get(f"/accounts/id/{account.id}").follow("Read this account").response.url.path.rstrip("/")
    assert "Account" not in context_of(auditor.get("/accounts"))
    operator.suspend_account(account=account.id)
    assert f"acme {account.id} Suspended or closed" in context_of(alice.get("/keys"))
    for path in ("/", "/keys", f"/keys/{key}/access", "/identities", "/review"):
        shown = context_of(checked(auditor.get(place + path)))
        assert f"acme {account.id} Suspended" in shown
        assert re.search(f"{audit.access_key_id} ?, an operator, as its auditor", shown)
    overview = auditor.fragment(f"{place}/overview/account").text
    assert audit.access_key_id in overview
    assert not re.search("Your|:root", overview)

    root = f"arn:aws:iam::{account.id}:root"
    assert "If the account were resumed, it could use 1 of 1 key" in reviewed(auditor, root, place).text
    printed = site.region.operate("account", "review", "--account", "acme").stdout
    assert "could use if the account were resumed" in printed
    assert "principal can use" not in printed


@slow
def test_a_tenants_login_leaves_no_denial(site, account, browser):
    assert "Accounts" not in [link.text for link in browser.get("/").dom.all("a")]
    new_key(account)
    delivered(site.operator.client, account.client, operation="CreateKey")
    assert [event.event_name for event in account.client.lookup_events().events if event.error_code] == []


@slow
def test_every_summary_counts_all_of_a_principals_grants(site):
    account, browser = site.operator, site.log_in(site.operator.root)
    key, role = new_key(account), new_role(account, "job")
    for number in range(12):
        grant(account, key, role, str(number))
    grant(account, key, new_role(account, "job-2"), "other")
    matrix = checked(browser.get(f"/keys/{key}/access", part="matrix"))
    assert "or by 11 more grants" in matrix.text
    assert len(matrix.follow("Show all of its grants").rows("Grants")) == 12
    assert len(reviewed(browser, role).follow("12 grants").rows("Grants")) == 12
    assert "or by 11 more grants" in site.region.operate("key", "access", key).stdout
    assert f"12 grants on key/{key}" in site.region.operate("account", "review", "--principal", "role/job").stdout


@pytest.mark.parametrize(
    ("grantee", "principal", "is_held"),
    [
        (f"{IAM}role/batch/job", "arn:aws:sts::500000000001:assumed-role/job/s", True),
        (f"{IAM}role/job", "arn:aws:sts::500000000002:assumed-role/job/s", False),
        ("arn:aws:sts::500000000001:assumed-role/job/s", f"{IAM}role/job", False),
        ("disks.example.com", f"{IAM}role/aws-service-role/disks.example.com/disks", True),
    ],
)
def test_a_principal_holds_the_grants_of_its_role_or_service(grantee, principal, is_held):
    fields = dict.fromkeys(GrantListEntry.__struct_fields__) | {"grantee_principal": grantee}
    assert is_held_by(GrantListEntry(**fields), principal) == is_held


@slow
def test_an_ended_sessions_denial_is_evaluated_for_its_role(site, account, browser):
    key, role = new_key(account), new_role(account, "job")
    alice = site.client(account.user("alice", allow("sts:AssumeRole")))
    session = alice.sts.assume_role(role_arn=role, role_session_name="nightly").credentials
    client = site.client(Credentials(session.access_key_id, session.secret_access_key))
    with pytest.raises(errors.AccessDeniedException):
        client.encrypt(key_id=key, plaintext=b"x", encryption_context={"a=b": " c"})
    delivered(site.operator.client, account.client, operation="Encrypt")
    why = browser.get("/audit", operation="Encrypt").follow("Why?")
    assert "has ended" not in checked(why.follow("Evaluate with today's policies")).text
    cancel = browser.get("/identities/sessions", q="nightly").follow("Revoke")
    assert cancel.confirm().response.url.params["q"] == "nightly"
    exact = GrantConstraints(encryption_context_equals={"a=b": " c"})
    account.client.create_grant(key_id=key, grantee_principal=role, operations=["Encrypt"], constraints=exact)
    today = checked(why.follow("Evaluate with today's policies"))
    assert re.search("The session has ended.*Allowed", today.text, re.DOTALL), today
    assert "Allowed" in checked(today.submit("Explain")).text


@slow
def test_pairs_are_stored_as_typed(site, account, browser):
    pairs = {"tenant": '"acme corp"', "a=b": " c", "empty": ""}
    keys, values = ["", *pairs], ["", *pairs.values()]
    review = browser.get("/keys/new").submit("Create key", tag_key=keys, tag_value=values)
    assert len(review.warnings) == 2, review
    key = review.confirm().path.rpartition("/")[2]
    assert {tag.tag_key: tag.tag_value for tag in account.client.list_resource_tags(key_id=key).tags} == pairs
    browser.get(f"/keys/{key}").submit("Add tag", tag_key="team=shop").confirm()
    for name, value in (*pairs.items(), ("team=shop", "")):
        assert len(browser.get("/keys").submit("Search", tag_key=name, tag_value=value).rows()) == 1

    bob, context = site.client(account.user("bob")), {"context_key": keys, "context_value": values}
    checked(browser.get(f"/keys/{key}/grants").submit("Create grant", grantee="bob", **context).confirm())
    bob.encrypt(key_id=key, plaintext=b"x", encryption_context=pairs)
    tried = checked(browser.get(f"/keys/{key}/try").submit("Encrypt", message="hello", **context))
    assert "Plaintext" in checked(tried.submit("Decrypt")).text

    refused = checked(browser.get("/keys/new").submit("Create key", tag_key=["a", "a"], tag_value=["1", "2"]), 400)
    assert [each.attributes["value"] for each in refused.dom.all("input", name="tag_value")][:2] == ["1", "2"]
    assert browser.get("/keys", tag_value="x").dom.all("form", role="search")


@slow
def test_saving_an_unchanged_form_keeps_a_description_and_a_large_policy(account, browser):
    statements = [allow(["kms:Encrypt", "kms:Decrypt"], account.id, Sid=f"s{number}") for number in range(170)]
    text = json.dumps(json.loads(policy(allow("kms:*", account.id), *statements)), separators=(",", ":"))
    assert len(json.dumps(json.loads(text), indent=2)) > 32_768 > len(text)
    assert editable_policy(text).count("\n") > 170
    key = new_key(account, description="one\n\n two", policy=text)
    view = browser.get(f"/keys/{key}")
    assert view.dom.all("textarea", name="description")
    checked(view.submit("Save description"))
    assert account.client.describe_key(key_id=key).key_metadata.description == "one\n\n two"
    checked(browser.get(f"/keys/{key}/policy").submit("Preview changes").submit("Save policy"))
    assert json.loads(account.client.get_key_policy(key_id=key).policy) == json.loads(text)


@slow
def test_an_account_id_is_that_accounts_root(site, account, browser):
    other = site.new_account().id
    checked(browser.get("/identities/roles").submit("Create role", name="guest", trusts=other).confirm())
    assert f"{other}:root" in account.client.iam.get_role(role_name="guest").role.assume_role_policy_document
    view = browser.get("/identities/explain").submit("Explain", principal=account.id, action="CreateKey", resource="*")
    assert f"arn:aws:iam::{account.id}:root" in checked(view).text


def test_a_search_skips_the_account_id_and_puts_exact_matches_first():
    users = [f"{IAM}user/{name}" for name in ("a", "b-01", "team/01")]
    assert exact_first(filter(matcher("01"), users), "01", str) == [users[2], users[1]]
    assert all(map(matcher("500000000001"), users))
    assert list(filter(matcher(users[0]), users)) == users[:1]


@slow
def test_an_exact_match_comes_first(site, account, browser, monkeypatch):
    key, role = new_key(account), new_role(account, "job")
    for tenant in ("1", "10", "11", "2"):
        grant(account, key, role, tenant)
    found = browser.get(f"/keys/{key}/grants", q="tenant=1")
    assert [row[3].split()[-1] for row in found.rows()] == ["tenant=1", "tenant=11", "tenant=10"]
    review = found.follow("Revoke")
    assert (len(review.follow("Cancel").rows()), len(review.confirm().rows())) == (3, 2)

    monkeypatch.setattr(key_list, "KEYS_PER_PAGE", 2)
    for number, each in enumerate(sorted((new_key(account) for _ in range(3)), reverse=True)):
        account.client.create_alias(alias_name=f"alias/pay{number or ''}", target_key_id=each)
    for order in ("", "newest", "oldest"):
        first = checked(browser.get("/keys", q="pay", sort=order))
        names = [re.match(r"alias/pay\d?\b", row[0])[0] for row in (*first.rows(), *first.follow("Next page").rows())]
        assert (names[0], len(names)) == ("alias/pay", 3)

    for name in ("customer-070", "customer-07"):
        site.operator.client.name_account(account=site.new_account().id, name=name)
    rows = site.log_in(site.operator.root).get("/accounts", q="customer 07").rows()
    assert [re.search(r"customer-070?\b", " ".join(row))[0] for row in rows] == ["customer-07", "customer-070"]


@slow
def test_a_key_pending_deletion_has_its_date_and_its_aliases_can_leave(account, browser):
    key, spare = new_key(account, "moved", "deleted"), new_key(account)
    date = account.client.schedule_key_deletion(key_id=key).deletion_date
    assert timestamp(date, "on %Y-%m-%d") in browser.get("/keys").text
    checked(browser.get(f"/keys/{key}").follow("Delete alias/deleted").confirm())
    checked(browser.get(f"/keys/{key}").follow("Move alias/moved").submit("Review", target=spare).confirm())
    assert not account.client.list_aliases(key_id=key).aliases


@slow
def test_a_signer_who_may_not_describe_the_key_can_sign(site, account):
    key = new_key(account, key_spec="ECC_NIST_P256", key_usage="SIGN_VERIFY")
    view = site.log_in(account.user("signer", allow("kms:Sign"))).get(f"/keys/{key}/try")
    assert "Signature, in Base64" in checked(view.submit("Sign", message="x", algorithm="ECDSA_SHA_256")).text


@slow
@pytest.mark.parametrize("fields", [{}, {"key_spec": "HMAC_256", "key_usage": "GENERATE_VERIFY_MAC"}], ids=len)
def test_imported_material_can_be_deleted_and_rotates_only_to_new_material(account, browser, fields):
    client, key = account.client, new_key(account, origin="EXTERNAL", **fields)
    assert "Delete material" not in browser.get(f"/keys/{key}/material").text
    given = client.get_parameters_for_import(key_id=key, wrapping_algorithm=RSA_AES, wrapping_key_spec="RSA_2048")
    client.import_key_material(
        key_id=key,
        import_token=given.import_token,
        encrypted_key_material=wrap(bytes(range(32)), given.public_key),
        expiration_model="KEY_MATERIAL_DOES_NOT_EXPIRE",
    )
    view = checked(browser.get(f"/keys/{key}/material"))
    assert "Rotate now" not in view.text
    checked(checked(view.follow("Delete material")).confirm())
    assert client.describe_key(key_id=key).key_metadata.key_state == "PendingImport"


def test_a_message_shows_commands_as_code_and_stays_text():
    shown = templates().from_string('{% import "ui.html" as ui %}{{ ui.prose(text) }}')
    assert shown.render(text="Run `keycluster doctor` <b>") == "Run <code>keycluster doctor</code> &lt;b&gt;"
