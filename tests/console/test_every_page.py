"""Promises that hold for all registered routes. A new page is covered as soon as another page links to it."""

import csv
import io
import re
import shlex

import pytest

from keycluster import Credentials
from keycluster.cli.tree import build_parser
from keycluster.client.region import Region
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from tests.support.console.crawler import HOSTILE, MARK, ROUTES, crawl, fill_account, route_of
from tests.support.console.operated import add_operator, add_trust_anchor
from tests.support.console.site import console_site
from tests.support.key_material import RSA_AES, wrap
from tests.support.policy_region import allow, deny, policy
from tests.support.region.dev_region import DevRegion
from tests.support.trail.barrier import wait_for_trail

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def import_into_new_key(client):
    key = client.create_key(origin="EXTERNAL").key_metadata.key_id
    given = client.get_parameters_for_import(key_id=key, wrapping_algorithm=RSA_AES, wrapping_key_spec="RSA_2048")
    client.import_key_material(
        key_id=key,
        import_token=given.import_token,
        encrypted_key_material=wrap(bytes(32), given.public_key),
        expiration_model="KEY_MATERIAL_DOES_NOT_EXPIRE",
    )


@pytest.fixture(scope="module")
def full(tmp_path_factory):
    """A console whose operator's account has everything, a custom key store included."""
    region = DevRegion(tmp_path_factory.mktemp("pages") / "region", "--nodes", "1", "--hsm", "2")
    try:
        with console_site(region.start()) as site:
            client = site.operator.client
            store = client.describe_custom_key_stores().custom_key_stores[0].custom_key_store_id
            client.update_custom_key_store(custom_key_store_id=store, new_custom_key_store_name=HOSTILE)
            fill_account(site, site.operator)
            import_into_new_key(client)
            add_operator(site, HOSTILE)
            add_trust_anchor(site.operator, f"<x-injected>{MARK}")
            client.create_account(name=f"active-{MARK}")
            client.close_account(account=client.create_account(name=f"closing-{MARK}").account)
            client.set_guardrail(
                policy=policy(deny("kms:VerifyMac", Condition={"StringEquals": {"aws:username": HOSTILE}}))
            )
            yield site
    finally:
        region.stop()


@pytest.fixture(scope="module")
def read_views(full):
    return list(crawl(full.log_in(full.operator.root), write=False))


def requests_of(view):
    return [response.request for response in (*view.response.history, view.response)]


def check_reveals_nothing(browser, read_views, secrets):
    """Opens the owner's URLs. A page may repeat what its own URL says, and the visitor's trail what an earlier one did.

    So the URLs without a secret go first, while that trail has none.
    """
    urls, sent = {str(requests_of(view)[0].url) for view in read_views}, set()
    for url in sorted(urls, key=lambda url: (any(secret in url for secret in secrets), url)):
        view, own = browser.get(url), {secret for secret in secrets if secret in url}
        assert view.status != 500, view
        assert view.path != "/login", view
        sent |= own
        for secret in set(secrets) - (sent if view.path.startswith(("/audit", "/usage")) else own):
            assert secret not in view.response.text, (secret, view)


@pytest.mark.nightly
def test_a_user_with_few_permissions_sees_nothing_that_the_api_refuses(full, read_views):
    assert sum(MARK in view.response.text for view in read_views) > 20
    browser = full.log_in(full.operator.user("clerk", allow("kms:ListKeys")))
    check_reveals_nothing(browser, read_views, [MARK, "Replicated log"])


@pytest.mark.nightly
def test_another_accounts_data_appears_nowhere(full, read_views):
    keys = [key.key_id for key in full.operator.client.list_keys().keys]
    browser = full.log_in(full.new_account().root)
    check_reveals_nothing(browser, read_views, [MARK, full.operator.root.access_key_id, *keys])


@pytest.mark.nightly
def test_every_link_form_and_command_names_its_region(read_views):
    for view in (view for view in read_views if "html" in view.response.headers["content-type"]):
        values = [value for element in view.dom.walk() for value in element.attributes.values()]
        for path in (value for value in values if value.startswith("/")):
            assert path.startswith(("/r/us-east-1/", "/r/us-east-1@", "/static/")), (path, view)
        for command in view.commands:
            assert command.startswith("keycluster --region us-east-1 ") or " PLACE" in command, view


