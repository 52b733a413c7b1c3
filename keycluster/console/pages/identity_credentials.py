"""Users' access keys and roles' sessions."""

from starlette.responses import Response

from keycluster.console.commands import command
from keycluster.console.failures import attempt
from keycluster.console.formatting import url
from keycluster.console.forms import BadInput
from keycluster.console.identities import Holder
from keycluster.console.page import Page, Section

SECTION = Section("Credentials", "/identities")


@SECTION.post("/identities/users/{name}/access-keys")
async def create_access_key(page: Page) -> Response:
    """Shows the new secret in the response itself, so that the console never stores it."""
    user = Holder(page, "user", page.path["name"])
    key = (await user.call("create_access_key")).access_key
    shown = user.command("access-key create", save=f"{user.name}.json")
    return page.render("identities/new_access_key.html", holder=user, key=key, command=shown)


def _change(page: Page) -> tuple[Holder, str, str]:
    if page.path["change"] not in ("activate", "deactivate", "delete"):
        raise BadInput("An access key can be activated, deactivated or deleted.")
    return Holder(page, "user", page.path["name"]), page.path["access_key_id"], page.path["change"]


@SECTION.get("/identities/users/{name}/access-keys/{access_key_id}/{change}")
async def confirm_change(page: Page) -> Response:
    user, access_key_id, change = _change(page)
    effect = "works again" if change == "activate" else "and the sessions that it has started stop working immediately"
    return page.render(
        "identities/confirm.html",
        button=f"{change.capitalize()} access key",
        back=user.url,
        text=f"The access key {access_key_id} of {user.name} {effect}.",
        use=await attempt(page.client.iam.get_access_key_last_used(access_key_id=access_key_id)),
        command=user.command(f"access-key {change}", access_key_id),
    )


@SECTION.post("/identities/users/{name}/access-keys/{access_key_id}/{change}")
async def change_access_key(page: Page) -> Response:
    user, access_key_id, change = _change(page)
    if change == "delete":
        await user.call("delete_access_key", access_key_id=access_key_id)
    else:
        status = "Active" if change == "activate" else "Inactive"
        await user.call("update_access_key", access_key_id=access_key_id, status=status)
    return page.redirect(user.url, f"The access key is {change}d.", user.command(f"access-key {change}", access_key_id))


@SECTION.get("/identities/sessions")
async def list_sessions(page: Page) -> Response:
    sessions = await attempt(page.client.list_role_sessions(marker=page.query.text("marker") or None))
    return page.render("identities/sessions.html", sessions=sessions)


def _revocation(page: Page) -> tuple[str | None, str | None, str]:
    """Returns the session or else the role that the URL names, and the command that revokes it."""
    if session := page.query.text("session"):
        return session, None, command("iam session revoke", session)
    role = page.query.required("role")
    return None, role, command("iam session revoke", role=role)


@SECTION.get("/identities/sessions/revoke")
async def confirm_revocation(page: Page) -> Response:
    session, role, shown = _revocation(page)
    subject = f"The session {session} stops" if session else f"All current sessions of {role} stop"
    return page.render(
        "identities/confirm.html",
        button="Revoke session" if session else "Revoke sessions",
        back=url("/identities/roles", role) if role else "/identities/sessions",
        text=f"{subject} working immediately. New sessions can still be started.",
        command=shown,
    )


@SECTION.post("/identities/sessions/revoke")
async def revoke(page: Page) -> Response:
    session, role, shown = _revocation(page)
    await page.client.revoke_role_sessions(access_key_id=session, role_name=role)
    if role:
        return page.redirect(url("/identities/roles", role), "The sessions are revoked.", shown)
    return page.redirect("/identities/sessions", "The session is revoked.", shown)
