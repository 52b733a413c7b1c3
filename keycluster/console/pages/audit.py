"""The Audit pages: a search of the account's trail, its timeline and export, one record, and verification."""

import math
import time
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
import trio
from starlette.responses import Response

from keycluster.client import errors
from keycluster.cluster.wire.trail import LookupAttribute, TrailEvent
from keycluster.console.csv_export import csv_response, download
from keycluster.console.failures import attempt
from keycluster.console.formatting import cli, timestamp, url
from keycluster.console.forms import BadInput, Fields
from keycluster.console.page import Page, Section
from keycluster.console.trail import PLACE, collect_events, node_of, pace

SECTION = Section("Audit", "/audit", icon="audit", order=40)

FILTERS: Final = ("key", "principal", "operation", "result", "from", "to")
RESULTS: Final = {"": "Any", "success": "Success", "error": "Any error", "AccessDenied": "Access denied"}
ROWS: Final = 50
EXPORT_MAX: Final = 10_000
EXPORT_S: Final = 30.0
RECORD_S: Final = 10.0
TIMELINE_S: Final = 4.0
TIMELINE_DEFAULT_S: Final = 86_400
COLUMNS_MAX: Final = 60
INTERVALS: Final = (60, 300, 900, 1_800, 3_600, 3 * 3_600, 6 * 3_600, 86_400, 7 * 86_400, 30 * 86_400, 365 * 86_400)
SECOND_MAX: Final = 253_370_764_800
VERIFIED_DAYS: Final = (7, 1, 30, 90, 366)
FIELD_TIME: Final = "%Y-%m-%dT%H:%M"
SERVICES: Final = ("kms", "iam", "sts", "cloudtrail", "keycluster")


@dataclass(frozen=True, slots=True)
class Search:
    """The filters in a page's query."""

    texts: dict[str, str]
    start: float | None
    end: float | None

    @classmethod
    def of(cls, query: Fields) -> "Search":
        """Raises `BadInput`."""
        texts = {name: query.text(name) for name in FILTERS}
        return cls(texts, _second(texts["from"], "From", is_end=False), _second(texts["to"], "To", is_end=True))

    @property
    def arguments(self) -> dict[str, Any]:
        named = {name: self.texts[name] or None for name in ("key", "principal", "operation", "result")}
        return {**named, "start_time": self.start, "end_time": self.end}

    def link(self, path: str, **changes: object) -> str:
        return url(path, **(self.texts | changes))

    def command(self) -> str:
        texts, result = self.texts, self.texts["result"]
        return cli(
            "audit",
            "query",
            PLACE,
            key=texts["key"],
            caller=texts["principal"],
            operation=texts["operation"],
            succeeded=result == "success",
            refused=result == "error",
            error="" if result in ("success", "error") else result,
            since=texts["from"],
            to=timestamp(self.end, f"{FIELD_TIME}:%S") if "T" in texts["to"] else texts["to"],
        )


def _second(text: str, label: str, *, is_end: bool) -> float | None:
    """Parses a day or a minute in UTC. An end includes all of it."""
    if not text:
        return None
    for pattern, length in (("%Y-%m-%d", 86_400), (FIELD_TIME, 60), (f"{FIELD_TIME}:%S", 1)):
        try:
            return datetime.strptime(text, pattern).replace(tzinfo=UTC).timestamp() + (length - 1 if is_end else 0)
        except ValueError:
            continue
    raise BadInput(f"{label} must be a time in UTC, such as 2026-12-20T04:00.")


@SECTION.get("/audit")
async def events(page: Page) -> Response:
    texts = {name: page.query.text(name) for name in FILTERS}
    outcome = await attempt(_events(page))
    results = list((RESULTS | {texts["result"]: RESULTS.get(texts["result"], texts["result"])}).items())
    values = outcome.value or {"found": None}
    return page.render("audit/index.html", failure=outcome.failure, texts=texts, results=results, **values)


@SECTION.get("/audit/more")
async def more_events(page: Page) -> Response:
    """Continues a search whose page ended without a match."""
    return page.render("audit/events.html", **await _events(page))


async def _events(page: Page) -> dict[str, Any]:
    search, token = Search.of(page.query), page.query.text("marker") or None
    found = await node_of(page).lookup_events(**search.arguments, max_results=ROWS, next_token=token)
    return {"search": search, "found": found, "explain": explanation_link, "is_short": len(found.events) < ROWS}


