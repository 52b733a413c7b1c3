"""Every form of a key or an account, in every state: its review refuses exactly if the request fails, and its undo
restores the state."""

import base64
import itertools
import re
import shlex
import time
from pathlib import Path

import pytest
from msgspec.msgpack import encode

from keycluster import errors
from keycluster.cli.main import main
from keycluster.console.changes import Change
from tests.support.console.crawler import ROUTES
from tests.support.console.site import console_site
from tests.support.key_material import RSA_AES, wrap
from tests.support.policy_region import allow, policy
from tests.support.region.delivered_events import delivered
from tests.support.region.dev_region import dev_region
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

ACCOUNT = "123456789012"
ROOT = f"arn:aws:iam::{ACCOUNT}:root"
FIRST, SECOND, THIRD = (bytes([number]) * 32 for number in range(3))
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("reviews") / "region"
    with dev_region(folder, "--nodes", "1", "--hsm", "2") as region, console_site(region) as it:
        it.spare = it.operator.client.create_key().key_metadata.key_id
        yield it


@pytest.fixture(autouse=True)
def in_own_directory(monkeypatch, tmp_path):
    """Undo commands name files by relative paths, which `check_form` creates."""
    monkeypatch.chdir(tmp_path)


def rotated(client, key, times=1):
    for _ in range(times):
        client.rotate_key_on_demand(key_id=key)


def without_first_material(client, key):
    rotated(client, key)
    first = client.list_key_materials(key_id=key).materials[0].key_material_id
    client.disable_key_material(key_id=key, key_material_id=first, accept_recent_use=True)


def imported(client, key, material, **options):
    given = client.get_parameters_for_import(key_id=key, wrapping_algorithm=RSA_AES, wrapping_key_spec="RSA_2048")
    wrapped = wrap(material, given.public_key)
    client.import_key_material(key_id=key, import_token=given.import_token, encrypted_key_material=wrapped, **options)


def with_new_material(client, key):
    imported(client, key, FIRST, expiration_model="KEY_MATERIAL_DOES_NOT_EXPIRE")
    imported(client, key, SECOND, import_type="NEW_KEY_MATERIAL", valid_to=int(time.time()) + 5 * 86_400)


EXTERNAL, IN_STORE = {"origin": "EXTERNAL"}, {"origin": "AWS_CLOUDHSM"}
KEY_STATES = {
    "enabled": ({}, lambda client, key: client.enable_key_rotation(key_id=key, rotation_period_in_days=100)),
    "disabled": ({}, lambda client, key: client.disable_key(key_id=key)),
    "pending deletion": ({}, lambda client, key: client.schedule_key_deletion(key_id=key)),
    "no rotation left": ({}, lambda client, key: rotated(client, key, 25)),
    "disabled material": ({}, without_first_material),
    "signing": ({"key_spec": "ECC_NIST_P256", "key_usage": "SIGN_VERIFY", "multi_region": True}, None),
    "pending import": (EXTERNAL, None),
    "new material pending": (EXTERNAL, with_new_material),
    "in a key store": (IN_STORE, None),
    "in a disconnected key store": (IN_STORE, None),
}


def key_forms(key):
    """Returns the fields of each route's requests. `key` has the ids that they need."""
    material = {"encoding": "base64", "days": "30", "material": base64.b64encode(FIRST).decode()}
    return {
        **{name: [{}] for name in ("enable", "disable", "cancel-deletion", "rotate", "disable-rotation")},
        "schedule-deletion": [{"days": "7"}],
        "description": [{"description": "new"}, {"description": "x" * 9_000}],
        "tag": [{"tag_key": "team", "tag_value": "blue"}, {"tag_key": "aws:reserved"}],
        "untag": [{"tag_key": "team"}, {"tag_key": "absent"}],
        "aliases": [{"alias": f"added-{next(NUMBERS)}"}, {"alias": key["alias"]}],
        "delete-alias": [{"alias": key["alias"]}],
        "move-alias": [{"alias": key["alias"], "target": key["spare"]}],
        "grants": [
            {"grantee": ROOT, "operation": "Encrypt"},
            {"grantee": ROOT, "operation": "DescribeKey", "name": "n"},
        ],
        "grants/{grant_id}/revoke": [{}],
        "enable-rotation": [{"days": "200"}],
        "disable-material": [{"material_id": key["material"]}],
        "enable-material": [{"material_id": key["material"]}],
        "import": [material, material | {"new": "on", "material": base64.b64encode(THIRD).decode()}],
        "delete-material": [{"material_id": key["material"]}],
        "replicate": [{"replica_region": "eu-west-1"}],
        "policy": [
            {"policy": policy(allow("kms:*", ACCOUNT), allow("kms:Sign", ACCOUNT))},
            {"policy": policy(allow("kms:*", ACCOUNT), allow("kms:Decrpyt", ACCOUNT) | {"Effect": "Deny"})},
            {"policy": policy(allow("kms:Sign", ACCOUNT))},
            {"policy": "{"},
        ],
    }


