"""Parses the patches of planted bugs and their headers.

A patch starts with `Name: value` lines, as in an email, followed by an empty line and the diff. `git apply` skips the
header.

    What:       the mistake, in one sentence
    Rule:       the rule that it breaks, from design.md, the Raft dissertation or another of our documents
    In:         a file and a definition that the patch changes; one line for each
    Simulator:  core, region or linked
    Checkers:   the checkers expected to find it; any one is enough
    Seeds:      the most seeds needed to find it, starting from seed 1
    Kinds:      the only kinds of fault to draw; by default the simulator's usual runs are used
    Nodes, Time, Operations: as in `RunSpec`, if they differ from the usual values. Regions default to 20
                operations per second, since more are slow and few bugs need them
    Before:     `unpatched` makes upgrades start from the code without the patch
    Note:       any further information
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from keycluster.cluster.types import SECOND
from keycluster.simulations.faults import FaultKind
from keycluster.simulations.runs import RunSpec, Simulator

FOLDER = Path(__file__).parent

REGION_OPERATIONS_PER_S = 20.0

_ONCE = ("What", "Rule", "Simulator", "Checkers", "Seeds", "Kinds", "Nodes", "Time", "Operations", "Before", "Note")
_NEEDED = ("What", "Rule", "Simulator", "Checkers", "Seeds")


class PatchMalformed(ValueError):
    """A patch's header has a missing, unknown or invalid line."""


@dataclass(frozen=True, slots=True)
class Place:
    """A definition that a patch changes: a function, or the statements of a class or module around its functions."""

    path: str
    definition: str


@dataclass(frozen=True, slots=True)
class PlantedBug:
    name: str
    what: str
    rule: str
    places: tuple[Place, ...]
    simulator: Simulator
    checkers: tuple[str, ...]
    seeds_max: int
    kinds: tuple[FaultKind, ...] | None
    nodes: int | None
    time_ns: int
    operations_per_s: float | None
    is_in_newer_release: bool
    note: str
    patch: str = field(repr=False)
    """The content of the patch file."""

    def spec(self, seed: int, original: Path) -> RunSpec:
        """Returns the spec of one seed's run. `original` is a copy of the package without the bug."""
        return RunSpec(
            self.simulator,
            seed,
            self.time_ns,
            kinds=self.kinds,
            nodes=self.nodes,
            operations_per_s=self.operations_per_s,
            before=str(original) if self.is_in_newer_release else None,
        )


def all_bugs() -> tuple[PlantedBug, ...]:
    """All bugs, sorted by name."""
    return tuple(read_bug(path) for path in sorted(FOLDER.glob("*.patch")))


def read_bug(path: Path) -> PlantedBug:
    """Parses a patch file. Raises `PatchMalformed`."""
    text = path.read_text()
    head, places = _parse_head(path.stem, text)
    try:
        simulator = Simulator(head["Simulator"])
        usual_rate = REGION_OPERATIONS_PER_S if simulator is Simulator.REGION else None
        kinds = tuple(FaultKind(kind) for kind in head["Kinds"].split()) if "Kinds" in head else None
        return PlantedBug(
            name=path.stem,
            what=head["What"],
            rule=head["Rule"],
            places=tuple(places),
            simulator=simulator,
            checkers=tuple(head["Checkers"].split(", ")),
            seeds_max=int(head["Seeds"]),
            kinds=kinds,
            nodes=int(head["Nodes"]) if "Nodes" in head else None,
            time_ns=int(float(head["Time"]) * SECOND) if "Time" in head else simulator.time_ns,
            operations_per_s=float(head["Operations"]) if "Operations" in head else usual_rate,
            is_in_newer_release=_is_in_newer_release(head.get("Before")),
            note=head.get("Note", ""),
            patch=text,
        )
    except ValueError as error:
        raise PatchMalformed(f"{path.name}: {error}") from None


def _is_in_newer_release(before: str | None) -> bool:
    if before not in (None, "unpatched"):
        raise ValueError(f"upgrades begin at the unpatched code, not at {before}")
    return before is not None


def _parse_head(name: str, text: str) -> tuple[dict[str, str], Sequence[Place]]:
    head: dict[str, str] = {}
    places: list[Place] = []
    for line in text.partition("\n\n")[0].splitlines():
        field_name, colon, value = line.partition(": ")
        if field_name == "In":
            path, _, definition = value.partition(" ")
            places.append(Place(path, definition))
        elif not colon or field_name not in _ONCE or field_name in head:
            raise PatchMalformed(f"{name}: {line!r} doesn't belong into a head")
        else:
            head[field_name] = value
    missing = [field_name for field_name in _NEEDED if field_name not in head]
    if missing or not places:
        raise PatchMalformed(f"{name}: its head lacks {', '.join(missing) or 'In'}")
    return head, places