@pytest.mark.nightly
def test_reading_pages_and_reviews_changes_nothing(full, monkeypatch):
    """Links lead to every kind of review, whose writes must reach the region only inside SimulateRequests."""
    called, real = set(), Region.call

    def recording(region, operation, *arguments, **options):
        called.add(operation.name.rpartition("/")[2])  # A read of another account has its id in front.
        return real(region, operation, *arguments, **options)

    monkeypatch.setattr(Region, "call", recording)
    list(crawl(full.log_in(full.operator.root), write=False))
    assert {"DescribeKey", "iam:GetUser", "SimulateRequests"} <= called
    assert [name for name in called if OPERATIONS[name].plane is Plane.WRITE] == []


def test_an_auditor_reads_every_page_of_an_account_and_is_offered_no_change(full):
    key = full.operator.client.create_scoped_access_key(account=full.new_account().id, scope="audit")
    browser = full.log_in(Credentials(key.access_key_id, key.secret_access_key))
    listed = browser.get("/").follow("Accounts").follow(full.operator.id)
    place = listed.follow("Read this account").response.url.path.rstrip("/")
    shown, visited = set(), set()
    for view in crawl(browser, write=False, place=place):
        if view.response.url.path.startswith(place) and "html" in view.response.headers["content-type"]:
            assert view.status not in (403, 500), view
            assert not [one.text for one in view.dom.all(css_class="alert") if "neutral" in one.attributes["class"]], (
                view
            )
            assert all("--account " in command for command in view.commands), view
            forms = [form for form in view.dom.all("form", method="post") if "hidden" not in form.attributes]
            assert {form.attributes["action"].rpartition("/")[2] for form in forms} <= {
                "logout",
                "region",
                "try",
                "explain",
            }, view
            visited.add(route_of("GET", view.path)[1])
            shown |= {view.path.split("/")[1]} if MARK in view.response.text else set()
    assert shown >= {"keys", "audit", "key-stores", "identities"}
    assert visited >= {
        "/keys/{key_id}/policy",
        "/keys/{key_id}/grants",
        "/identities/{kind}",
        "/identities/{kind}/{name}",
    }
    assert browser.post(f"{place}/keys/new").status == 403
    assert full.log_in(full.new_account().root).get(f"{place}/keys").status == 404


def test_hostile_strings_stay_text_on_every_page(full):
    """Runs last, because it submits every form, also those that delete."""
    visited, shown, parser = set(), set(), build_parser()
    wait_for_trail(full.operator.client)  # So that the trail doesn't depend on the machine's speed.
    for view in crawl(full.log_in(full.operator.root), write=True):
        assert view.status != 500, view
        assert view.path != "/login", view
        assert full.operator.root.secret_access_key not in view.response.text
        visited |= {route_of(request.method, request.url.path) for request in requests_of(view)}
        kind = view.response.headers["content-type"]
        if "csv" in kind:
            for cell in (cell for row in csv.reader(io.StringIO(view.response.text)) for cell in row):
                assert not re.match(r"\s*[-=+@]", cell), view.response.url
        elif "html" in kind:
            for element in view.dom.walk():
                assert element.tag != "x-injected", view
                assert element.tag != "script" or element.attributes.get("src", "").startswith("/static/"), view
                assert not [name for name in element.attributes if name.startswith("on") or name == "style"], view
            for command in view.commands:
                if command.startswith("keycluster "):
                    words = shlex.split(command)
                    assert not any(word.startswith("<script") for word in words), command
                    assert parser.parse_known_args(words[1:])[0].run
            if HOSTILE in view.dom.raw_text:
                shown.add(view.path.split("/")[1])
    visited |= {("GET", path) for method, path in filter(None, visited) if method == "POST"}  # Its form or review.
    assert set(ROUTES) - visited == set()
    assert shown >= {"keys", "audit", "key-stores", "accounts"}
