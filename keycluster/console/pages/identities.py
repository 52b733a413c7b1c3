"""Users, groups and roles: their lists and pages, creating and deleting them, and group membership."""

import re
from typing import Any, Final

from starlette.responses import Response

from keycluster.cluster.policies import PolicyKind, read_policy
from keycluster.cluster.policies.budget import SERVING
from keycluster.cluster.policies.trust import trust_problem
from keycluster.cluster.wire.errors import KmsError, LimitExceededException
from keycluster.console.commands import command
from keycluster.console.failures import Failure, Outcome, attempt, attempt_all
from keycluster.console.formatting import url
from keycluster.console.identities import Holder, iam_arn, kind_of, policy_document
from keycluster.console.page import Page, Section

SECTION = Section("Identities", "/identities", icon="users", order=30)

INLINE_POLICIES_SHOWN: Final = 20
"""The page fetches the documents of this many policies. The others are behind their links."""


@SECTION.get("/identities")
async def index(page: Page) -> Response:
    return await _list(page, "user")


@SECTION.get("/identities/{kind}")
async def list_holders(page: Page) -> Response:
    kind = kind_of(page)
    if name := page.query.text("name"):
        return page.redirect(Holder(page, kind, name).url)
    return await _list(page, kind)


async def _list(page: Page, kind: str, failure: Failure | None = None) -> Response:
    listed = await attempt(getattr(page.client.iam, f"list_{kind}s")(marker=page.query.text("marker") or None))
    return page.render("identities/list.html", failure=failure, kind=kind, listed=listed)


@SECTION.post("/identities/{kind}")
async def create(page: Page) -> Response:
    kind = kind_of(page)
    created = await attempt(_create(page, kind))
    return created.value or await _list(page, kind, created.failure)


async def _create(page: Page, kind: str) -> Response:
    holder, trusted, fields = Holder(page, kind, page.form.required("name")), None, {}
    if kind == "role":
        trusted = iam_arn(page, page.form.required("trusts", "The trusted principal"), "user")
        fields["assume_role_policy_document"] = policy_document(Principal={"AWS": trusted}, Action="sts:AssumeRole")
    await holder.call("create_{}", **fields)
    shown = command(f"iam {kind} create", holder.name, trusts=trusted)
    return page.redirect(holder.url, f"The {kind} is created. It has no permissions yet.", shown)


@SECTION.get("/identities/{kind}/{name}")
async def show(page: Page) -> Response:
    holder, marker = Holder.of(page), page.query.text("marker") or None
    found, inline, attached = await attempt_all(
        holder.call("get_{}", **({"marker": marker} if holder.kind == "group" else {})),
        holder.call("list_{}_policies", marker=page.query.text("policies") or None),
        holder.call("list_attached_{}_policies"),
    )
    if found.failure is not None and not found.failure.is_denied:
        return page.render("error.html", failure=found.failure)
    names = inline.value.policy_names if inline.value else ()
    documents = await attempt_all(
        *(holder.call("get_{}_policy", policy_name=name) for name in names[:INLINE_POLICIES_SHOWN])
    )
    parts: dict[str, Any] = {}
    if holder.kind == "user":
        parts["groups"], keys = await attempt_all(holder.call("list_groups_for_user"), holder.call("list_access_keys"))
        parts |= {"keys": keys, "uses": await _last_uses(page, keys)}
    elif holder.kind == "role":
        parts["sessions"] = await attempt(page.client.list_role_sessions(role_name=holder.name, marker=marker))
        parts["trust_problem"] = _trust_problem(found.value.role.assume_role_policy_document) if found.value else ""
    return page.render(
        "identities/holder.html",
        holder=holder,
        found=found,
        inline=inline,
        documents=documents,
        attached=attached,
        **parts,
    )


def _trust_problem(text: str) -> str:
    """Returns the reason why a stored trust policy would now be rejected, or "" if there is none."""
    text = re.sub(r'"(AIDA|AROA)[A-Z2-7]{17}"', '"000000000000"', text)  # Deleted principals, which don't parse.
    try:
        return trust_problem(read_policy(text, PolicyKind.TRUST, SERVING.for_stored_policy()))
    except LimitExceededException as error:
        return error.message
    except KmsError:  # The region runs a later release, which accepted it.
        return ""


async def _last_uses(page: Page, keys: Outcome[Any]) -> list[Outcome[Any]]:
    listed = keys.value.access_key_metadata if keys.value else ()
    return await attempt_all(
        *(page.client.iam.get_access_key_last_used(access_key_id=key.access_key_id) for key in listed)
    )


@SECTION.get("/identities/{kind}/{name}/delete")
async def confirm_deletion(page: Page) -> Response:
    holder = Holder.of(page)
    return page.render(
        "identities/confirm.html",
        button=f"Delete {holder.kind}",
        back=holder.url,
        text=f"The {holder.kind} {holder.name} is deleted permanently. "
        "Its policies, access keys and group memberships must be removed first.",
        command=command(f"iam {holder.kind} delete", holder.name),
    )


@SECTION.post("/identities/{kind}/{name}/delete")
async def delete(page: Page) -> Response:
    holder = Holder.of(page)
    await holder.call("delete_{}")
    shown = command(f"iam {holder.kind} delete", holder.name)
    return page.redirect(url("/identities", page.path["kind"]), f"The {holder.kind} is deleted.", shown)


@SECTION.post("/identities/{kind}/{name}/membership")
async def change_membership(page: Page) -> Response:
    """Serves the forms on a user's and on a group's page."""
    user, group = page.form.required("user"), page.form.required("group")
    if "remove" in page.form:
        await page.client.iam.remove_user_from_group(group_name=group, user_name=user)
        notice, shown = f"{user} has left {group}.", command("iam group remove", group, user=user)
    else:
        await page.client.iam.add_user_to_group(group_name=group, user_name=user)
        notice, shown = f"{user} is a member of {group}.", command("iam group add", group, user=user)
    return page.redirect(Holder.of(page).url, notice, shown)
