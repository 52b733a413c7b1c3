"""The list of keys with its search, and the form that creates a key."""

from dataclasses import dataclass, field
from typing import Any, Final

import trio
from starlette.responses import Response

from keycluster.client import errors
from keycluster.cluster.key_specs import KEY_SPECS, SYMMETRIC_DEFAULT
from keycluster.cluster.wire.access import KEY_STATES, FoundKey
from keycluster.cluster.wire.operations import KeyMetadata, Tag
from keycluster.console.commands import command
from keycluster.console.failures import Failure, attempt
from keycluster.console.formatting import url
from keycluster.console.forms import BadInput, Fields
from keycluster.console.page import Page, Section
from keycluster.console.pairs import pair_words, parse_pairs

SECTION = Section("Keys", "/keys", icon="key", order=20)

KEYS_PER_PAGE: Final = 50
SEARCH_S: Final = 0.8
"""A search that would take longer shows the keys that it has found, and a link that continues it."""
MANAGERS: Final = {"CUSTOMER": "Customer managed", "AWS": "AWS managed"}
ORIGINS: Final = {"AWS_KMS": "Generated here", "EXTERNAL": "Imported", "AWS_CLOUDHSM": "Custom key store"}
USAGES: Final = {
    "ENCRYPT_DECRYPT": "encrypt and decrypt",
    "SIGN_VERIFY": "sign and verify",
    "GENERATE_VERIFY_MAC": "generate and verify MACs",
    "KEY_AGREEMENT": "key agreement",
    "ENCAPSULATE_DECAPSULATE": "key encapsulation",
}
KEY_TYPES: Final = {
    f"{name} {usage}": f"{'AES-256' if name == SYMMETRIC_DEFAULT else name}: {USAGES[usage]}"
    for name, spec in KEY_SPECS.items()
    for usage in spec.algorithms
}
"""Labels for the valid pairs of key spec and key usage."""
DEFAULT_TYPE: Final = f"{SYMMETRIC_DEFAULT} ENCRYPT_DECRYPT"


@dataclass(slots=True)
class Results:
    marker: str | None
    keys: list[FoundKey] = field(default_factory=list)
    searched: int = 0


@SECTION.get("/keys")
async def list_keys(page: Page) -> Response:
    filters = _filters(page.query)
    found = await attempt(_search(page, filters))
    return page.render(
        "keys/list.html",
        failure=found.failure,
        results=found.value,
        is_filtered=any(filters.values()),
        is_partial=found.value is not None and found.value.marker and len(found.value.keys) < KEYS_PER_PAGE,
        states=KEY_STATES,
        managers=MANAGERS,
        origins=ORIGINS,
        command=command(
            "key list",
            search=filters["text"],
            tag=page.query.text("tag"),
            state=filters["key_state"],
            manager=filters["key_manager"],
            origin=filters["origin"],
            key_store=filters["custom_key_store_id"],
            long=True,
        ),
    )


def _filters(query: Fields) -> dict[str, Any]:
    text = query.text("q")
    if text.startswith("arn:"):
        text = text.rpartition(":")[2].removeprefix("key/")
    tag_key, equals, tag_value = query.text("tag").partition("=")
    if equals and not tag_key:
        raise BadInput("Tag must be KEY or KEY=VALUE.")
    return {
        "text": text or None,
        "tag_key": tag_key or None,
        "tag_value": tag_value if equals else None,
        "key_state": query.choice("state", KEY_STATES) or None,
        "key_manager": query.choice("manager", MANAGERS) or None,
        "origin": query.choice("origin", ORIGINS) or None,
        "custom_key_store_id": query.text("store") or None,
    }


