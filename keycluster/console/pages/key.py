"""One key: its overview, state, description and tags."""

from dataclasses import replace
from functools import partial
from typing import Final

from starlette.responses import Response

from keycluster.cluster.wire.operations import Tag
from keycluster.cluster.wire.trail import LookupEventsRequest
from keycluster.console.changes import Change, change
from keycluster.console.drafts import Done
from keycluster.console.failures import attempt, attempt_all
from keycluster.console.formatting import url
from keycluster.console.key_header import all_material, key_facts, load_key_header
from keycluster.console.page import Page, Section
from keycluster.console.pages.keys import MANAGERS, ORIGINS, USAGES
from keycluster.console.pairs import pair_risks
from keycluster.console.trail import search_for
from keycluster.reports import last_use
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import Impact
from keycluster.reports.impacts import keys as impacts

SECTION = Section("Key", "/keys")

LAST_CALLS: Final = 8
CALLS_SEARCHED: Final = 200
METADATA_READS: Final = ("Describe", "List", "GetKey", "Simulate", "Preview", "Lookup")


@SECTION.get("/keys/{key_id}")
async def overview(page: Page) -> Response:
    header = await load_key_header(page)
    tags, usage = await attempt_all(
        page.client.list_resource_tags(key_id=header.key_id), last_use.of_key(page.client, header.key_id)
    )
    labels = MANAGERS | ORIGINS | USAGES
    materials = None
    if header.metadata and header.metadata.key_state == "PendingImport" and header.metadata.current_key_material_id:
        materials = (await attempt(all_material(page))).value
    return page.render(
        "keys/overview.html", header=header, tab="Overview", tags=tags, usage=usage, labels=labels, materials=materials
    )


@SECTION.get("/keys/{key_id}/calls")
async def last_calls(page: Page) -> Response:
    """Leaves out successful reads of metadata, because opening this page makes several."""
    request = LookupEventsRequest(key=page.path["key_id"], hide_console_reads=True)
    found = await search_for(page, request, count=CALLS_SEARCHED, seconds=0)
    events = [event for event in found.events if event.error_code or not event.event_name.startswith(METADATA_READS)]
    return page.render(
        "keys/calls.html", events=events[:LAST_CALLS], has_older=bool(found.last.next_token), result=found
    )


def _done(page: Page, text: str) -> Done:
    return Done(url("/keys", page.path["key_id"]), text)


async def _state(page: Page) -> str | None:
    described = await last_use.if_allowed(page.client.describe_key(key_id=page.path["key_id"]))
    return described.key_metadata.key_state if described else None


@change(SECTION, "/keys/{key_id}/enable")
async def enable(page: Page) -> Change:
    key = page.path["key_id"]
    impact = Impact(
        target=f"key {key}",
        effect="Everybody whom its policies and grants allow can use the key again.",
        undo="Disable the key.",
        undo_command=command("key disable", key),
        state=await _state(page),
    )
    apply, done = partial(page.client.enable_key, key_id=key), _done(page, "The key is enabled.")
    return Change("Enable key", impact, command("key enable", key), apply, done, facts=await key_facts(page))


@change(SECTION, "/keys/{key_id}/disable")
async def disable(page: Page) -> Change:
    key = page.path["key_id"]
    return Change(
        "Disable key",
        await impacts.disable(page.client, key),
        command("key disable", key),
        partial(page.client.disable_key, key_id=key),
        _done(page, "The key is disabled."),
        is_destructive=True,
        facts=await key_facts(page),
    )


async def deletion_form(page: Page) -> Response:
    return page.render("keys/schedule_deletion.html", header=await load_key_header(page))


@change(SECTION, "/keys/{key_id}/schedule-deletion", form=deletion_form)
async def schedule_deletion(page: Page) -> Change:
    key, days = page.path["key_id"], page.form.integer("days", 30, least=7, most=30, label="The waiting period")
    return Change(
        "Schedule deletion",
        await impacts.schedule_deletion(page.client, key, days),
        command("key schedule-deletion", key, days=days),
        partial(page.client.schedule_key_deletion, key_id=key, pending_window_in_days=days),
        _done(page, "The deletion is scheduled."),
        is_destructive=True,
        facts=[*await key_facts(page), ("Waiting period", f"{days} days")],
    )


@change(SECTION, "/keys/{key_id}/cancel-deletion")
async def cancel_deletion(page: Page) -> Change:
    key = page.path["key_id"]
    done = _done(page, "The deletion is cancelled.")

    async def apply() -> Done:
        await page.client.cancel_key_deletion(key_id=key)
        result = {"Disabled": " The key is disabled.", "PendingImport": " The key waits for its material."}
        return replace(done, text=done.text + result.get((await attempt(_state(page))).value or "", ""))

    effect = "The key is kept. It stays unusable until you enable it, or import any material that it lacks."
    return Change(
        "Cancel deletion",
        Impact(target=f"key {key}", effect=effect, state=await _state(page)),
        command("key cancel-deletion", key),
        apply,
        done,
        is_routine=True,
        facts=await key_facts(page),
    )


@change(SECTION, "/keys/{key_id}/description", form=overview)
async def describe(page: Page) -> Change:
    key, text = page.path["key_id"], page.form.raw("description")
    described = await last_use.if_allowed(page.client.describe_key(key_id=key))
    current = described and described.key_metadata.description
    return Change(
        "Save description",
        Impact(target=f"key {key}", effect="The new description replaces the current one.", state=current),
        command("key update-description", key, text),
        partial(page.client.update_key_description, key_id=key, description=text),
        _done(page, "The description is saved."),
        is_routine=True,
    )


@change(SECTION, "/keys/{key_id}/tag", form=overview)
async def tag(page: Page) -> Change:
    key, value = page.path["key_id"], page.form.raw("tag_value")
    name = page.form.raw("tag_key") or page.form.required("tag_key")
    listed = await last_use.if_allowed(page.client.list_resource_tags(key_id=key))
    old = [each.tag_value for each in listed.tags if each.tag_key == name and each.tag_value != value] if listed else []
    impact = Impact(
        target=f"key {key}",
        effect=f"The key gets the tag {name}={value}.",
        risks=(
            *(f"This replaces the tag {name}={each}, which policies may test." for each in old),
            *pair_risks({name: value}),
        ),
        state=old,
    )
    apply = partial(page.client.tag_resource, key_id=key, tags=[Tag(tag_key=name, tag_value=value)])
    shown = command("key tag", key, f"{name}={value}")
    return Change("Save tag", impact, shown, apply, _done(page, "The tag is saved."), is_routine=True)


@change(SECTION, "/keys/{key_id}/untag")
async def untag(page: Page) -> Change:
    key, name = page.path["key_id"], page.form.raw("tag_key") or page.form.required("tag_key")
    return Change(
        "Remove tag",
        replace(await impacts.untag(page.client, key, [name]), last_use=None),
        command("key untag", key, name),
        partial(page.client.untag_resource, key_id=key, tag_keys=[name]),
        _done(page, "The tag is removed."),
        is_destructive=True,
        facts=await key_facts(page),
    )
