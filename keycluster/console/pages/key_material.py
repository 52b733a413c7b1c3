"""A key's material: its rotation, import, disabling and deletion, and its public key."""

import time
from dataclasses import replace
from functools import partial
from typing import Final

from starlette.responses import Response

from keycluster.client.key_material import BadMaterial, import_material, material_of, public_key_pem
from keycluster.cluster.key_specs import KEY_SPECS, SYMMETRIC_DEFAULT
from keycluster.cluster.wire.material_ids import MATERIAL_ID_FORM, is_material_id
from keycluster.console.changes import Change, change
from keycluster.console.drafts import Done
from keycluster.console.failures import attempt
from keycluster.console.formatting import timestamp, url
from keycluster.console.forms import BadInput
from keycluster.console.key_header import key_facts, load_key_header
from keycluster.console.page import Page, Section
from keycluster.reports import last_use
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import PERMANENT, Impact
from keycluster.reports.impacts import keys as impacts
from keycluster.reports.impacts import materials as material_impacts
from keycluster.reports.kept_settings import OptionNeeded, material_expiry, rotation_days

SECTION = Section("Key material", "/keys")

ENCODINGS: Final = {"base64": "Base64 or PEM", "hex": "Hexadecimal"}
WRAPPING_KEY_S_MAX: Final = 40.0
"""The region generates an RSA-4096 key for each import."""


@SECTION.get("/keys/{key_id}/material")
async def material(page: Page) -> Response:
    header, client = await load_key_header(page), page.client
    key, status, history = header.metadata, None, None
    if key is None or key.key_spec == SYMMETRIC_DEFAULT:
        history = await attempt(client.list_key_materials(key_id=page.path["key_id"]))
        if key is None or key.origin == "AWS_KMS":
            status = await attempt(client.get_key_rotation_status(key_id=header.key_id))
    return page.render("keys/material.html", header=header, tab="Key material", status=status, history=history)


def _done(page: Page, text: str) -> Done:
    return Done(url("/keys", page.path["key_id"], "material"), text)


@change(SECTION, "/keys/{key_id}/rotate")
async def rotate(page: Page) -> Change:
    key = page.path["key_id"]
    facts = await key_facts(page)
    described = await last_use.if_allowed(page.client.describe_key(key_id=key))
    impact = Impact(
        target=f"key {key}",
        effect="New data is encrypted with new key material. Existing ciphertexts still decrypt.",
        undo=f"{PERMANENT} A key has a limited number of rotations on demand.",
        state=described and described.key_metadata.current_key_material_id,
    )
    apply = partial(page.client.rotate_key_on_demand, key_id=key)
    done = _done(page, "The rotation is requested.")
    return Change("Rotate key", impact, command("key rotate", key), apply, done, facts=facts)


@change(SECTION, "/keys/{key_id}/enable-rotation", form=material)
async def enable_rotation(page: Page) -> Change:
    key, entered = page.path["key_id"], page.form.integer("days", 0, least=90, most=2560, label="The period")
    try:
        days = await rotation_days(page.client, key, entered or None)
    except OptionNeeded as needed:
        raise BadInput(f"Enter the period: {needed.reason}.") from None
    status = await last_use.if_allowed(page.client.get_key_rotation_status(key_id=key))
    current = status and status.rotation_period_in_days
    return Change(
        "Save period",
        Impact(target=f"key {key}", effect=f"The key rotates every {days} days.", state=current),
        command("key enable-rotation", key, days=days),
        partial(page.client.enable_key_rotation, key_id=key, rotation_period_in_days=days),
        _done(page, f"The key rotates every {days} days."),
        is_routine=True,
    )


@change(SECTION, "/keys/{key_id}/disable-rotation")
async def disable_rotation(page: Page) -> Change:
    key = page.path["key_id"]
    return Change(
        "Turn off rotation",
        replace(await impacts.disable_rotation(page.client, key), last_use=None),
        command("key disable-rotation", key),
        partial(page.client.disable_key_rotation, key_id=key),
        _done(page, "Automatic rotation is off."),
        facts=await key_facts(page),
    )


def _material_id(page: Page) -> str:
    if not is_material_id(material_id := page.form.required("material_id")):
        raise BadInput(f"A key material's id has {MATERIAL_ID_FORM}.")
    return material_id


@change(SECTION, "/keys/{key_id}/disable-material")
async def disable_material(page: Page) -> Change:
    """The button accepts a recent use by name. If one begins after the review, the new warning needs another."""
    key, material_id = page.path["key_id"], _material_id(page)
    impact = await material_impacts.disable(page.client, key, material_id)
    accepts = bool(impact.details[material_impacts.NEEDS_ACCEPTANCE])
    return Change(
        "Disable material despite recent use" if accepts else "Disable material",
        impact,
        command("key disable-material", key, material_id, accept_risk=accepts and "recent-use"),
        partial(
            page.client.disable_key_material, key_id=key, key_material_id=material_id, accept_recent_use=accepts or None
        ),
        _done(page, "The material is disabled in this region."),
        is_destructive=True,
        facts=await key_facts(page),
    )


