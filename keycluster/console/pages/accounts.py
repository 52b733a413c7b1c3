"""Operators' pages for the region's accounts and its guardrail.

Under a quorum, a change that affects custody fails until officers have approved it, and is then confirmed again.
"""

import re
from datetime import UTC, datetime
from functools import partial
from typing import Final

from starlette.responses import Response

from keycluster.client import errors
from keycluster.cluster.wire.admin import AccountEntry, CreateAccountResponse
from keycluster.cluster.wire.admin.account_lifecycle import ACCOUNT_NAME
from keycluster.console.changes import Change, change
from keycluster.console.drafts import Done
from keycluster.console.failures import attempt
from keycluster.console.formatting import url
from keycluster.console.forms import BadInput
from keycluster.console.page import Page, Section
from keycluster.console.policy_risks import check_new_administrator
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import PERMANENT, Impact
from keycluster.reports.impacts import accounts as impacts

SECTION = Section("Accounts", "/accounts", icon="accounts", order=70, is_for_operators=True)

SHOWN_MAX: Final = 100
SEARCHED_MAX: Final = 10_000
LISTED_PER_CALL: Final = 1_000
SCOPES: Final = {
    "list": ("read", "daily", "accounts", "audit"),
    "describe": ("read", "daily", "audit"),
    "create": ("accounts",),
    "name": ("daily",),
    "suspend": ("daily", "accounts"),
    "resume": (),
    "close": (),
}
"""The limited scopes that allow each step."""
STATES: Final = ("Active", "Suspended", "Closing", "Erasing", "Closed")


def _may(page: Page, step: str) -> bool:
    return not page.caller.scope or page.caller.scope in SCOPES[step]


@SECTION.get("/accounts", scopes=SCOPES["list"])
async def list_accounts(page: Page) -> Response:
    found = await attempt(_search(page))
    accounts, marker = found.value or ([], None)
    return page.render(
        "accounts/list.html",
        failure=found.failure,
        accounts=accounts,
        marker=marker,
        states=STATES,
        may=partial(_may, page),
    )


