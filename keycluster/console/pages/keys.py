"""The list of keys with its search, and the form that creates a key."""

from dataclasses import dataclass, field, replace
from typing import Any, Final

import trio
from starlette.responses import Response

from keycluster.client import errors
from keycluster.cluster.key_specs import KEY_SPECS, SYMMETRIC_DEFAULT
from keycluster.cluster.wire.access import KEY_STATES, FoundKey
from keycluster.cluster.wire.arn import Arn
from keycluster.cluster.wire.operations import Tag
from keycluster.console.changes import Change, change
from keycluster.console.drafts import Done
from keycluster.console.failures import Outcome, attempt, failure_of
from keycluster.console.formatting import url
from keycluster.console.forms import BadInput, Fields
from keycluster.console.names import alias_name, key_id_or_arn, new_alias_name
from keycluster.console.page import Page, Section
from keycluster.console.pairs import pair_risks, pair_words, read_pairs
from keycluster.console.permissions import permissions
from keycluster.reports import last_use
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import Impact
from keycluster.reports.key_order import sorted_keys

SECTION = Section("Keys", "/keys", icon="key", order=20)

KEYS_PER_PAGE: Final = 50
SEARCH_S: Final = 0.8
"""A search that would take longer shows the keys that it has found, and a link that continues it."""
SORTED_SEARCH_S: Final = 20.0
"""A search with an order or by last use must cover all keys. If it takes longer, the page says so."""
SORTED_KEYS_MAX: Final = 1_000
USES: Final = {
    "used 1": "Within a day",
    "used 30": "Within 30 days",
    "unused 30": "Not for 30 days",
    "unused 90": "Not for 90 days",
    "unused 365": "Not for a year",
}
ORDERS: Final = {
    "alias": "Alias",
    "newest": "Newest",
    "oldest": "Oldest",
    "oldest-use": "Oldest use",
    "newest-use": "Newest use",
}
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
    is_unfinished: bool = False
    unknown_uses: int = 0
    """The number of keys whose last use the user may not read."""
    matches: int = 0


@SECTION.get("/keys")
async def list_keys(page: Page) -> Response:
    filters = _filters(page.query)
    use, order = page.query.choice("use", USES), page.query.choice("sort", ORDERS)
    days = {f"{kind}_days": int(use.split()[1]) if use.startswith(kind) else None for kind in ("unused", "used")}
    is_sorted = bool(use or order)
    if filters["tag_value"] and not filters["tag_key"]:
        found = Outcome[Results](failure=failure_of(BadInput("A tag's value can be searched only with its key.")))
    else:
        found = await attempt(_search_all(page, filters, days, order) if is_sorted else _search(page, filters))
    return page.render(
        "keys/list.html",
        failure=found.failure,
        results=found.value,
        may=await permissions(page, "kms:CreateKey"),
        is_filtered=is_sorted or any(filters.values()),
        is_sorted=is_sorted,
        searched=(filters["text"] or "").lower(),
        uses=USES,
        orders=ORDERS,
        sorted_max=SORTED_KEYS_MAX,
        states=KEY_STATES,
        managers=MANAGERS,
        origins=ORIGINS,
        command=command(
            "key list",
            search=filters["text"],
            tag="=".join(filter(None, (filters["tag_key"], filters["tag_value"]))),
            state=filters["key_state"],
            manager=filters["key_manager"],
            origin=filters["origin"],
            key_store=filters["custom_key_store_id"],
            sort=order,
            long=True,
            **days,
        ),
    )


def _filters(query: Fields) -> dict[str, Any]:
    text = query.text("q")
    if arn := Arn.parse(text):
        text = arn.resource.removeprefix("key/")
    return {
        "text": text or None,
        "tag_key": query.raw("tag_key") or None,
        "tag_value": query.raw("tag_value") or None,
        "key_state": query.choice("state", KEY_STATES) or None,
        "key_manager": query.choice("manager", MANAGERS) or None,
        "origin": query.choice("origin", ORIGINS) or None,
        "custom_key_store_id": query.text("store") or None,
    }


async def _search(page: Page, filters: dict[str, Any]) -> Results:
    """The region searches in the order of key ids, so the key with exactly this alias may be on any of its pages."""
    results, is_first = await _search_page(page, filters), not page.query.text("marker")
    if filters["text"] and (results.marker or not is_first) and (exact := await _key_named(page, filters)):
        others = [key for key in results.keys if key.key_id != exact.key_id]
        results.keys = [exact, *others] if is_first else others
    results.keys = _exact_first(results.keys, filters["text"])
    return results


async def _key_named(page: Page, filters: dict[str, Any]) -> FoundKey | None:
    """Returns the key whose alias is the searched text, if it matches the other filters."""
    described = (await attempt(page.client.describe_key(key_id=alias_name(filters["text"])))).value
    if described is None:
        return None
    by_id: dict[str, Any] = filters | {"text": described.key_metadata.key_id}
    pages = page.client.paginate(page.client.search_keys, **by_id, include_last_use=True)
    return next(iter([key async for found in pages for key in found.keys if key.key_id == by_id["text"]]), None)


