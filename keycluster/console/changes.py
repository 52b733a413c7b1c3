"""The one flow through which the console changes anything.

    @change(SECTION, "/keys/{key_id}/disable")
    async def disable(page: Page) -> Change:
        key = page.path["key_id"]
        impact, apply = await impacts.disable(page.client, key), partial(page.client.disable_key, key_id=key)
        return Change("Disable key", impact, command("key disable", key), apply, Done(url("/keys", key), "Disabled."))

The decorated function is a plan: it validates `page.form`, reads, and describes the change. It runs for the review, and
again for the confirmation. The flow calls `apply` only if both runs agree.

- The review makes a dry run of `apply`, and shows the region's refusal or what would change. So a plan predicts
  neither, and `apply` must have no effect besides its calls.
- A POST stores its form as a draft, and always ends in a redirect, so reloading or going back sends nothing.
- A draft is applied at most once.
- The field `seen` is a fingerprint of the state that the user saw, in a form or in the review. If the state differs,
  the review is shown with a warning. The API has no conditional writes, so this leaves a gap of one request.
- The field `confirmed` is a fingerprint of the review. Only a routine change without risks is applied without it.
"""

import hashlib
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial, wraps
from typing import Any, Final

from starlette.responses import Response

from keycluster.client import system
from keycluster.console.drafts import Done, Draft
from keycluster.console.failures import Failure, attempt
from keycluster.console.formatting import fingerprint
from keycluster.console.forms import Fields
from keycluster.console.page import Handler, Page, PageRoute, Section
from keycluster.console.sessions import Notice
from keycluster.reports.impacts import Impact
from keycluster.reports.impacts.previews import preview

REVIEW: Final = "change/review.html"
EXPIRED: Final = Failure(410, "The form has expired", "If you had already confirmed it, check whether it took effect.")
INTERRUPTED: Final = Failure(504, "The request didn't finish", "Check whether it took effect before you repeat it.")
REPEATED: Final = Notice("This form was already submitted, so nothing was changed again.", tone="info")


@dataclass(frozen=True, slots=True, repr=False)
class Change:
    button: str
    impact: Impact
    command: str
    apply: Callable[[], Awaitable[object]]
    """Makes the change. If it returns a `Done`, that replaces `done`."""
    done: Done
    back: str = ""
    """Where Cancel leads, by default to the location of `done`."""
    is_routine: bool = False
    """Whether it neither removes anything nor gives access, so that its form needs no confirmation."""
    is_destructive: bool = False
    facts: Sequence[tuple[str, str]] = ()
    document: str = ""
    """The policy that takes effect."""
    template: str = REVIEW
    values: Callable[[], Awaitable[Mapping[str, Any]]] | None = None
    """Loads further values for `template`."""

    @property
    def seen(self) -> str:
        return fingerprint(self.impact.state)

    @property
    def confirmed(self) -> str:
        return fingerprint([self.seen, self.impact.target, self.impact.warnings, self.facts, self.document])

    def conflicts_with(self, form: Fields) -> bool:
        return form.text("seen", self.seen) != self.seen

    def is_accepted_by(self, form: Fields) -> bool:
        if "confirmed" in form:
            return form.text("confirmed") == self.confirmed
        return self.is_routine and not self.impact.risks and not self.conflicts_with(form)


Plan = Callable[[Page], Awaitable[Change]]


def change(
    section: Section, path: str, *, form: Handler | None = None, is_view: bool = False, scopes: tuple[str, ...] = ()
) -> Callable[[Plan], Plan]:
    """Registers a plan for GET and POST.

    `form` renders the page with the change's form, also after a failure: it then finds the user's input in `page.form`.
    Without it, a link leads straight to the review, and its query has the fields. `is_view` says that the form's
    page also shows the state, and so is open to an auditor.
    """

    def register(plan: Plan) -> Plan:
        for method, handler in (("GET", partial(_show, plan, form)), ("POST", partial(_submit, plan))):
            is_change = method == "POST" or not is_view
            section.routes.append(PageRoute(method, path, wraps(plan)(handler), is_change=is_change, scopes=scopes))
        return plan

    return register


async def _show(plan: Plan, form: Handler | None, page: Page) -> Response:
    page.form = page.query
    if "draft" not in page.query:
        return await form(page) if form is not None else await _review(plan, page) or page.render("error.html")
    if (draft := page.session.drafts.find(page.query.text("draft"), page.location)) is None:
        return page.render("error.html", failure=EXPIRED)
    async with draft.lock:
        done, page.failure, page.form = draft.done, draft.failure, draft.fields.over(page.query)
        if done is not None:
            draft.done = replace(done, secret=None)
            return page.render("change/done.html", done=done)
    if page.failure is None or form is None:
        reviewed = await attempt(_review(plan, page))
        if reviewed.value is not None:
            return reviewed.value
        page.failure = page.failure or reviewed.failure
    return page.render("error.html") if form is None else await form(page)


async def _review(plan: Plan, page: Page) -> Response | None:
    """Returns None, and sets `page.failure`, if the region would refuse. A plan's own template shows that itself."""
    planned = await plan(page)
    tried = await attempt(preview(page.client, planned.apply))
    if tried.value is not None:
        planned = replace(planned, impact=tried.value.corrected(planned.impact))
    elif planned.template == REVIEW:
        page.failure = page.failure or tried.failure
        return None
    values = {} if planned.values is None else await planned.values()
    is_stale = planned.conflicts_with(page.form)
    return page.render(planned.template, change=planned, is_stale=is_stale, tried=tried, **values)


async def _submit(plan: Plan, page: Page) -> Response:
    drafts, name = page.session.drafts, page.query.text("draft") or _name_of(page)
    draft = drafts.find(name, page.location)
    if draft is None and "draft" not in page.query:
        draft = drafts.add(name, Draft(page.location, system.machine_seconds()))
    if draft is not None:
        async with draft.lock:
            if draft.done is None:
                drafts.fill(draft, page.form.over(draft.fields))
                await _advance(plan, page, draft)
            elif page.session.notice is None:
                page.session.notice = REPEATED
        if draft.done is not None and draft.done.secret is None:
            return page.redirect(draft.done.location)
    return page.redirect(page.with_query(draft=name))


def _name_of(page: Page) -> str:
    """Equal submissions of one rendered form have one name. The form's random id keeps it from revealing the fields."""
    salt = page.form.text("form_id") or secrets.token_urlsafe()
    return hashlib.sha256(repr((salt, page.with_query(), page.form.pairs)).encode()).hexdigest()[:32]


async def _advance(plan: Plan, page: Page, draft: Draft) -> None:
    page.form = draft.fields.over(page.query)
    draft.failure = INTERRUPTED  # It stays if the request is cancelled.
    outcome = await attempt(_apply_if_accepted(plan, page))
    draft.failure, draft.done = outcome.failure, outcome.value
    if (done := outcome.value) is not None:
        draft.fields = Fields()
        page.session.notice = Notice(done.text, done.command, "warn" if done.warning else "ok", done.warning)


async def _apply_if_accepted(plan: Plan, page: Page) -> Done | None:
    planned = await plan(page)
    if not planned.is_accepted_by(page.form):
        return None
    result = await planned.apply()
    done = result if isinstance(result, Done) else planned.done
    return replace(done, command=done.command or planned.command)
