"""The Access review page: the findings for the whole account, each principal's keys, and the CSV export."""

from collections.abc import Sequence
from typing import Final, cast

import trio
from starlette.responses import Response

from keycluster.console.counts import Selection
from keycluster.console.csv_export import csv_response
from keycluster.console.formatting import cli, url
from keycluster.console.forms import BadInput
from keycluster.console.page import Page, Section
from keycluster.console.review_jobs import ReviewJobs
from keycluster.reports.principal_names import selector
from keycluster.reports.text_search import exact_first
from keycluster.review.findings import CSV_COLUMNS, KINDS, AccessReview, counted_items, csv_rows, described

SECTION = Section("Access review", "/review", icon="shield", order=35)

ROWS_PER_PAGE: Final = 50
KEYS_SHOWN_MAX: Final = 200
DETAILS_SHOWN_MAX: Final = 50
POLL_S: Final = 1.0


@SECTION.get("/review")
async def show(page: Page) -> Response:
    job = _jobs(page).of(page)
    if job is not None and job.is_running and page.is_fragment:
        await trio.sleep(POLL_S)  # The browser requests the next fragment immediately.
    review, values = None if job is None else job.result, dict[str, object]()
    if review is not None:
        found = {kind: Selection(counted_items(review.findings, kind), url("/review", view=kind)) for kind in KINDS}
        first = next((kind for kind in KINDS if found[kind].rows), "principals")
        view, search = page.query.choice("view", (*KINDS, "principals"), first), page.query.text("q").lower()
        is_selected = selector(search, own_account=review.account)
        rows: Sequence[object] = (
            exact_first(
                (each for each in review.principals if is_selected(each.principal)), search, lambda each: each.principal
            )
            if view == "principals"
            else [one for one in found[view].rows if search in f"{one} {review.aliases.get(one[0].subject)}".lower()]
        )
        start = page.query.integer("start", 0)
        values = {
            "view": view,
            "details_max": DETAILS_SHOWN_MAX,
            "counts": {kind: found[kind].count for kind in KINDS},
            "rows": rows[start : start + ROWS_PER_PAGE],
            "next_start": start + ROWS_PER_PAGE if start + ROWS_PER_PAGE < len(rows) else None,
        }
    template = "review/report.html" if page.is_fragment else "review/index.html"
    return page.render(
        template,
        failure=None,
        job=job,
        review=review,
        kinds=KINDS,
        command=cli("account", "review", account=page.audited or None),
        **values,
    )


@SECTION.get("/review/start")
async def start(page: Page) -> Response:
    """A GET, because a review only reads."""
    _jobs(page).start(page)
    return page.redirect(url("/review"))


@SECTION.get("/review/principal")
async def show_principal(page: Page) -> Response:
    review, arn = _finished(page), page.query.text("arn")
    principal = next((each for each in review.principals if each.principal == arn), None)
    if principal is None:
        raise BadInput("The review has no such principal.")
    command = cli("account", "review", principal=arn)
    values = {"described": described, "keys_max": KEYS_SHOWN_MAX, "command": command}
    return page.render("review/principal.html", review=review, principal=principal, failure=None, **values)


@SECTION.get("/review/export")
async def export(page: Page) -> Response:
    review = _finished(page)
    name = f"access-review-{review.account}-{review.region}.csv"
    return await trio.to_thread.run_sync(csv_response, name, CSV_COLUMNS, csv_rows(review))


def _jobs(page: Page) -> ReviewJobs:
    return cast(ReviewJobs, page.request.app.state.reviews)


def _finished(page: Page) -> AccessReview:
    job = _jobs(page).of(page)
    if job is None or job.result is None:
        raise BadInput("This session has no finished review. Run one on the page Access review.")
    return job.result