def _exact_first(keys: list[FoundKey], text: str | None) -> list[FoundKey]:
    alias = alias_name((text or "").lower())
    return sorted(keys, key=lambda key: alias not in map(str.lower, key.aliases or ()))


async def _search_page(page: Page, filters: dict[str, Any]) -> Results:
    results, deadline = Results(page.query.text("marker") or None), trio.current_time() + SEARCH_S
    while True:
        begun = trio.current_time()
        found = await page.client.search_keys(
            **filters, include_last_use=True, limit=KEYS_PER_PAGE - len(results.keys), marker=results.marker
        )
        results.keys += found.keys
        results.searched += found.searched
        results.marker = found.next_marker
        next_end = 2 * trio.current_time() - begun  # If the next request takes as long as this one.
        if results.marker is None or len(results.keys) == KEYS_PER_PAGE or next_end >= deadline:
            results.is_unfinished = results.marker is not None and len(results.keys) < KEYS_PER_PAGE
            return results


async def _search_all(page: Page, filters: dict[str, Any], days: dict[str, int | None], order: str) -> Results:
    """Searches all keys for each page. Its marker is a position in the sorted matches."""
    start = page.query.integer("marker", 0, most=SORTED_KEYS_MAX - 1)
    results, end = Results(None), start + KEYS_PER_PAGE
    with trio.move_on_after(SORTED_SEARCH_S) as scope:
        async for found in page.client.paginate(page.client.search_keys, **filters, include_last_use=True, limit=1_000):
            matches = [key for key in found.keys if last_use.is_selected(key, **days)]
            results.keys = _exact_first(sorted_keys(results.keys + matches, order), filters["text"])[:end]
            results.searched += found.searched
            results.matches += len(matches)
            if any(days.values()) or order.endswith("-use"):
                results.unknown_uses += sum(last_use.idle_since(key) is None for key in found.keys)
    results.keys, results.is_unfinished = results.keys[start:], scope.cancelled_caught
    results.marker = str(end) if end < min(results.matches, SORTED_KEYS_MAX) else None
    return results


@SECTION.get("/keys/open")
async def open_key(page: Page) -> Response:
    """Opens a key by its id or alias, for users who may not list keys."""
    key = await key_id_or_arn(page, page.query.required("key"))
    return page.redirect(url("/keys", key.rpartition("/")[2]))


async def new_key(page: Page) -> Response:
    stores = (await attempt(page.client.describe_custom_key_stores())).value
    materials = [("AWS_KMS", "Generate it in this region"), ("EXTERNAL", "Import my own later")]
    for store in stores.custom_key_stores if stores else ():
        materials.append((store.custom_key_store_id or "", f"Generate it in key store {store.custom_key_store_name}"))
    types = list(KEY_TYPES.items())
    return page.render("keys/new.html", fields=page.form, types=types, default_type=DEFAULT_TYPE, materials=materials)


@change(SECTION, "/keys/new", form=new_key)
async def create_key(page: Page) -> Change:
    form = page.form
    spec, usage = form.choice("type", KEY_TYPES, DEFAULT_TYPE).split()
    tags = read_pairs(form, "tag", "Tags")
    material = form.text("material", "AWS_KMS")
    store = None if material in ORIGINS else material
    alias = new_alias_name(form.text("alias")) if form.text("alias") else None
    if alias is not None:
        await _check_unused(page, alias)
    options: dict[str, Any] = {} if spec == SYMMETRIC_DEFAULT else {"spec": spec, "usage": usage}
    options |= {
        "origin": "external" if material == "EXTERNAL" else None,
        "key_store": store,
        "multi_region": "multi_region" in form,
        "alias": alias,
        "description": form.raw("description"),
        "tag": pair_words(tags),
    }
    done = Done("/keys", "The key is created.")

    async def apply() -> Done:
        created = await page.client.create_key(
            description=form.raw("description"),
            key_spec=spec,
            key_usage=usage,
            origin="AWS_CLOUDHSM" if store else material,
            custom_key_store_id=store,
            multi_region="multi_region" in form or None,
            tags=[Tag(tag_key=name, tag_value=value) for name, value in tags.items()] or None,
        )
        key = created.key_metadata.key_id
        result = replace(done, location=url("/keys", key))
        if alias and (
            failure := (await attempt(page.client.create_alias(alias_name=alias, target_key_id=key))).failure
        ):
            shown = command("key create", **options | {"alias": None})
            return replace(result, warning=f"It lacks its alias: {failure.message}", command=shown)
        return result

    impact = Impact(
        target="a new key", effect="The key is created with the default key policy.", risks=pair_risks(tags)
    )
    return Change("Create key", impact, command("key create", **options), apply, done, is_routine=True)


async def _check_unused(page: Page, alias: str) -> None:
    """Rejects an alias in use before the key exists, because a key can't be deleted for seven days."""
    try:
        await page.client.describe_key(key_id=alias)
    except errors.NotFoundException, errors.AccessDeniedException:
        return
    raise BadInput(f"{alias} already names another key.")
