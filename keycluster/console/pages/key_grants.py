"""A key's grants."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from starlette.responses import Response

from keycluster.cluster.wire.operations import GrantConstraints, GrantListEntry, ListGrantsResponse
from keycluster.console.changes import Change, change
from keycluster.console.drafts import Done
from keycluster.console.failures import attempt_all
from keycluster.console.formatting import url
from keycluster.console.forms import BadInput
from keycluster.console.given_access import GivenAccess, usual_operations
from keycluster.console.identities import outside_risks
from keycluster.console.key_header import key_facts, load_key_header
from keycluster.console.listing import listing, search_of
from keycluster.console.names import principal_arn
from keycluster.console.page import Page, Section
from keycluster.console.pairs import pair_risks, pair_words, read_pairs
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import Impact
from keycluster.reports.impacts import keys as impacts
from keycluster.reports.kept_settings import OptionNeeded, check_named_grant
from keycluster.reports.text_search import grant_text, grantee_of, is_held_by

SECTION = Section("Grants", "/keys")

OPERATIONS_MAX: Final = 20
GRANTS_PER_CALL: Final = 100
ORDERS: Final[dict[str, Callable[[GrantListEntry], object]]] = {
    "newest": lambda grant: -grant.creation_date,
    "oldest": lambda grant: grant.creation_date,
    "principal": lambda grant: grantee_of(grant).lower(),
    "name": lambda grant: (not grant.name, grant.name.lower()),
}


async def grants(page: Page) -> Response:
    header, client = await load_key_header(page), page.client
    grant_id = page.query.text("grant_id") or None
    responses = client.paginate(client.list_grants, key_id=header.key_id, grant_id=grant_id, limit=GRANTS_PER_CALL)
    holder = page.query.text("held_by")

    def entries(response: ListGrantsResponse) -> list[GrantListEntry]:
        return [grant for grant in response.grants if not holder or is_held_by(grant, holder)]

    listed, users, roles = await attempt_all(
        listing(page, responses, entries=entries, text=grant_text, orders=ORDERS),
        client.iam.list_users(),
        client.iam.list_roles(),
    )
    known = [*(users.value.users if users.value else ()), *(roles.value.roles if roles.value else ())]
    return page.render(
        "keys/grants.html",
        header=header,
        tab="Grants",
        listed=listed,
        search=search_of(page.query, "held_by"),
        principals=[each.arn for each in known],
        operations=usual_operations(header.metadata),
    )


@change(SECTION, "/keys/{key_id}/grants", form=grants, is_view=True)
async def create_grant(page: Page) -> Change:
    key, form = page.path["key_id"], page.form
    operations = list(dict.fromkeys(form.all("operation")))
    if not 0 < len(operations) <= OPERATIONS_MAX:
        raise BadInput(f"Choose at least one operation, and at most {OPERATIONS_MAX}.")
    name, context = form.text("name") or None, read_pairs(form, "context", "Encryption context")
    grantee = await principal_arn(page, form.required("grantee"))
    constraints = GrantConstraints(encryption_context_subset=context) if context else None
    try:
        await check_named_grant(page.client, key, grantee, name, constraints)
    except OptionNeeded as needed:
        raise BadInput(f"The grant wasn't created: {needed.reason}.") from None
    outside = outside_risks(page, grantee)
    access = GivenAccess(page, [grantee], [f"kms:{each}" for each in operations], key, context)
    done = Done(url("/keys", key, "grants"), "The key has the grant.")  # A repeated named grant adds none.
    create = partial(
        page.client.create_grant,
        key_id=key,
        grantee_principal=grantee,
        operations=operations,
        name=name,
        constraints=constraints,
    )

    async def apply() -> Done:
        await create()
        if outside:
            return replace(done, warning="The access wasn't checked, because the other account's policies are hidden.")
        return await access.checked(done)

    impact = Impact(
        target=f"key {key}",
        effect="The grantee can use the key for these operations, unless a policy denies it.",
        undo="Revoke the grant.",
        risks=(*pair_risks(context), *(outside or await access.obstacles(is_grant=True))),
    )
    facts = [("Grantee", grantee), ("Operations", ", ".join(operations))]
    facts.append(("Encryption context", ", ".join(pair_words(context)) or "Any"))
    facts += [("Name", name)] if name else []
    shown = command("grant create", key, grantee, allow=",".join(operations), name=name, context=pair_words(context))
    facts = await key_facts(page) + facts
    return Change("Create grant", impact, shown, apply, done, facts=facts)


@change(SECTION, "/keys/{key_id}/grants/{grant_id}/revoke")
async def revoke_grant(page: Page) -> Change:
    key, grant_id = page.path["key_id"], page.path["grant_id"]
    return Change(
        "Revoke grant",
        await impacts.revoke_grant(page.client, key, grant_id),
        command("grant revoke", key, grant_id),
        partial(page.client.revoke_grant, key_id=key, grant_id=grant_id),
        Done(url("/keys", key, "grants", **search_of(page.form, "held_by")), "The grant is revoked."),
        is_destructive=True,
        facts=[("Key", key), *await key_facts(page)],
    )
