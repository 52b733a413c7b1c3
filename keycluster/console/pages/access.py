"""The pages "Who can use this key" and "Key policy"."""

from collections import Counter
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from starlette.responses import Response

from keycluster.cluster.authorisation.policy_problems import located, statement_lines
from keycluster.cluster.policies import LOCKED_OUT
from keycluster.cluster.wire.access import (
    ALLOWED,
    CONDITIONAL,
    AccessDecision,
    ActionAccess,
    PrincipalAccess,
    Statement,
)
from keycluster.cluster.wire.arn import account_of, resource_of
from keycluster.cluster.wire.errors import MalformedPolicyDocumentException
from keycluster.console.changes import Change, change
from keycluster.console.drafts import Done
from keycluster.console.failures import attempt
from keycluster.console.formatting import cli, editable_policy, pretty_json, url
from keycluster.console.key_header import KeyHeader, load_key_header
from keycluster.console.page import Page, Section
from keycluster.reports import access_reports
from keycluster.reports.access_paths import AccessPath
from keycluster.reports.impacts import keys as impacts
from keycluster.reports.recent_calls import recent_calls
from keycluster.reports.role_chains import OUTSIDE
from keycluster.reports.text_search import exact_first

SECTION = Section("Access", "/keys")

ROWS_PER_PAGE: Final = 50
CHANGES_SHOWN_MAX: Final = 200
VIEWS: Final = {"main": "Main actions", "use": "Cryptographic actions", "all": "All actions"}
_UNCHECKED: Final = "The risks of the new policy weren't checked."
_MAIN: Final = (
    "Encrypt",
    "Decrypt",
    "ReEncryptFrom",
    "GenerateDataKey",
    "Sign",
    "Verify",
    "GenerateMac",
    "VerifyMac",
    "Decapsulate",
    "DeriveSharedSecret",
    "DescribeKey",
    "CreateGrant",
    "PutKeyPolicy",
    "DisableKey",
    "ScheduleKeyDeletion",
)
_USE: Final = (
    "Encrypt",
    "Decrypt",
    "ReEncrypt",
    "Generate",
    "Sign",
    "Verify",
    "Derive",
    "Encaps",
    "Decaps",
    "GetPublic",
)
_TYPES: Final = {
    "root": "Account root",
    "user": "User",
    "role": "Role",
    "service": "Service",
    "session": "Role session",
    "external": "In another account",
    "account": "Another account",
    "anyone": "Any account that isn't listed",
    "provider": "Identity provider",
    "token": "Holder of an identity token",
    "anchor": "Trust anchor",
    "certificate": "Holder of a certificate",
    "service principal": "Service",
}

Party = PrincipalAccess | AccessPath


@dataclass(frozen=True, slots=True)
class Links:
    """Names principals, statements and grants, and finds their pages."""

    key_id: str
    account: str

    def name(self, row: Party) -> str:
        if row.type == "anyone":
            return "Anyone"
        return account_of(row.principal) if row.type == "account" else resource_of(row.principal)

    def kind(self, row: Party) -> str:
        return f"In account {account_of(row.principal)}" if row.type == "external" else _TYPES[row.type]

    def principal(self, row: Party) -> str:
        """Returns the URL of a user or role of the key's account, or ""."""
        path = row.principal.split("/")
        if row.type == "session":
            return url("/identities/roles", path[1])
        section = {"user": "users", "role": "roles", "service": "roles"}.get(row.type)
        return url("/identities", section, path[-1]) if section else ""

    def role(self, arn: str) -> PrincipalAccess:
        """Returns the entry for a role of a path."""
        if account_of(arn) != self.account:
            kind = "external" if "role/" in arn else "account" if arn.startswith("arn:") else "anyone"
            kind = "service principal" if kind == "anyone" and arn != "*" else kind
        else:
            kind = "session" if ":assumed-role/" in arn else "role"
        return PrincipalAccess(principal=arn, type=kind, access=())

    def source(self, row: Party | None, statement: Statement | None, grant: str | None) -> tuple[str, str]:
        """Returns the label and the URL of a statement or grant. Both are empty if there is neither."""
        if statement is None:
            href = f"{url('/keys', self.key_id, 'grants', grant_id=grant)}#grant-{grant}"
            return (f"grant {grant[:12]}…", href) if grant else ("", "")
        place = f"statement {statement.number}" + (f" ({statement.sid})" if statement.sid else "")
        name = statement.policy_name
        if statement.policy_type == "key policy":
            return f"key policy, {place}", f"{url('/keys', self.key_id, 'policy')}#statement-{statement.number}"
        if statement.policy_type in ("trust policy", "guardrail"):
            return f"{statement.policy_type}, {place}", ""
        inline, _, group = name.partition(" of group ")
        if name.startswith("arn:"):
            href = url("/identities/policies/view", arn=name)
            name = name.rpartition("/")[2] + (f" of group {statement.group}" if statement.group else "")
        else:
            owner = url("/identities/groups", group) if group else "" if row is None else self.principal(row)
            href = owner and f"{owner}#policy-{inline}"
        return f"{statement.policy_type} {name}, {place}", href


