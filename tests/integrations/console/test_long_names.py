"""The longest names that the API allows push no action or result out of view, on a laptop or on a phone."""

import re
from contextlib import suppress

import pytest
from playwright.sync_api import expect

from keycluster import Credentials, GrantConstraints, Tag, errors
from tests.support.console.crawler import crawl, route_of
from tests.support.console.site import console_site
from tests.support.identity_machine import trust_policy
from tests.support.policy_region import allow, policy
from tests.support.region.delivered_events import delivered
from tests.support.region.dev_region import dev_region


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("console") / "region"
    with dev_region(folder, "--nodes", "1", "--hsm", "2") as region, console_site(region) as it:
        yield it


def long(length, start=""):
    """A name without any place to break a line."""
    return (start + "Longest" * length)[:length]


def fill_with_long_names(site):
    client, iam, path = site.operator.client, site.operator.client.iam, f"/{long(150)}/"
    name, wide, document = long(64), long(128), policy(allow(["kms:Encrypt", "sts:AssumeRole"]))
    user = iam.create_user(user_name=name, path=path).user.arn
    iam.put_user_policy(user_name=name, policy_name=wide, policy_document=document)
    iam.create_group(group_name=wide, path=f"/{long(510)}/")
    iam.add_user_to_group(group_name=wide, user_name=name)
    managed = iam.create_policy(policy_name=wide, policy_document=document, description=long(1000)).policy.arn
    iam.attach_user_policy(user_name=name, policy_arn=managed)
    role = iam.create_role(role_name=name, path=path, assume_role_policy_document=trust_policy({"AWS": user})).role.arn
    iam.attach_role_policy(role_name=name, policy_arn=managed)
    access_key = iam.create_access_key(user_name=name).access_key
    caller = site.client(Credentials(access_key.access_key_id, access_key.secret_access_key))
    caller.sts.assume_role(role_arn=role, role_session_name=name)

    tags = [Tag(tag_key=long(128, str(number)), tag_value=long(256)) for number in range(4)]
    key = client.create_key(description=long(8192), tags=tags, multi_region=True).key_metadata.key_id
    client.create_alias(alias_name=long(256, "alias/"), target_key_id=key)
    client.enable_key_rotation(key_id=key)
    context = GrantConstraints(encryption_context_subset={wide: long(256)})
    client.create_grant(key_id=key, grantee_principal=role, operations=["Decrypt"], constraints=context, name=long(256))
    store = client.describe_custom_key_stores().custom_key_stores[0].custom_key_store_id
    client.update_custom_key_store(custom_key_store_id=store, new_custom_key_store_name=long(256))
    client.create_key(origin="AWS_CLOUDHSM", custom_key_store_id=store)
    client.create_account(name=long(50).lower())
    caller.encrypt(key_id=key, plaintext=b"x")
    with suppress(errors.AccessDeniedException):
        caller.generate_data_key_without_plaintext(key_id=key, number_of_bytes=32)
    delivered(client, client, 1, key=key, operation="kms:GenerateDataKeyWithoutPlaintext")
    return key


@pytest.mark.timeout(900)
def test_no_action_or_result_is_out_of_view(site, tab):
    key, pages = fill_with_long_names(site), {}
    browser = site.log_in(site.operator.root)
    for view in crawl(browser, write=False):
        is_audited = "@" in view.response.url.path  # The same pages, without their actions.
        if view.status == 200 and view.response.text.startswith("<!doctype") and not is_audited:
            route = route_of("GET", view.path)[1].replace("{kind}", f"{view.path}/".split("/")[2])
            weight = (key in view.path, view.response.text.count("Longest"), len(view.response.text))
            pages[route] = max(pages.get(route, ()), (weight, str(view.response.url)))
    # The same session, because it holds the finished access review.
    tab.context.add_cookies(
        [{"name": name, "value": value, "url": site.url} for name, value in browser.http.cookies.items()]
    )
    pages["/audit/by-caller"], hidden = ((), f"/audit?view=callers&key={key}"), []
    for route, (_, url) in pages.items():
        assert tab.page.goto(url).ok, url
        hidden += tab.out_of_view("long" + re.sub(r"\W+", "-", route).rstrip("-"))
    assert len(pages) > 40
    assert not hidden, "\n".join(hidden)


def test_try_keeps_white_space_and_survives_going_back(site, tab):
    key, text = site.operator.client.create_key().key_metadata.key_id, "one  two\n  three"
    page = tab.log_in(site.operator.root)
    page.goto(f"/keys/{key}/try")
    page.get_by_label("Message").fill(text)
    page.get_by_role("button", name="Encrypt").click()
    page.get_by_text("Ciphertext, in Base64").wait_for()
    page.get_by_role("button", name="Decrypt").click()
    page.get_by_text("Plaintext", exact=True).wait_for()
    assert page.locator(".alert .copyable code").inner_text() == text
    page.go_back()
    expect(page.get_by_role("button", name="Encrypt")).to_be_visible()