ACCOUNT_STATES = {
    "active": lambda client, account: None,
    "suspended": lambda client, account: client.suspend_account(account=account),
    "limited": lambda client, account: client.set_account_quota(account=account, calls_per_second=7),
    "closing": lambda client, account: client.close_account(account=account),
}
ACCOUNT_FORMS = {
    "name": [{"name": "taken"}],
    "suspend": [{}],
    "resume": [{}],
    "close": [{"days": "7"}],
    "rate-limit": [{"calls_per_second": "50"}, {"calls_per_second": "0"}, {}],
}


def forms_below(prefix):
    return {path.removeprefix(prefix) for method, path in ROUTES if method == "POST" and path.startswith(prefix)}


def test_every_form_is_listed():
    assert forms_below("/keys/{key_id}/") - {"try"} == key_forms(dict.fromkeys(("alias", "spare", "material"))).keys()
    assert forms_below("/accounts/id/{account}/") == ACCOUNT_FORMS.keys()


def new_key(site, state):
    client, (options, prepare) = site.operator.client, KEY_STATES[state]
    if options is IN_STORE:
        options = options | {"custom_key_store_id": site.region.read()["hsm"]["custom_key_store_id"]}
    key = client.create_key(**options, tags=[{"TagKey": "team", "TagValue": "red"}]).key_metadata.key_id
    found = {"id": key, "alias": f"alias/key-{next(NUMBERS)}", "spare": site.spare, "material": "0" * 64}
    client.create_alias(alias_name=found["alias"], target_key_id=key)
    found["grant_id"] = "0" * 64
    if options is not EXTERNAL:
        grant = client.create_grant(key_id=key, grantee_principal=ROOT, operations=["DescribeKey"], name="n")
        found["grant_id"] = grant.grant_id
    if prepare is not None:
        prepare(client, key)
    if "key_spec" not in options and (materials := client.list_key_materials(key_id=key).materials):
        found["material"] = materials[0].key_material_id
    return found


def key_state(client, key):
    """Leaves out what an undo says that it changes: grants' ids, and the next rotation's date."""
    described = client.describe_key(key_id=key["id"]).key_metadata
    is_generated = (described.origin, described.key_spec) == ("AWS_KMS", "SYMMETRIC_DEFAULT")
    materials = client.list_key_materials(key_id=key["id"]).materials if is_generated else ()
    return (
        described,
        client.list_resource_tags(key_id=key["id"]).tags,
        [one.alias_name for one in client.list_aliases(key_id=key["id"]).aliases],
        sorted((one.name, one.operations) for one in client.list_grants(key_id=key["id"]).grants),
        re.sub(r"\s", "", client.get_key_policy(key_id=key["id"]).policy),
        is_generated and client.get_key_rotation_status(key_id=key["id"]).rotation_period_in_days,
        [bool(one.disabled_date) for one in materials],
    )


def check_form(site, browser, monkeypatch, path, fields, state):
    """Returns whether the subject is still in its state."""
    before = state()
    review = browser.post(path, **fields, confirmed="not yet")
    is_offered = bool(review.dom.all("input", name="confirmed") or review.dom.all("button", name="confirmed"))
    assert state() == before, f"the review of {path} has changed something"
    assert "hasn't checked that this would succeed" not in review.text, review
    with monkeypatch.context() as patch:
        patch.setattr(Change, "is_accepted_by", lambda change, form: True)
        result = browser.post(path, **fields)
    assert is_offered == (result.status == 200), (path, fields, review, result)
    if not is_offered or "None: the region is already" in review.text:
        assert state() == before, (path, fields, review)
        return True
    undo = re.search(r"<dt>Undo</dt><dd>(.*?)</dd>", review.response.text, re.DOTALL)
    command = next((one.raw_text for one in review.dom.all("code") if one.raw_text.startswith("keycluster ")), "")
    if undo is None or "<code" not in undo[1]:
        return False
    if file := re.search(r"previous-policy-\w+\.json", command):
        Path(file[0]).write_text(before[4])
    Path("material.bin").write_bytes(FIRST)
    assert main([*shlex.split(command)[1:], "--endpoints", str(site.region.endpoints_file)]) == 0, command
    assert state() == before, (path, fields, command)
    return False


def set_connection(site, *, is_connected):
    client, store = site.operator.client, site.region.read()["hsm"]["custom_key_store_id"]

    def state():
        return client.describe_custom_key_stores(custom_key_store_id=store).custom_key_stores[0].connection_state

    if state() != (wanted := "CONNECTED" if is_connected else "DISCONNECTED"):
        (client.connect_custom_key_store if is_connected else client.disconnect_custom_key_store)(
            custom_key_store_id=store
        )
        wait_for(lambda: state() == wanted)


@pytest.mark.parametrize("state", KEY_STATES)
def test_every_form_of_a_key(site, state, monkeypatch):
    browser, client, key = site.log_in(site.operator.root), site.operator.client, None
    for form, requests in key_forms(dict.fromkeys(("alias", "spare", "material"))).items():
        for number in range(len(requests)):
            if key is None:
                set_connection(site, is_connected=True)
                key = new_key(site, state)
                set_connection(site, is_connected="disconnected" not in state)
            path, fields = f"/keys/{key['id']}/{form.format(**key)}", key_forms(key)[form][number]
            if not check_form(site, browser, monkeypatch, path, fields, lambda key=key: key_state(client, key)):
                key = None


