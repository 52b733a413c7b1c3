"""One key: its overview, key material, aliases, tags and changes of state."""

import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial, wraps
from typing import Final

from starlette.responses import Response

from keycluster.client.key_client import KeyClient
from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.wire.operations import Tag
from keycluster.cluster.wire.trail import LookupEventsRequest
from keycluster.console.commands import command
from keycluster.console.failures import attempt, attempt_all
from keycluster.console.formatting import url
from keycluster.console.forms import BadInput
from keycluster.console.key_header import load_key_header
from keycluster.console.page import Page, Section
from keycluster.console.pages.keys import MANAGERS, ORIGINS, USAGES, alias_name
from keycluster.console.trail import search_for

SECTION = Section("Key", "/keys")

LAST_CALLS: Final = 8
CALLS_SEARCHED: Final = 200
METADATA_READS: Final = ("Describe", "List", "GetKey", "Simulate", "Preview", "Lookup")
RECENT_USE_S: Final = 30 * 86_400
"""Confirmations warn about a key that was used within this time."""


@SECTION.get("/keys/{key_id}")
async def overview(page: Page) -> Response:
    header = await load_key_header(page)
    tags, usage = await attempt_all(
        page.client.list_resource_tags(key_id=header.key_id), page.client.get_key_last_usage(key_id=header.key_id)
    )
    labels = MANAGERS | ORIGINS | USAGES
    return page.render("keys/overview.html", header=header, tab="Overview", tags=tags, usage=usage, labels=labels)


@SECTION.get("/keys/{key_id}/calls")
async def last_calls(page: Page) -> Response:
    """Leaves out successful reads of metadata, because opening this page makes several."""
    request = LookupEventsRequest(key=page.path["key_id"], hide_console_reads=True)
    found = await search_for(page, request, count=CALLS_SEARCHED, seconds=0)
    events = [event for event in found.events if event.error_code or not event.event_name.startswith(METADATA_READS)]
    return page.render(
        "keys/calls.html", events=events[:LAST_CALLS], has_older=bool(found.last.next_token), omissions=found.omissions
    )


@SECTION.get("/keys/{key_id}/material")
async def material(page: Page) -> Response:
    header, client = await load_key_header(page), page.client
    key, status, history = header.metadata, None, None
    is_symmetric = key is None or (key.key_spec == SYMMETRIC_DEFAULT and not key.custom_key_store_id)
    if is_symmetric:
        marker = page.query.text("marker") or None
        history = await attempt(
            client.list_key_rotations(key_id=header.key_id, include_key_material="ALL_KEY_MATERIAL", marker=marker)
        )
        if key is None or key.origin == "AWS_KMS":
            status = await attempt(client.get_key_rotation_status(key_id=header.key_id))
    return page.render("keys/material.html", header=header, tab="Key material", status=status, history=history)


@dataclass(frozen=True, slots=True)
class Change:
    """A change to a key that needs no input. Its name in `CHANGES` is that of its CLI command."""

    call: Callable[[KeyClient, str], Awaitable[object]]
    done: str
    tab: tuple[str, ...] = ()


CHANGES: Final = {
    "enable": Change(lambda client, key: client.enable_key(key_id=key), "The key is enabled."),
    "disable": Change(lambda client, key: client.disable_key(key_id=key), "The key is disabled."),
    "cancel-deletion": Change(
        lambda client, key: client.cancel_key_deletion(key_id=key), "The deletion is cancelled. The key is disabled."
    ),
    "rotate": Change(
        lambda client, key: client.rotate_key_on_demand(key_id=key), "The rotation is requested.", ("material",)
    ),
    "disable-rotation": Change(
        lambda client, key: client.disable_key_rotation(key_id=key), "Automatic rotation is off.", ("material",)
    ),
}


async def _change(name: str, page: Page) -> Response:
    key_id, change = page.path["key_id"], CHANGES[name]
    await change.call(page.client, key_id)
    return page.redirect(url("/keys", key_id, *change.tab), change.done, command(f"key {name}", key_id))


