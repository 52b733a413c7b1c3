"""Operators' pages for the region's accounts, their rates and rate limits, and its guardrail.

Under a quorum, a change that affects custody fails until officers have approved it, and is then confirmed again.
"""

from datetime import UTC, datetime
from functools import partial
from typing import Final

from starlette.responses import Response

from keycluster.client import errors
from keycluster.cluster.wire.account_names import is_account_name
from keycluster.cluster.wire.admin import BUSIEST_SECONDS, RATE_LIMIT_MAX, AccountEntry, CreateAccountResponse
from keycluster.console.changes import Change, change
from keycluster.console.drafts import Done
from keycluster.console.failures import attempt
from keycluster.console.formatting import url
from keycluster.console.forms import BadInput
from keycluster.console.page import Page, Section
from keycluster.console.policy_risks import administrator_risks
from keycluster.console.region_health import region_health
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import PERMANENT, Impact
from keycluster.reports.impacts import accounts as impacts
from keycluster.reports.text_search import matcher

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
    "limit": ("daily",),
    "resume": (),
    "close": (),
}
"""The limited scopes that allow each step."""
STATES: Final = ("Active", "Suspended", "Closing", "Erasing", "Closed")


def _may(page: Page, step: str) -> bool:
    return not page.caller.scope or page.caller.page_scope in SCOPES[step]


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
    is_match, exact = matcher(text), list[AccountEntry]()
    if is_account_name(name := "-".join(text.split())):  # The list is ordered by id, so it may be on any page.
        exact = [each for each in (await page.client.list_accounts(name=name)).accounts if state in ("", each.state)]
    found += () if marker else exact
    for _ in range(SEARCHED_MAX // LISTED_PER_CALL):
        listed = await page.client.list_accounts(
            limit=LISTED_PER_CALL if text or state else SHOWN_MAX + 1, marker=marker
        )
        for each in listed.accounts:
            words = f"{each.name or ''} {each.account} {each.creator or ''}"
            if is_match(words) and state in ("", each.state) and all(each.account != one.account for one in exact):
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


@SECTION.get("/accounts/busiest", scopes=SCOPES["describe"])
async def show_busiest(page: Page) -> Response:
    status = (await region_health(page.session.client)).newest
    busiest = None if status is None else status.busiest
    return page.render("accounts/busiest.html", busiest=busiest, seconds=BUSIEST_SECONDS, may=partial(_may, page))


@SECTION.get("/accounts/rate-limit", scopes=SCOPES["describe"])
async def show_default_rate(page: Page) -> Response:
    rate = await _default_rate(page)
    return page.render("accounts/rate_limit.html", rate=rate, rate_max=RATE_LIMIT_MAX, may=partial(_may, page))


async def _default_rate(page: Page) -> int | None:
    return (await page.client.list_accounts(limit=1)).default_calls_per_second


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
    return page.render(
        "accounts/account.html", account=account, erasure=erasure, rate_max=RATE_LIMIT_MAX, may=partial(_may, page)
    )


def _new_name(page: Page) -> str:
    name = page.form.required("name")
    if not is_account_name(name):
        raise BadInput(
            "A name has up to 63 lower-case letters, digits, dots, hyphens and underscores, and isn't a number."
        )
    return name


def _done(account: str, text: str) -> Done:
    return Done(url("/accounts/id", account), text)


def _creation(found: CreateAccountResponse) -> str:
    if not (found.creator and found.created):
        return "No access key was created."
    return f"{found.creator} created it at {datetime.fromtimestamp(found.created, UTC):%F %T} UTC."


async def _creation_form(page: Page) -> Response:
    return page.render("accounts/new.html")


@change(SECTION, "/accounts/new", form=_creation_form, scopes=SCOPES["create"])
async def create(page: Page) -> Change:
    name, trust_policy = _new_name(page), page.form.text("trust_policy")
    risks = administrator_risks(trust_policy) if trust_policy else ()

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
        undo=f"{PERMANENT} You can close the account, but its name can't be used again.",
        risks=risks,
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
        undo="" if account.closes_at else "Suspend it again.",
        undo_command="" if account.closes_at else command("account suspend", reference),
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


def _new_rate(page: Page) -> int:
    """An empty field means no limit. A typed 0 is rejected: the API would remove the limit, not stop the calls."""
    return page.form.integer("calls_per_second", 0, least=1, most=RATE_LIMIT_MAX, label="The rate limit")


def _rate_command(rate: int | None, *account: str) -> str:
    return command("account quota", *account, all_accounts=not account, calls_per_second=rate or "none")


def _rate_impact(target: str, effect: str, previous: int | None, *account: str) -> Impact:
    undo = f"Set it to {previous:,} again." if previous else "Remove the limit."
    return Impact(
        target=target, effect=effect, undo=undo, undo_command=_rate_command(previous, *account), state=previous
    )


@change(SECTION, "/accounts/id/{account}/rate-limit", scopes=SCOPES["limit"])
async def limit_rate(page: Page) -> Change:
    account, rate = await _account(page), _new_rate(page)
    effect = (
        f"Cryptographic calls with its keys beyond {rate:,} a second are throttled, whoever makes them."
        if rate
        else "It has no limit of its own, so the limit for all accounts applies, if there is one."
    )
    previous = None if account.has_default_rate_limit else account.calls_per_second
    return Change(
        "Set the rate limit" if rate else "Remove the rate limit",
        _rate_impact(f"account {impacts.label(account)}", effect, previous, account.account),
        _rate_command(rate, account.account),
        partial(page.client.set_account_quota, account=account.account, calls_per_second=rate),
        _done(account.account, "The rate limit is saved." if rate else "The account's own rate limit is removed."),
    )


@change(SECTION, "/accounts/rate-limit/set", scopes=SCOPES["limit"])
async def limit_all_rates(page: Page) -> Change:
    rate = _new_rate(page)
    effect = (
        f"Cryptographic calls with one account's keys beyond {rate:,} a second are throttled, whoever makes them."
        if rate
        else "Their calls aren't limited."
    )
    target = "each account without a limit of its own, including future accounts"
    return Change(
        "Set the rate limit" if rate else "Remove the rate limit",
        _rate_impact(target, effect, await _default_rate(page)),
        _rate_command(rate),
        partial(page.client.set_default_rate_limit, calls_per_second=rate),
        Done("/accounts/rate-limit", "The rate limit is saved." if rate else "The rate limit is removed."),
    )