@pytest.mark.parametrize("state", ACCOUNT_STATES)
@pytest.mark.parametrize("is_named", [False, True])
def test_every_form_of_an_account(site, state, is_named, monkeypatch):
    browser, client = site.log_in(site.operator.root), site.operator.client
    client.create_account(name="taken")
    for form, requests in ACCOUNT_FORMS.items():
        for fields in [*requests, {"name": f"name-{next(NUMBERS)}"}] if form == "name" else requests:
            account = client.create_account(name=f"a-{next(NUMBERS)}").account if is_named else site.new_account().id
            ACCOUNT_STATES[state](client, account)

            def described(account=account):
                found = client.describe_account(account=account)
                return found.state, found.name, found.closes_at, found.calls_per_second

            check_form(site, browser, monkeypatch, f"/accounts/id/{account}/{form}", fields, described)


def test_the_rate_limit_for_all_accounts(site, monkeypatch):
    browser, client = site.log_in(site.operator.root), site.operator.client

    def state():
        return client.list_accounts().default_calls_per_second

    for previous, typed in itertools.product((9_000, 0), ("9000", "8000", "0", "")):
        client.set_default_rate_limit(calls_per_second=previous)
        check_form(site, browser, monkeypatch, "/accounts/rate-limit/set", {"calls_per_second": typed}, state)
        assert state() == (previous or None)


def test_a_review_shows_the_change_that_the_region_would_make(site):
    browser, key = site.log_in(site.operator.root), new_key(site, "new material pending")
    review = browser.get(f"/keys/{key['id']}/rotate")
    assert re.search(r"Expiry of the key\s*none → \d{4}-", review.text), review
    trust = policy({"Effect": "Allow", "Principal": {"AWS": ACCOUNT}, "Action": "sts:AssumeRole"})
    review = browser.post("/accounts/new", name="open", trust_policy=trust)
    assert f"{ACCOUNT} is outside this account." in review.warnings, review


def test_the_owner_sees_another_accounts_dry_runs_and_their_denial(site):
    owner, partner = site.new_account(), site.new_account()
    shared = policy(allow("kms:*", owner.id), allow("kms:CreateGrant", partner.id))
    key = owner.client.create_key(policy=shared).key_metadata.arn
    grant = {"KeyId": key, "GranteePrincipal": f"arn:aws:iam::{partner.id}:root", "Operations": ["Encrypt"]}
    assert partner.client.simulate_requests(operations=["CreateGrant"], requests=[encode(grant)]).is_change
    with pytest.raises(errors.AccessDeniedException):
        partner.client.simulate_requests(operations=["DisableKey"], requests=[encode({"KeyId": key})])
    delivered(site.operator.client, owner.client, 2, operation="SimulateRequests")
    events = owner.client.lookup_events(key=key, operation="SimulateRequests").events
    assert sorted(bool(event.error_code) for event in events) == [False, True]


def test_the_owner_sees_an_operators_dry_run_of_listing_its_grants(site):
    owner = site.new_account()
    key = owner.client.create_key().key_metadata.arn
    owner.client.create_grant(key_id=key, grantee_principal=ROOT, operations=["Encrypt"])
    request = encode({"AccessKeyId": owner.root.access_key_id})
    site.operator.client.simulate_requests(operations=["ListGrantsMadeBy"], requests=[request])
    delivered(site.operator.client, owner.client, 1, operation="SimulateRequests")


def test_a_strangers_failing_dry_runs_flood_no_trail(site):
    owner, stranger = site.new_account(), site.new_account()
    key = owner.client.create_key().key_metadata.arn
    request = encode({"KeyId": key, "PendingWindowInDays": 1})
    for _ in range(250):
        with pytest.raises(errors.ValidationException):
            stranger.client.simulate_requests(operations=["ScheduleKeyDeletion"], requests=[request])
    delivered(site.operator.client, stranger.client, 250, operation="SimulateRequests")
    pages = owner.client.paginate(owner.client.lookup_events, key=key, operation="SimulateRequests")
    assert 0 < sum(len(page.events) for page in pages) < 250  # The limit is 100 a minute.


def test_the_undo_of_deleting_material_has_that_materials_expiry_and_enables_no_key(site):
    browser, client = site.log_in(site.operator.root), site.operator.client
    key = client.create_key(origin="EXTERNAL").key_metadata.key_id
    imported(client, key, FIRST, valid_to=int(time.time()) + 30 * 86_400)
    imported(client, key, SECOND, import_type="NEW_KEY_MATERIAL", expiration_model="KEY_MATERIAL_DOES_NOT_EXPIRE")
    rotated(client, key)
    assert "material.bin --expires never" in browser.get(f"/keys/{key}/delete-material").text
    client.disable_key(key_id=key)
    assert "material.bin" not in browser.get(f"/keys/{key}/delete-material").text