@dataclass(frozen=True, slots=True)
class Row:
    entry: Party
    direct: tuple[ActionAccess, ...]
    paths: list[AccessPath]

    def cell(self, action: str) -> tuple[AccessDecision | None, int]:
        """Returns the direct decision, with its index in `direct`."""
        found = ((one.decision, place) for place, one in enumerate(self.direct) if action in one.actions)
        return next(found, (None, 0))

    def path(self, action: str) -> int | None:
        """Returns the index of the best path to the action."""
        places = [place for place, path in enumerate(self.paths) if action in path.actions]
        return min(places, key=lambda place: self.paths[place].access != ALLOWED, default=None)

    @property
    def best(self) -> str:
        """The principal's highest level of access, or "" if it has none."""
        levels = {*(one.decision.access for one in self.direct), *(path.access for path in self.paths)}
        return ALLOWED if ALLOWED in levels else CONDITIONAL if CONDITIONAL in levels else ""


@SECTION.get("/keys/{key_id}/access")
async def who_can_use(page: Page) -> Response:
    key_id, view = page.path["key_id"], page.query.choice("view", VIEWS, "main")
    header = None if page.is_fragment else await load_key_header(page)
    if not page.is_fragment and "part" not in page.query:
        return page.render("access/matrix.html", header=header, tab="Access", views=list(VIEWS.items()), view=view)
    search, everybody = page.query.text("principal"), "all" in page.query
    report = await access_reports.key_access(page.client, key_id, principal_filter=search or None, include_denied=True)
    columns = [action for action in report.actions if _is_shown(action.removeprefix("kms:"), view)]
    rows = exact_first(_rows(report), search, lambda row: row.entry.principal)
    listed = [row for row in rows if everybody or row.best]
    start = page.query.integer("start", 0)
    return page.render(
        "access/matrix_table.html" if page.is_fragment else "access/matrix_page.html",
        header=header,
        tab="Access",
        links=Links(key_id, page.caller.account),
        columns=columns,
        rows=listed[start : start + ROWS_PER_PAGE],
        report=report,
        exposures=access_reports.current_exposures(report),
        escalations=sorted(report.escalations, key=lambda path: (path.type not in OUTSIDE, path.principal)),
        shown_max=CHANGES_SHOWN_MAX,
        counts=Counter(row.best for row in rows),
        outside=sum(row.entry.type in OUTSIDE and bool(row.best) for row in rows),
        next_start=start + ROWS_PER_PAGE if start + ROWS_PER_PAGE < len(listed) else None,
        command=cli("key", "access", key_id, principal=search, all=everybody),
    )


def _is_shown(action: str, view: str) -> bool:
    return view == "all" or (action in _MAIN if view == "main" else action.startswith(_USE))


def _rows(report: access_reports.KeyAccessReport) -> list[Row]:
    """Returns a row for each principal. Those outside the account come first, so that no later page hides them."""
    rows = [Row(entry, entry.access, []) for entry in report.principals]
    by_principal = {row.entry.principal: row for row in rows}
    for path in report.paths:
        if path.principal not in by_principal:
            rows.append(by_principal.setdefault(path.principal, Row(path, (), [])))
        by_principal[path.principal].paths.append(path)
    return sorted(rows, key=lambda row: row.entry.type not in OUTSIDE)


async def show_policy(page: Page) -> Response:
    """Shows the editor. After a failure it has the user's text again."""
    current, problem = await attempt(_current_policy(page)), None
    if page.failure is not None:
        text = page.form.raw("policy")
        if page.failure.code == MalformedPolicyDocumentException.__name__ and LOCKED_OUT not in page.failure.message:
            problem = located(text, MalformedPolicyDocumentException(page.failure.message))
    elif current.failure is not None and not current.failure.is_denied:
        return page.render("error.html", failure=current.failure)
    else:
        text = editable_policy(current.value or "")
    values = await _editor(page, current.value, text) | {"problem": problem}
    return page.render("access/policy.html", failure=current.failure, change=None, **values)


@change(SECTION, "/keys/{key_id}/policy", form=show_policy, is_view=True)
async def edit_policy(page: Page) -> Change:
    """The review is the editor with a preview."""
    key_id, text = page.path["key_id"], page.form.raw("policy")
    impact = await impacts.replace_policy(page.client, key_id)
    preview = await attempt(access_reports.policy_preview(page.client, key_id, text))
    found = preview.value
    risks = (_UNCHECKED,) if found is None else tuple(access_reports.policy_risks(found))

    async def values() -> dict[str, object]:
        problem, calls = found and found.error, None
        if found is not None and problem is None:
            calls = await attempt(recent_calls(page.client, found.key_arn, text))
        editor = await _editor(page, impact.previous or None, text)
        return editor | {"preview": preview, "problem": problem, "calls": calls}

    return Change(
        "Save policy",
        replace(impact, risks=risks),
        cli("key", "put-policy", key_id, "policy.json"),
        partial(page.client.put_key_policy, key_id=key_id, policy=text),
        Done(url("/keys", key_id, "policy"), "The key policy is saved."),
        document=text,
        template="access/policy.html",
        values=values,
    )


async def _current_policy(page: Page) -> str:
    return (await page.client.get_key_policy(key_id=page.path["key_id"])).policy or ""


async def _editor(page: Page, current: str | None, text: str) -> dict[str, Any]:
    key_id, stored = page.path["key_id"], pretty_json(current or "")
    header = await attempt(load_key_header(page))  # The user's text is shown even if the key is gone.
    return dict(  # noqa: C408
        header=header.value or KeyHeader(key_id, None, header.failure, (), None),
        tab="Policy",
        key_id=key_id,
        links=Links(key_id, page.caller.account),
        text=text,
        current=current,
        stored=stored.split("\n") if stored else [],
        statements=statement_lines(stored),
        direction=access_reports.direction,
        changes_max=CHANGES_SHOWN_MAX,
        preview=None,
        problem=None,
        calls=None,
    )
