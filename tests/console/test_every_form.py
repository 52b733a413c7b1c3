"""Every form works as it is filled in, and no review offers a change that then fails."""

import base64
import itertools

import pytest

from tests.support.console.crawler import MARK, ROUTES, crawl, fill_account, route_of
from tests.support.console.site import console_site
from tests.support.region.dev_region import dev_region

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

INVERSES = ("Decrypt", "Verify")
"""On the page Try, these take the output of the form's first button."""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("forms") / "region"
    with dev_region(folder, "--nodes", "1", "--hsm", "2") as region, console_site(region) as it:
        yield it


def is_review(form):
    return bool(form.all("input", name="confirmed"))


def buttons(view):
    """Yields each button that submits a form, with a name that is the same for all of its kind."""
    for form in view.dom.all("main")[0].all("form") if view.dom.all("main") else ():
        action = view.response.url.join(form.attributes.get("action", ""))
        route = route_of(form.attributes.get("method", "get").upper(), action.path)
        for button in form.all("button"):
            if button.attributes.get("type") != "button":
                yield (is_review(form), route, button.text, tuple(form.form_values())), form, button


def required_fields(form, samples):
    values = form.form_values()
    fields = [each for each in form.walk() if "required" in each.attributes or each.attributes.get("name") == "message"]
    empty = [each for each in fields if values[each.attributes["name"]] == [""]]
    return {
        each.attributes["name"]: (
            each.all("option")[1].attributes["value"] if each.tag == "select" else samples[each.attributes["name"]]
        )
        for each in empty
    }


def test_every_form_works_with_only_its_required_fields(site):
    account, client = site.operator, site.operator.client
    fill_account(site, account)
    client.create_account(name="customer")
    client.suspend_account(account=client.create_account(name="suspended").account)
    client.iam.create_user(user_name="bob", path="/team/")
    client.iam.create_group(group_name="staff")
    document = client.iam.get_group_policy(group_name=f"=1+1@{MARK}", policy_name=f"=1+1@{MARK}").policy_document
    client.iam.create_policy(policy_name="spare", path="/team/", policy_document=document)
    client.create_alias(alias_name="alias/payments", target_key_id=client.create_key().key_metadata.key_id)
    samples = {
        **dict.fromkeys(("grantee", "trusts", "user", "principal"), "bob"),
        **dict.fromkeys(("key", "target", "resource"), "payments"),
        **{"group": "staff", "policy": "spare", "action": "Decrypt", "message": "x", "tag_key": "env"},
        **{"material": base64.b64encode(bytes(range(32))).decode(), "replica_region": "eu-west-1"},
    }
    browser, places = site.log_in(account.root), {}
    for view in crawl(browser, write=False):
        if view.status == 200 and view.response.text.startswith("<!doctype"):
            for name, _, _ in buttons(view):
                places.setdefault(name, []).append(str(view.response.url))

    submitted, failures, numbers = set(), [], itertools.count()
    # Deletions go last. Each page is opened again, because an earlier change may have altered it.
    for name in sorted(places, key=lambda name: ("delet" in name[1][1], name[0])):
        opened = (browser.get(url) for url in places[name])
        found = next(((view, *rest) for view in opened for each, *rest in buttons(view) if each == name), None)
        if found is None:
            continue
        view, form, button = found
        fresh = dict.fromkeys(("name", "alias", "policy_name"), f"new-{next(numbers)}")
        fields = required_fields(form, samples | fresh)
        if name[1][1].endswith("/import"):  # One of two fields is required, which HTML can't express.
            fields["days"] = "30"
        if button.text in INVERSES:
            result = view.press(form, form.all("button")[0], fields).submit(button.text)
        else:
            result = view.press(form, button, fields)
        # The other forms need the account open.
        if any(map(is_review, result.dom.all("form"))) and not name[1][1].endswith("/close"):
            result = result.confirm()
        submitted.add(name[1])
        if name[1][1].endswith("/disconnect"):  # Only now does a page offer the opposite.
            assert result.status == 200, result
            result = browser.get(f"{result.path}/connect").confirm()
            submitted.add(route_of("POST", name[1][1].replace("disconnect", "connect")))
        if name[1][1].endswith("/import"):  # Only now is there imported material.
            result = result.follow("Delete material").confirm()
            submitted.add(route_of("POST", name[1][1].replace("import", "delete-material")))
        if name[1][1].endswith("/replicate"):  # test_regions.py has a link to replicate over.
            assert "no active link" in result.text, result
        elif result.status != 200:
            failures.append(f"{button.text}: {result}"[:500])
    assert not failures, "\n".join(failures)
    unreached = {route[1] for route in ROUTES if route[0] == "POST"} - {route[1] for route in submitted}
    assert unreached == set()