async def _confirm(name: str, page: Page) -> Response:
    header = await load_key_header(page)
    usage = await attempt(page.client.get_key_last_usage(key_id=header.key_id))
    last = usage.value and usage.value.key_last_usage
    is_in_use = bool(last and last.timestamp and time.time() - last.timestamp < RECENT_USE_S)
    return page.render("keys/confirm.html", header=header, change=name, usage=usage, is_in_use=is_in_use)


def _handler(function: Callable[[str, Page], Awaitable[Response]], name: str) -> Callable[[Page], Awaitable[Response]]:
    return wraps(function)(partial(function, name))


for _name in CHANGES:
    SECTION.post(f"/keys/{{key_id}}/{_name}")(_handler(_change, _name))
for _name in ("disable", "schedule-deletion", "rotate"):
    SECTION.get(f"/keys/{{key_id}}/{_name}")(_handler(_confirm, _name))


@SECTION.post("/keys/{key_id}/schedule-deletion")
async def schedule_deletion(page: Page) -> Response:
    key_id, days = page.path["key_id"], page.form.integer("days", 30, least=7, most=30, label="The waiting period")
    await page.client.schedule_key_deletion(key_id=key_id, pending_window_in_days=days)
    return _done(page, "The deletion is scheduled.", command("key schedule-deletion", key_id, days=days))


@SECTION.post("/keys/{key_id}/enable-rotation")
async def enable_rotation(page: Page) -> Response:
    key_id, days = page.path["key_id"], page.form.integer("days", 365, least=90, most=2560, label="The period")
    await page.client.enable_key_rotation(key_id=key_id, rotation_period_in_days=days)
    shown = command("key enable-rotation", key_id, days=days)
    return page.redirect(url("/keys", key_id, "material"), f"The key rotates every {days} days.", shown)


@SECTION.post("/keys/{key_id}/replicate")
async def replicate(page: Page) -> Response:
    key_id, region = page.path["key_id"], page.form.required("replica_region", "The region")
    await page.client.replicate_key(key_id=key_id, replica_region=region)
    return _done(page, f"The replica in {region} is being created.", command("key replicate", key_id, region))


@SECTION.post("/keys/{key_id}/description")
async def describe(page: Page) -> Response:
    key_id, text = page.path["key_id"], page.form.text("description")
    await page.client.update_key_description(key_id=key_id, description=text)
    return _done(page, "The description is saved.", command("key update-description", key_id, text))


@SECTION.post("/keys/{key_id}/aliases")
async def add_alias(page: Page) -> Response:
    key_id, alias = page.path["key_id"], alias_name(page.form.required("alias"))
    await page.client.create_alias(alias_name=alias, target_key_id=key_id)
    return _done(page, f"{alias} names this key.", command("alias create", alias, key_id))


@SECTION.get("/keys/{key_id}/delete-alias")
async def confirm_alias_deletion(page: Page) -> Response:
    page.query.required("alias")
    return await _confirm("delete-alias", page)


@SECTION.post("/keys/{key_id}/delete-alias")
async def delete_alias(page: Page) -> Response:
    alias = page.form.required("alias")
    if alias not in (await load_key_header(page)).aliases:  # DeleteAlias would delete it from any key.
        raise BadInput(f"{alias} doesn't name this key.")
    await page.client.delete_alias(alias_name=alias)
    return _done(page, f"{alias} is deleted.", command("alias delete", alias))


@SECTION.post("/keys/{key_id}/tag")
async def tag(page: Page) -> Response:
    key_id, name, value = page.path["key_id"], page.form.required("tag_key"), page.form.text("tag_value")
    await page.client.tag_resource(key_id=key_id, tags=[Tag(tag_key=name, tag_value=value)])
    return _done(page, "The tag is saved.", command("key tag", key_id, f"{name}={value}"))


@SECTION.post("/keys/{key_id}/untag")
async def untag(page: Page) -> Response:
    key_id, name = page.path["key_id"], page.form.raw("tag_key")
    await page.client.untag_resource(key_id=key_id, tag_keys=[name])
    return _done(page, "The tag is removed.", command("key untag", key_id, name))


def _done(page: Page, notice: str, shown: str) -> Response:
    return page.redirect(url("/keys", page.path["key_id"]), notice, shown)