@change(SECTION, "/keys/{key_id}/enable-material")
async def enable_material(page: Page) -> Change:
    key, material_id = page.path["key_id"], _material_id(page)
    impact = Impact(
        target=f"material {material_id} of key {key}",
        effect="Its ciphertexts decrypt again in this region. If it was stolen, so do any that the thief has forged.",
        undo="Disable the material.",
        undo_command=command("key disable-material", key, material_id),
    )
    return Change(
        "Enable material",
        impact,
        command("key enable-material", key, material_id),
        partial(page.client.enable_key_material, key_id=key, key_material_id=material_id),
        _done(page, "The material is enabled in this region."),
        facts=await key_facts(page),
    )


async def import_form(page: Page) -> Response:
    header = await load_key_header(page)
    if header.failure is not None:  # The import needs the key's spec, so nobody should paste material in vain.
        return page.render("error.html", failure=header.failure)
    return page.render("keys/import.html", header=header, encodings=list(ENCODINGS.items()))


@change(SECTION, "/keys/{key_id}/import", form=import_form)
async def import_key(page: Page) -> Change:
    """The material stays in the draft. No page repeats it."""
    key_id, form = page.path["key_id"], page.form
    key = (await page.client.describe_key(key_id=key_id)).key_metadata
    if key.origin != "EXTERNAL" or key.key_spec not in KEY_SPECS:
        raise BadInput("The console can't import material into this key.")
    encoding = form.choice("encoding", ENCODINGS) or form.required("encoding")
    entered, is_new = form.integer("days", 0, least=1, most=365), "new" in form
    try:
        secret = material_of(form.required("material").encode(), KEY_SPECS[key.key_spec], encoding)
    except BadMaterial as error:
        raise BadInput(f"The material can't be read: {error}.") from None
    try:
        days = material_expiry(entered or (0 if "never" in form else None), never=0)
    except OptionNeeded:
        raise BadInput("Enter the days until the material expires, or choose that it never does.") from None

    async def apply() -> Done:
        valid_to = time.time() + days * last_use.DAY_S - 60 if days else None  # The region's clock may be behind.
        await import_material(page.client, key_id, secret, valid_to=valid_to, is_new=is_new, timeout=WRAPPING_KEY_S_MAX)
        return done

    done = _done(page, "The material is imported." + (" It encrypts after the next rotation." if is_new else ""))
    impact = Impact(
        target=f"key {key_id}",
        effect="The key is permanently bound to this material. Keep a copy: if the material expires or is deleted, "
        "the key works again only once the same material is imported.",
        risks=(f"The key stops working in {days} days, unless the material is imported again.",) if days else (),
        state=(key.key_state, key.current_key_material_id),
    )
    options = {"encoding": encoding, "expires": f"{days}d" if days else "never", "new": is_new}
    shown = command("key import", key_id, "material.txt", **options)
    expiry = timestamp(time.time() + days * last_use.DAY_S, "%Y-%m-%d") if days else "Never"
    facts = await key_facts(page)
    facts += [("Material", f"{len(secret):,} bytes, for {key.key_spec}"), ("Expires", expiry)]
    return Change("Import material", impact, shown, apply, done, facts=facts)


@change(SECTION, "/keys/{key_id}/delete-material")
async def delete_material(page: Page) -> Change:
    """Only a symmetric key's materials have ids."""
    key, material_id = page.path["key_id"], _material_id(page) if page.form.text("material_id") else None
    return Change(
        "Delete material",
        await impacts.delete_material(page.client, key, material_id),
        command("key delete-material", key, material=material_id),
        partial(page.client.delete_imported_key_material, key_id=key, key_material_id=material_id),
        _done(page, "The material is deleted in this region."),
        is_destructive=True,
        facts=await key_facts(page),
    )


@SECTION.get("/keys/{key_id}/public-key")
async def public_key(page: Page) -> Response:
    suffix = page.query.choice("format", ("pem", "der"), "pem")
    found = await page.client.get_public_key(key_id=page.path["key_id"])
    der, name = found.public_key or b"", (found.key_id or "").rpartition("/")[2]
    return Response(
        der if suffix == "der" else public_key_pem(der),
        media_type="application/octet-stream",
        headers={"Content-Disposition": f'attachment; filename="{name}.{suffix}"'},
    )
