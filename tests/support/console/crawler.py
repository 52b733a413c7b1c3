"""Visits all of the console's pages by following links and forms, in an account full of hostile strings."""

import time
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import suppress

import httpx
from starlette.routing import compile_path

from keycluster import Credentials, GrantConstraints, Tag, errors
from keycluster.console.app import sections
from keycluster.console.regions import without_region
from tests.support.console.site import Account, Browser, ConsoleSite, View
from tests.support.identity_machine import trust_policy
from tests.support.policy_region import allow, policy
from tests.support.region.delivered_events import delivered
from tests.support.region.dev_region import REGION

MARKUP = "=1+1\"'></textarea></title><script>alert(1)</script><x-injected onclick=alert(1)>{{7*7}}"
MARK = "zqxjvkwz"
"""Is in every string that `fill_account` stores, also where the API's rules don't allow markup."""
HOSTILE = MARKUP + MARK
STARTS = (
    "/",
    "/audit?operation=Encrypt",  # The crawl's own calls push the hostile records off the unfiltered first page.
    "/audit?view=callers",  # Only a form leads to it.
    "/audit/more",  # Linked only from a very long trail.
    f"/keys/open?key=alias/-{MARK}",  # Linked only for a user who may not list keys.
)
VISITS_MAX = 3
"""Visits of one route with the same query parameters."""

ROUTES = sorted(
    ((route.method, route.path) for section in sections() for route in section.routes),
    key=lambda route: route[1].count("{"),
)


def route_of(method: str, path: str) -> tuple[str, str] | None:
    path = without_region(path)
    return next((route for route in ROUTES if route[0] == method and compile_path(route[1])[0].match(path)), None)


def fill_account(site: ConsoleSite, account: Account) -> None:
    """Creates one of everything, with a hostile string in each field that accepts one."""
    client, iam, name = account.client, account.client.iam, f"=1+1@{MARK}"
    statement = allow("kms:Encrypt") | {"Condition": {"StringEquals": {"kms:EncryptionContext:a": HOSTILE}}}
    credentials = account.user(name, statement, allow("sts:AssumeRole"))
    user = iam.get_user(user_name=name).user.arn
    iam.create_group(group_name=name)
    iam.add_user_to_group(group_name=name, user_name=name)
    iam.put_group_policy(group_name=name, policy_name=name, policy_document=policy(statement))
    managed = iam.create_policy(policy_name=name, policy_document=policy(statement), description=HOSTILE).policy.arn
    iam.attach_user_policy(user_name=name, policy_arn=managed)
    root = {"AWS": f"arn:aws:iam::{account.id}:root"}
    role = iam.create_role(role_name=name, assume_role_policy_document=trust_policy(root), description=HOSTILE).role.arn
    site.client(credentials).sts.assume_role(role_arn=role, role_session_name=name)

    key_policy = policy(allow("kms:*") | {"Principal": root}, statement | {"Sid": HOSTILE, "Principal": {"AWS": user}})
    tags = [Tag(tag_key=name, tag_value=name)]
    key = client.create_key(description=HOSTILE, tags=tags, policy=key_policy).key_metadata.key_id
    rotated = client.create_key(description=HOSTILE).key_metadata
    client.enable_key_rotation(key_id=rotated.key_id)
    for _ in range(2):
        client.rotate_key_on_demand(key_id=rotated.key_id)
    client.disable_key_material(key_id=rotated.key_id, key_material_id=rotated.current_key_material_id)
    client.create_alias(alias_name=f"alias/-{MARK}", target_key_id=key)
    context = GrantConstraints(encryption_context_subset={HOSTILE: HOSTILE})
    client.create_grant(key_id=key, grantee_principal=user, operations=["Decrypt"], constraints=context, name=MARK)
    client.create_key(description=HOSTILE, key_spec="ECC_NIST_P256", key_usage="SIGN_VERIFY", multi_region=True)
    client.create_key(description=HOSTILE, origin="EXTERNAL")
    client.disable_key(key_id=client.create_key(description=HOSTILE).key_metadata.key_id)

    _encrypt_over_http(site, account.root, key)
    with suppress(errors.AccessDeniedException):
        site.client(credentials).encrypt(key_id=key, plaintext=b"x", encryption_context={HOSTILE: HOSTILE})
    with suppress(errors.KmsError):
        client.describe_key(key_id=HOSTILE)
    last = client.create_key(description=HOSTILE, origin="EXTERNAL").key_metadata.key_id
    created = len(client.list_keys().keys)
    client.schedule_key_deletion(key_id=last)
    delivered(site.operator.client, client, created + 20)


def _encrypt_over_http(site: ConsoleSite, credentials: Credentials, key: str) -> None:
    kms = site.region.boto3(
        site.region.nodes(REGION)[0],
        aws_access_key_id=credentials.access_key_id,
        aws_secret_access_key=credentials.secret_access_key,
    )
    kms.meta.events.register("before-send", lambda request, **_: request.headers.update({"User-Agent": HOSTILE}))
    kms.encrypt(KeyId=key, Plaintext=b"x", EncryptionContext={HOSTILE: HOSTILE})


def crawl(browser: Browser, *, write: bool, place: str = "") -> Iterator[View]:
    """Yields the pages that links, fragments and search forms lead to. With `write`, then submits each other form."""
    links, forms, seen, visits = deque(httpx.URL(place + each) for each in STARTS), deque(), set(), Counter()
    while links or (write and forms):
        if links:
            url = links.popleft()
            kind = (route_of("GET", url.path), frozenset(url.params))
            if url in seen or visits[kind] >= (VISITS_MAX if url.params else 3 * VISITS_MAX):
                continue
            seen.add(url)
            visits[kind] += 1
            view = browser.get(str(url))
        else:
            source, form, button = forms.popleft()
            view = source.press(form, button, _hostile_fields(form))
        yield view
        if (loaded := _when_loaded(browser, view)) is not view:
            yield (view := loaded)
        if "html" not in view.response.headers.get("content-type", ""):
            continue
        here = view.response.url
        for element in (each for each in view.dom.walk() if "hidden" not in each.attributes):
            for name in ("data-load", "data-live", *(["href"] if element.tag == "a" else [])):
                if name in element.attributes and (url := here.join(element.attributes[name])).host == here.host:
                    links.append(url.copy_with(fragment=None))
        for form in view.dom.all("form"):
            for button in form.all("button"):
                action = here.join(button.attributes.get("formaction") or form.attributes.get("action", ""))
                if (button.attributes.get("formmethod") or form.attributes.get("method", "get")) == "get":
                    values = form.form_values()
                    links += [action.copy_with(params=each) for each in (values, values | _hostile_fields(form))]
                elif (route := route_of("POST", action.path)) and button.attributes.get("type") != "button":
                    step = route, button.text, bool(form.all("input", name="confirmed"))
                    if step not in seen:
                        seen.add(step)
                        forms.append((view, form, button))


def _when_loaded(browser: Browser, view: View) -> View:
    """A page whose work is still running shows its progress, and loads itself again."""
    deadline = time.monotonic() + 60
    while "html" in view.response.headers.get("content-type", "") and time.monotonic() < deadline:
        if not any(each.attributes.get("data-load") == view.response.url.raw_path.decode() for each in view.dom.walk()):
            break
        time.sleep(0.1)
        view = browser.get(str(view.response.url))
    return view


def _hostile_fields(form) -> dict[str, str]:
    inputs = [each for each in form.all("input") if each.attributes.get("type", "text") in ("text", "search")]
    return {each.attributes["name"]: HOSTILE for each in (*inputs, *form.all("textarea")) if "name" in each.attributes}
