"""Adding, moving and deleting a key's aliases."""

from functools import partial

from starlette.responses import Response

from keycluster.cluster.wire.arn import Arn
from keycluster.console.changes import Change, change
from keycluster.console.drafts import Done
from keycluster.console.failures import attempt
from keycluster.console.formatting import url
from keycluster.console.forms import BadInput
from keycluster.console.key_header import ALIASES_MAX, key_facts, load_key_header
from keycluster.console.names import key_id_or_arn, new_alias_name
from keycluster.console.page import Page, Section
from keycluster.console.pages.key import overview
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import Impact
from keycluster.reports.impacts import keys as impacts
from keycluster.reports.last_use import if_allowed

SECTION = Section("Aliases", "/keys")


@change(SECTION, "/keys/{key_id}/aliases", form=overview)
async def add_alias(page: Page) -> Change:
    key, alias = page.path["key_id"], new_alias_name(page.form.required("alias"))
    return Change(
        "Add alias",
        Impact(target=f"key {key}", effect=f"Requests can name the key as {alias}."),
        command("alias create", alias, key),
        partial(page.client.create_alias, alias_name=alias, target_key_id=key),
        Done(url("/keys", key), f"{alias} names this key."),
        is_routine=True,
    )


async def _own_alias(page: Page) -> str:
    """Returns the form's alias if it still names the page's key. The API would change it on any key."""
    alias, key = page.form.required("alias"), page.path["key_id"]
    if listed := await if_allowed(page.client.list_aliases(key_id=key, limit=ALIASES_MAX)):
        is_own = any(each.alias_name == alias for each in listed.aliases)
    else:
        is_own = (await page.client.describe_key(key_id=alias)).key_metadata.key_id == key
    if not is_own:
        raise BadInput(f"{alias} doesn't name this key.")
    return alias


@change(SECTION, "/keys/{key_id}/delete-alias")
async def delete_alias(page: Page) -> Change:
    alias = await _own_alias(page)
    return Change(
        "Delete alias",
        await impacts.change_alias(page.client, alias, to=None),
        command("alias delete", alias),
        partial(page.client.delete_alias, alias_name=alias),
        Done(url("/keys", page.path["key_id"]), f"{alias} is deleted."),
        is_destructive=True,
    )


async def move_form(page: Page) -> Response:
    header, alias = await load_key_header(page), page.form.required("alias")
    found = (await attempt(page.client.search_keys(key_state="Enabled", key_manager="CUSTOMER", brief=True))).value
    others = [key for key in found.keys if key.key_id != header.key_id] if found else []
    return page.render("keys/move_alias.html", header=header, alias=alias, others=others)


@change(SECTION, "/keys/{key_id}/move-alias", form=move_form)
async def move_alias(page: Page) -> Change:
    alias = await _own_alias(page)
    named = await key_id_or_arn(page, page.form.required("target", "The new key"))
    if (arn := Arn.parse(named)) and (arn.region, arn.account) != (page.region, page.caller.account):
        raise BadInput("An alias can name only a key of its own region and account.")
    if (target := arn.name if arn else named) == page.path["key_id"]:
        raise BadInput(f"{alias} already names this key.")
    facts = await key_facts(page, key=target)
    return Change(
        "Move alias",
        await impacts.change_alias(page.client, alias, to=target),
        command("alias update", alias, target),
        partial(page.client.update_alias, alias_name=alias, target_key_id=target),
        Done(url("/keys", target), f"{alias} names this key."),
        back=url("/keys", page.path["key_id"]),
        facts=[("New key", target), *(("Its aliases", names) for _, names in facts)],
    )