async def _search(page: Page, filters: dict[str, Any]) -> Results:
    results, deadline = Results(page.query.text("marker") or None), trio.current_time() + SEARCH_S
    while True:
        begun = trio.current_time()
        found = await page.client.search_keys(**filters, limit=KEYS_PER_PAGE - len(results.keys), marker=results.marker)
        results.keys += found.keys
        results.searched += found.searched
        results.marker = found.next_marker
        next_end = 2 * trio.current_time() - begun  # If the next request takes as long as this one.
        if results.marker is None or len(results.keys) == KEYS_PER_PAGE or next_end >= deadline:
            return results


@SECTION.get("/keys/open")
async def open_key(page: Page) -> Response:
    """Opens a key by its id or alias, for users who may not list keys."""
    key = page.query.required("key")
    if "alias/" in key:
        key = (await page.client.describe_key(key_id=key)).key_metadata.key_id
    return page.redirect(url("/keys", key.rpartition("/")[2]))


@SECTION.get("/keys/new")
async def new_key(page: Page) -> Response:
    return await _form(page, page.query)


async def _form(page: Page, fields: Fields, failure: Failure | None = None) -> Response:
    stores = (await attempt(page.client.describe_custom_key_stores())).value
    materials = [("AWS_KMS", "Generate it in this region"), ("EXTERNAL", "Import my own later")]
    for store in stores.custom_key_stores if stores else ():
        materials.append((store.custom_key_store_id or "", f"Generate it in key store {store.custom_key_store_name}"))
    types = list(KEY_TYPES.items())
    return page.render(
        "keys/new.html", failure=failure, fields=fields, types=types, default_type=DEFAULT_TYPE, materials=materials
    )


@SECTION.post("/keys/new")
async def create_key(page: Page) -> Response:
    created = await attempt(_create(page))
    if created.value is None:
        return await _form(page, page.form, created.failure)
    key, options = created.value
    notice = "The key is created."
    if options["alias"]:
        named = await attempt(page.client.create_alias(alias_name=options["alias"], target_key_id=key.key_id))
        if named.failure is not None:
            notice, options["alias"] = f"The key is created, but without its alias: {named.failure.message}", None
    return page.redirect(url("/keys", key.key_id), notice, command("key create", **options))


async def _create(page: Page) -> tuple[KeyMetadata, dict[str, Any]]:
    """Creates the key of the form. Also returns the options of the equivalent command."""
    form = page.form
    spec, usage = form.choice("type", KEY_TYPES, DEFAULT_TYPE).split()
    tags = parse_pairs(form.raw("tags").split("\n"), "Tags")
    material = form.text("material", "AWS_KMS")
    store = None if material in ORIGINS else material
    alias = alias_name(form.text("alias")) if form.text("alias") else None
    if alias is not None:
        await _check_unused(page, alias)
    created = await page.client.create_key(
        description=form.text("description"),
        key_spec=spec,
        key_usage=usage,
        origin="AWS_CLOUDHSM" if store else material,
        custom_key_store_id=store,
        multi_region="multi_region" in form or None,
        tags=[Tag(tag_key=name, tag_value=value) for name, value in tags.items()] or None,
    )
    options: dict[str, Any] = {} if spec == SYMMETRIC_DEFAULT else {"spec": spec, "usage": usage}
    return created.key_metadata, options | {
        "origin": "external" if material == "EXTERNAL" else None,
        "key_store": store,
        "multi_region": "multi_region" in form,
        "alias": alias,
        "description": form.text("description"),
        "tag": pair_words(tags),
    }


def alias_name(text: str) -> str:
    return text if text.startswith("alias/") else f"alias/{text}"


async def _check_unused(page: Page, alias: str) -> None:
    """Rejects a bad alias before the key exists, because a key can't be deleted for seven days."""
    name = alias.removeprefix("alias/")
    if not (name.isascii() and name.translate(str.maketrans("/_-", "000")).isalnum()) or name.startswith("aws/"):
        raise BadInput("An alias has only letters, digits, /, _ and -, and doesn't begin with aws/.")
    try:
        await page.client.describe_key(key_id=alias)
    except (errors.NotFoundException, errors.AccessDeniedException):
        return
    raise BadInput(f"{alias} already names another key.")
