"""Users' access keys and roles' sessions."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from starlette.responses import Response

from keycluster.cluster.wire.access import RoleSession
from keycluster.console.changes import Change, change
from keycluster.console.drafts import Done
from keycluster.console.failures import attempt
from keycluster.console.formatting import url
from keycluster.console.forms import BadInput
from keycluster.console.identities import Holder
from keycluster.console.listing import listing, search_of
from keycluster.console.page import Page, Section
from keycluster.console.permissions import permissions
from keycluster.reports import last_use
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import Impact
from keycluster.reports.impacts import identities as impacts

SECTION = Section("Credentials", "/identities")

SESSION_ORDERS: Final[dict[str, Callable[[RoleSession], object]]] = {
    "newest": lambda session: -session.created,
    "oldest": lambda session: session.created,
    "role": lambda session: (session.role_name.lower(), session.session_name.lower()),
}


@change(SECTION, "/identities/users/{name}/access-keys")
async def create_access_key(page: Page) -> Change:
    user = Holder(page, "user", page.path["name"])
    listed = await last_use.if_allowed(user.call("list_access_keys"))
    done = Done(user.url, "The access key is created.")

    async def apply() -> Done:
        key = (await user.call("create_access_key")).access_key
        return replace(done, secret={"Access key ID": key.access_key_id, "Secret": key.secret_access_key})

    impact = Impact(
        target=f"user {user.name}",
        effect="Whoever has the new secret has all of the user's permissions. It doesn't expire.",
        undo="Delete the access key.",
        state=(listed and [key.access_key_id for key in listed.access_key_metadata], await user.unique_id()),
    )
    return Change("Create access key", impact, user.command("access-key create", save=f"{user.name}.json"), apply, done)


@change(SECTION, "/identities/users/{name}/access-keys/{access_key_id}/{change}")
async def change_access_key(page: Page) -> Change:
    user, key, verb = Holder(page, "user", page.path["name"]), page.path["access_key_id"], page.path["change"]
    if verb not in ("activate", "deactivate", "delete"):
        raise BadInput("An access key can be activated, deactivated or deleted.")
    if verb == "activate":
        impact = Impact(
            target=f"access key {key} of user {user.name}",
            effect="Whoever has its secret can use the access key again.",
            undo="Deactivate the access key.",
        )
    else:
        impact = await impacts.end_access_key(page.client, key, user=user.name, is_deleted=verb == "delete")
        if key == page.session.credentials.access_key_id:
            impact = replace(impact, risks=("You are logged in with this access key, and will be logged out.",))
    status = {} if verb == "delete" else {"status": "Active" if verb == "activate" else "Inactive"}
    return Change(
        f"{verb.capitalize()} access key",
        impact,
        user.command(f"access-key {verb}", key),
        partial(user.call, "update_access_key" if status else "delete_access_key", access_key_id=key, **status),
        Done(user.url, f"The access key is {verb}d."),
        is_destructive=verb != "activate",
    )


@SECTION.get("/identities/sessions")
async def list_sessions(page: Page) -> Response:
    responses = page.client.paginate(page.client.list_role_sessions)
    listed = await attempt(
        listing(page, responses, entries=lambda response: response.sessions, text=_session_text, orders=SESSION_ORDERS)
    )
    may = await permissions(page, "iam:RevokeRoleSessions")
    return page.render("identities/sessions.html", listed=listed, may=may, search=search_of(page.query))


def _session_text(session: RoleSession) -> str:
    name = session.role_name and f"assumed-role/{session.role_name}/{session.session_name}"
    return " ".join(filter(None, (session.access_key_id, name, session.started_by, session.source_access_key_id)))


@change(SECTION, "/identities/sessions/revoke")
async def revoke(page: Page) -> Change:
    session = page.form.text("session") or None
    role = None if session else page.form.required("role")
    impact = await impacts.revoke_sessions(page.client, session=session, role=role)
    if session == page.session.credentials.access_key_id or (role and Holder(page, "role", role).is_caller):
        impact = replace(impact, risks=("This revokes your own session, so you will be logged out.",))
    if role:
        shown = command("iam session revoke", role=role)
        done = Done(url("/identities/roles", role), "The sessions are revoked.")
    else:
        shown = command("iam session revoke", session)
        done = Done(url("/identities/sessions", **search_of(page.form)), "The session is revoked.")
    apply = partial(page.client.revoke_role_sessions, access_key_id=session, role_name=role)
    button = "Revoke sessions" if role else "Revoke session"
    return Change(button, impact, shown, apply, done, is_destructive=True)