@SECTION.get("/audit/timeline")
async def timeline(page: Page) -> Response:
    search = Search.of(page.query)
    end = time.time() if search.end is None else search.end
    start = max(0.0, min(end, end - TIMELINE_DEFAULT_S if search.start is None else search.start))
    interval = next((each for each in INTERVALS if (end - start) / each <= COLUMNS_MAX), INTERVALS[-1])
    start = max(start, end - interval * COLUMNS_MAX)
    columns = range(math.floor(start / interval) * interval, math.floor(end) + 1, interval)
    filters = search.arguments | {"start_time": search.start or float(columns[0]), "interval_seconds": interval}
    calls, failed, token = Counter[float](), Counter[float](), None
    client, deadline = node_of(page), trio.current_time() + TIMELINE_S
    while True:
        found = await client.lookup_events(**filters, next_token=token)
        for count in found.counts:
            calls[count.start_time] += count.events - count.errors
            failed[count.start_time] += count.errors
        client, token = node_of(page, found.node), found.next_token
        if token is None or trio.current_time() >= deadline:
            break
    pattern = "%Y-%m-%d" if interval >= 86_400 else "%H:%M" if end - start <= 86_400 else "%b %d %H:%M"
    spans = [{"from": timestamp(one, FIELD_TIME), "to": timestamp(one + interval - 1, FIELD_TIME)} for one in columns]
    return page.render(
        "audit/timeline.html",
        labels=[timestamp(column, pattern) for column in columns],
        series={"succeeded": [calls[one] for one in columns], "failed": [failed[one] for one in columns]},
        links=[search.link("/audit", **span) for span in spans],
        start=filters["start_time"] if search.start is None else start,
        interval=interval,
        counted_after=found.searched_until,
    )


@SECTION.get("/audit/export")
async def export(page: Page) -> Response:
    """Downloads the newest matches. If there are more, the file's name says from when on it is complete."""
    kind = page.query.choice("format", ("csv", "json"), "csv")
    found, last = await collect_events(page, Search.of(page.query).arguments, count=EXPORT_MAX, seconds=EXPORT_S)
    name = f"audit-{page.caller.account}" + (f"-only-node-{last.node}" if last.own_files_only else "")
    if last.searched_until is not None:
        name += f"-only-after-{timestamp(last.searched_until, '%Y%m%dT%H%M%SZ')}"
    if kind == "json":
        records = ",\n".join(event.cloud_trail_event for event in found)
        return download(f"{name}.json", f'{{"Records":[\n{records}\n]}}\n', "application/json")
    header = ("time", "operation", "principal", "access key", "resources", "error", "source", "event id")
    rows = (
        (
            timestamp(event.event_time, "%Y-%m-%dT%H:%M:%SZ"),
            event.operation,
            event.principal,
            event.access_key_id,
            " ".join(resource.resource_name for resource in event.resources),
            event.error_code,
            event.source_address,
            event.event_id,
        )
        for event in found
    )
    return csv_response(f"{name}.csv", header, rows)


@SECTION.get("/audit/events/{event_id}")
async def record(page: Page) -> Response:
    event_id, second = page.path["event_id"], page.query.integer("time", 0, most=SECOND_MAX) or None
    attributes = [LookupAttribute(attribute_key="EventId", attribute_value=event_id)]
    filters: dict[str, object] = {"lookup_attributes": attributes, "start_time": second, "end_time": second}
    found, last = await collect_events(page, filters, count=1, seconds=RECORD_S)
    if not found:
        hint = "It may not have been delivered yet." if last.next_token is None else "The search timed out: try again."
        raise errors.NotFoundException(f"No event with this id was found. {hint}")
    event = found[0]
    minute = timestamp(event.event_time, FIELD_TIME)
    return page.render(
        "audit/record.html",
        event=event,
        record=msgspec.json.decode(event.cloud_trail_event),
        explanation=explanation_link(event),
        command=cli("audit", "query", PLACE, operation=event.operation, since=minute, until=f"{minute}:59", json=True),
    )


def explanation_link(event: TrailEvent) -> str:
    """Returns the URL that explains a denied call of one of the account's principals, or ""."""
    if not (event.error_code or "").startswith("AccessDenied") or not (event.principal or "").startswith("arn:"):
        return ""
    fields = msgspec.json.decode(event.cloud_trail_event)
    # The message names the action and resource that were denied, which may not be the operation's name or first key.
    denial = str(fields.get("errorMessage") or "").partition(" to perform: ")[2].split()
    service = event.event_source.partition(".")[0]
    action = denial[0] if denial and denial[0].partition(":")[0] in SERVICES else f"{service}:{event.event_name}"
    resource = event.resources[0].resource_name if event.resources else ""
    if denial[1:3] == ["on", "resource:"] and len(denial) > 3 and denial[3].startswith("arn:"):
        resource = denial[3]
    context = (fields.get("requestParameters") or {}).get("encryptionContext") or {}
    is_session = ":assumed-role/" in (event.principal or "")
    return url(
        "/identities/explain",
        principal=event.access_key_id if is_session else event.principal,
        action=action,
        resource=resource,
        context=[f"{name}={value}" for name, value in context.items()],
    )


@SECTION.get("/audit/verification")
async def verification(page: Page) -> Response:
    days = page.query.integer("days", VERIFIED_DAYS[0], least=1, most=max(VERIFIED_DAYS))
    outcome = await attempt(node_of(page).verify_trail(days=days))
    await pace(page, is_pending=outcome.value is not None and outcome.value.verdict is None)
    since = timestamp(time.time() - (days - 1) * 86_400, "%Y-%m-%d")
    return page.render(
        "audit/verdict.html" if page.is_fragment else "audit/verification.html",
        failure=outcome.failure,
        report=outcome.value,
        days=days,
        choices=sorted({*VERIFIED_DAYS, days}),
        command=cli("audit", "verify", PLACE, since=since),
    )
