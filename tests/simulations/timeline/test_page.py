"""The timeline's HTML page is self-contained, valid, and small enough for a browser."""

import re
from html.parser import HTMLParser

import pytest

from keycluster.cluster.types import MILLISECOND, SECOND
from keycluster.simulations.runs import Failure, RunSpec, SeedReport, Simulator
from keycluster.simulations.timeline.model import make_timeline
from keycluster.simulations.timeline.page import ELEMENTS_MAX, draw_page
from keycluster.simulations.trace import Detail, EventKind, Record

SPEC = RunSpec(Simulator.REGION, 7, 60 * SECOND)
VOID = {"meta", "br", "hr", "img", "input", "link"}


class Page(HTMLParser):
    """Checks that elements are properly nested, and collects them."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.elements: list[tuple[str, dict[str, str | None]]] = []
        self.texts: dict[str, list[str]] = {}
        self.feed(text)
        self.close()
        assert self.open == []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append((tag, dict(attrs)))
        if tag not in VOID:
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append((tag, dict(attrs)))

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        self.texts.setdefault(self.open[-1] if self.open else "", []).append(data)

    def classes(self) -> list[str]:
        return [attributes.get("class") or "" for _, attributes in self.elements]


def page_of(
    *records: tuple[int, str, str, tuple[Detail, ...]], failures: list[Failure] | None = None
) -> tuple[Page, str]:
    kept = [Record(at * MILLISECOND, lane, what, detail) for at, lane, what, detail in records]
    text = draw_page(make_timeline(SeedReport(SPEC, "ab", 60 * SECOND, failures=failures or []), kept))
    return Page(text), text


def test_lanes_and_what_is_in_them() -> None:
    """Terms have colours, spans have details, offending calls stand out, and cut links darken the nodes."""
    page, text = page_of(
        (0, "n1", EventKind.STARTS, ()),
        (1_000, "n1", EventKind.LEADS, (5,)),
        (1_000, "n1", EventKind.SERVES, ()),
        (2_000, "network", EventKind.CUT, ("n1 from n2",)),
        (3_000, "n1", EventKind.PAUSES, ()),
        (4_000, "c1", EventKind.CALL, (3, "Encrypt", "k")),
        (5_000, "c1", EventKind.RETURNS, (3, "ok", "n1")),
        (6_000, "nemesis", EventKind.OFFENCE, ("currency", "call 3", 3)),
    )
    classes = page.classes()
    for css in ("leads t5", "serves", "paused", "cut", "shade", "call ok offends", "offence", "up"):
        assert css in classes
    names = [attributes for _, attributes in page.elements if (attributes.get("class") or "").startswith("name")]
    assert len(names) == 3  # The nemesis's lane exists only because the finding was recorded there.
    [lead] = [attributes for _, attributes in page.elements if attributes.get("class") == "leads t5"]
    assert lead["x"] == "1.6667%"
    assert "n1: leads in term 5\n1.0000 s to 60.0000 s (59.00 s)" in text


def test_it_needs_nothing_from_elsewhere() -> None:
    """It has no URL but SVG's namespace, and no external file or import, so it opens without a network."""
    _, text = page_of((0, "n1", EventKind.STARTS, ()))
    assert re.findall(r"https?://[^\s\"']+", text) == ["http://www.w3.org/2000/svg"]
    assert not re.search(r"<link|\bsrc=|@import|url\((?!#)|fetch\(|XMLHttp", text)


def test_what_a_trace_says_is_text() -> None:
    """Names and messages come from clients and their peers, so they must be escaped."""
    nasty = "</title></script><script>alert(1)</script>\"'&"
    page, text = page_of(
        (0, nasty, EventKind.STARTS, (nasty,)),
        (1, nasty, nasty, (nasty,)),
        (2, "c1", EventKind.CALL, (3, nasty, nasty)),
        (3, "c1", EventKind.RETURNS, (3, nasty)),
        (4, "network", EventKind.CUT, (nasty,)),
        (5, "nemesis", EventKind.FAULT, (nasty, nasty, 60 * SECOND)),
        (6, "nemesis", EventKind.OFFENCE, (nasty, nasty)),
        failures=[Failure(nasty, nasty)],
    )
    assert text.count("<script") == text.count("</script") == 1
    assert [tag for tag, _ in page.elements].count("script") == 1
    assert any(nasty in data for data in page.texts["title"])


@pytest.mark.nightly
def test_fifty_thousand_records_are_thinned() -> None:
    """Merged records are counted. Findings and their surroundings are never merged."""
    calls = 24_000
    records: list[tuple[int, str, str, tuple[Detail, ...]]] = [
        (0, f"n{number}", EventKind.STARTS, ()) for number in range(1, 6)
    ]
    for number in range(calls):
        client, at = f"c{number % 30}", number * 60_000 // calls
        records += [
            (at, client, EventKind.CALL, (number, "Encrypt", "k")),
            (at + 1, client, EventKind.RETURNS, (number, "ok", "n1")),
        ]
    records.append(
        (30_000, "nemesis", EventKind.OFFENCE, ("currency", "found", 12_000, 3, 33))
    )  # The last two in one lane.
    page, text = page_of(*sorted(records, key=lambda record: record[0]))
    drawn = page.classes()
    assert len(page.elements) < ELEMENTS_MAX * 3
    assert len(text) < 4_000_000
    assert drawn.count("call ok offends") == 3
    assert drawn.count("call ok") < ELEMENTS_MAX
    assert "7 others" in text
    assert "more</title>" in text


@pytest.mark.nightly
def test_calls_of_any_finding_stay_apart() -> None:
    """That includes the tenth finding, around which the drawing is as coarse as elsewhere."""
    records: list[tuple[int, str, str, tuple[Detail, ...]]] = [
        (at, f"c{at % 9}", what, detail)
        for at in range(30_000)
        for what, detail in ((EventKind.CALL, (at, "Encrypt", "k")), (EventKind.RETURNS, (at, "ok", "n1")))
    ]
    records += [(number * 100, "nemesis", EventKind.OFFENCE, ("currency", "found", number)) for number in range(9)]
    records.append((29_999, "nemesis", EventKind.OFFENCE, ("currency", "found", 20_000, 20_009, 20_018)))
    page, _ = page_of(*sorted(records, key=lambda record: record[0]))
    assert page.classes().count("call ok offends") == 12


def test_a_run_without_records_is_a_page_too() -> None:
    """This is a run that died immediately."""
    page, _ = page_of(failures=[Failure("exception", "at once")])
    assert any("at once" in data for data in page.texts["li"])