async def _search(page: Page) -> tuple[list[AccountEntry], str | None]:
    """Returns a page of matching accounts, and the next page's marker."""
    text, state = page.query.text("q").lower(), page.query.choice("state", STATES)
    found, marker = list[AccountEntry](), page.query.text("marker") or None
    for _ in range(SEARCHED_MAX // LISTED_PER_CALL):
        listed = await page.client.list_accounts(
            limit=LISTED_PER_CALL if text or state else SHOWN_MAX + 1, marker=marker
        )
        for each in listed.accounts:
            if text in f"{each.name or ''} {each.account} {each.creator or ''}".lower() and state in ("", each.state):
                if len(found) == SHOWN_MAX:
                    return found, found[-1].account
                found.append(each)
        if (marker := listed.next_marker) is None:
            break
    return found, marker


@SECTION.get("/accounts/guardrail", scopes=SCOPES["describe"])
async def show_guardrail(page: Page) -> Response:
    guardrail = await page.client.get_guardrail()
    return page.render("accounts/guardrail.html", guardrail=guardrail, may=partial(_may, page))


async def _account(page: Page) -> AccountEntry:
    """Uses the list, because the scope `accounts` can't describe an account."""
    listed = await page.client.list_accounts(name=page.path["account"])
    if not listed.accounts:
        raise errors.NotFoundException(f"There is no account {page.path['account']}")
    return listed.accounts[0]


@SECTION.get("/accounts/id/{account}", scopes=SCOPES["list"])
async def show_account(page: Page) -> Response:
    account, erasure = await _account(page), None
    if account.closes_at is not None and _may(page, "describe"):
        erasure = (await page.client.describe_account(account=account.account)).erasure
    return page.render("accounts/account.html", account=account, erasure=erasure, may=partial(_may, page))


def _new_name(page: Page) -> str:
    name = page.form.required("name")
    if not re.fullmatch(ACCOUNT_NAME, name) or name.isdigit():
        raise BadInput(
            "A name has up to 63 lower-case letters, digits, dots, hyphens and underscores, and isn't a number."
        )
    return name


def _done(account: str, text: str) -> Done:
    return Done(url("/accounts/id", account), text)


def _creation(found: CreateAccountResponse) -> str:
    if not (found.creator and found.created):
        return "No access key was created."
    return f"Access key {found.creator} created it at {datetime.fromtimestamp(found.created, UTC):%F %T} UTC."


async def _creation_form(page: Page) -> Response:
    return page.render("accounts/new.html")


@change(SECTION, "/accounts/new", form=_creation_form, scopes=SCOPES["create"])
async def create(page: Page) -> Change:
    name, trust_policy = _new_name(page), page.form.text("trust_policy")
    if trust_policy:
        check_new_administrator(trust_policy)

    async def apply() -> Done:
        created = await page.client.create_account(name=name, trust_policy=trust_policy or None)
        location = url("/accounts/id", created.account)
        if not created.is_new:
            return Done(location, "The account already exists.", f"{_creation(created)} Nothing was changed.")
        if created.access_key_id is None or created.secret_access_key is None:
            return Done(location, f"The account is created. Its administrator is {created.role_arn}.")
        secret = {"Account": created.account, "Access key id": created.access_key_id}
        return Done(
            location, "The account is created.", secret=secret | {"Secret access key": created.secret_access_key}
        )

    administrator = "the role admin" if trust_policy else "a root access key"
    impact = Impact(
        target=f"account {name}",
        effect=f"It gets a random id, and {administrator}. Like every account, it can use the region's public keys.",
        undo="Close it. Its name can't be used again.",
    )
    options = {"trust_policy": "trust-policy.json"} if trust_policy else {"save": f"{name}.json"}
    return Change(
        "Create account",
        impact,
        command("account create", name, **options),
        apply,
        Done("/accounts", ""),
        document=trust_policy,
    )


@change(SECTION, "/accounts/id/{account}/name", scopes=SCOPES["name"])
async def give_name(page: Page) -> Change:
    account, name = (await _account(page)).account, _new_name(page)
    return Change(
        "Name account",
        Impact(target=f"account {account}", effect=f"It gets the name {name}.", undo=PERMANENT),
        command("account name", account, name),
        partial(page.client.name_account, account=account, name=name),
        _done(account, "The account has its name."),
    )


@change(SECTION, "/accounts/id/{account}/suspend", scopes=SCOPES["suspend"])
async def suspend(page: Page) -> Change:
    account = await _account(page)

    async def apply() -> Done:
        related = (await page.client.suspend_account(account=account.account)).related_keys
        warning = f"These still work: {', '.join(map(impacts.related_keys, related))}." if related else ""
        return Done(url("/accounts/id", account.account), "The account is suspended.", warning)

    return Change(
        "Suspend",
        impacts.suspend([account]),
        command("account suspend", account.name or account.account),
        apply,
        _done(account.account, ""),
        is_destructive=True,
    )


@change(SECTION, "/accounts/id/{account}/resume")
async def resume(page: Page) -> Change:
    account = await _account(page)
    reference, cancels = account.name or account.account, " Its closure is cancelled." if account.closes_at else ""
    impact = Impact(
        target=f"account {impacts.label(account)}",
        effect=f"All of its earlier access is restored.{cancels}",
        undo="Suspend it again.",
        undo_command=command("account suspend", reference),
        state=account.state,
    )
    return Change(
        "Resume",
        impact,
        command("account resume", reference),
        partial(page.client.resume_accounts, accounts=[account.account]),
        _done(account.account, "The account is active."),
    )


@change(SECTION, "/accounts/id/{account}/close")
async def close(page: Page) -> Change:
    account = await _account(page)
    days = page.form.integer("days", 30, least=7, most=30, label="The waiting period")
    return Change(
        "Close account",
        await impacts.close(page.client, account.account, days),
        command("account close", account.name or account.account, days=days),
        partial(page.client.close_account, account=account.account, pending_window_in_days=days),
        _done(account.account, "The account is suspended, and will be erased after the waiting period."),
        is_destructive=True,
        facts=[("Waiting period", f"{days} days")],
    )
