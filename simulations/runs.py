"""The specification and the report of a run, shared by both simulators, the command line and campaigns.

A `RunSpec` fully determines a run: with the same code it produces the same trace, byte for byte. It is serialised as
JSON for worker processes, other machines and replay files.
"""

import json
import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any, Self

import msgspec

from keycluster.cluster.types import MILLISECOND, SECOND
from keycluster.simulations.faults import Fault, FaultKind

FORMAT = 1
"""The version of the JSON format."""

TIME_NS_MIN, TIME_NS_MAX = MILLISECOND, 10_000_000 * SECOND
NODES_MAX = 9  # The same limit as in `keycluster dev`. Faults can add more nodes.
CLIENTS_MAX = 100
OPERATIONS_PER_S_MIN, OPERATIONS_PER_S_MAX = 0.001, 10_000.0
NO_REPLAY_FILE = "this is no replay file"


class Simulator(StrEnum):
    CORE = "core"
    REGION = "region"
    LINKED = "linked"
    """Two linked regions, each simulated as in `REGION`."""
    TORTURE = "torture"
    """Real processes instead of a simulator. The same seed gives the same faults, but never the same run."""

    @property
    def time_ns(self) -> int:
        """The default duration of a run's fault phase."""
        return 20 * SECOND if self in (Simulator.REGION, Simulator.LINKED) else 60 * SECOND


class SpecMalformed(ValueError):
    """The specification is invalid. The message says why."""


@dataclass(frozen=True, slots=True)
class RunSpec:
    """The parameters that determine a run. Values that are None are drawn from the seed."""

    simulator: Simulator
    seed: int
    time_ns: int
    """The duration of the fault phase. The liveness and quiescence checks follow it."""
    kinds: tuple[FaultKind, ...] | None = None
    """The kinds of fault to draw from. None means all that the simulator supports, and empty means no faults."""
    nodes: int | None = None
    """The number of founding voters."""
    clients: int | None = None
    operations_per_s: float | None = None
    """The total rate of all clients, in operations per simulated second."""
    faults: tuple[Fault, ...] | None = None
    """An explicit schedule, such as a shrunk one, to use instead of drawing one."""
    before: str | None = None
    """The directory with a checkout of the release that upgrades start from. If None, they start from the current code,
    limited to an older region version."""

    def with_faults(self, faults: Iterable[Fault]) -> RunSpec:
        return replace(self, faults=tuple(faults))

    def require_supported(self, supported: Iterable[FaultKind]) -> None:
        """Raises `SpecMalformed` if the simulator doesn't support all of the faults."""
        asked = {*(self.kinds or ()), *(fault.kind for fault in self.faults or ())}
        beyond = sorted(asked.difference(supported))
        if beyond:
            raise SpecMalformed(f"the simulator {self.simulator} has no faults of kind {', '.join(beyond)}")

    def to_json(self) -> str:
        """Returns the specification as one line of JSON."""
        return json.dumps(
            {
                "format": FORMAT,
                "simulator": self.simulator.value,
                "seed": self.seed,
                "time_ns": self.time_ns,
                "kinds": None if self.kinds is None else [kind.value for kind in self.kinds],
                "nodes": self.nodes,
                "clients": self.clients,
                "operations_per_s": self.operations_per_s,
                "faults": None if self.faults is None else [fault.to_json() for fault in self.faults],
                **({} if self.before is None else {"before": self.before}),
            }
        )

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Parses the output of `to_json`. Raises `SpecMalformed`."""
        value = json_object(text)
        if "format" not in value:
            raise SpecMalformed(f"{NO_REPLAY_FILE}: it has no format")
        if value.pop("format") != FORMAT:
            raise SpecMalformed("this replay file was written by another version of keycluster")
        if value.keys() | {"before"} != set(cls.__slots__):
            raise SpecMalformed(f"{NO_REPLAY_FILE}: it has {', '.join(sorted(value))}")
        try:
            spec = msgspec.convert(value, cls)
        except msgspec.ValidationError as error:
            raise SpecMalformed(f"{NO_REPLAY_FILE}: {error}") from None
        spec._require_ranges()
        return spec

    def _require_ranges(self) -> None:
        """Validates ranges. Simulators trust their input, and would fail in arbitrary ways with zero nodes or zero
        time."""
        ranges: list[tuple[str, float | None, float, float]] = [
            ("seed", self.seed, 0, math.inf),
            ("time_ns", self.time_ns, TIME_NS_MIN, TIME_NS_MAX),
            ("nodes", self.nodes, 1, NODES_MAX),
            ("clients", self.clients, 1, CLIENTS_MAX),
            ("operations_per_s", self.operations_per_s, OPERATIONS_PER_S_MIN, OPERATIONS_PER_S_MAX),
        ]
        for place, fault in enumerate(self.faults or ()):
            name = f"faults[{place}]"
            ranges += [
                (f"{name}.number", fault.number, 0, math.inf),
                (f"{name}.at_ns", fault.at_ns, 0, TIME_NS_MAX),
                (f"{name}.for_ns", fault.for_ns, 0, TIME_NS_MAX),
                (f"{name}.strength", fault.strength, 0, 1),
                (f"{name}.seed", fault.seed, 0, math.inf),
            ]
        for name, value, least, most in ranges:
            if value is not None and not least <= value <= most:
                bounds = f"{least:,} or more" if most == math.inf else f"{least:,} to {most:,}"
                raise SpecMalformed(f"no run can be made from this: {name} is {value:,}, not {bounds}")


def json_object(text: str) -> dict[str, Any]:
    """Parses a JSON object. Raises `SpecMalformed` for any other text."""
    try:
        value = json.loads(text)
    except ValueError, RecursionError:
        raise SpecMalformed(f"{NO_REPLAY_FILE}: it isn't JSON") from None
    if not isinstance(value, dict):
        raise SpecMalformed(f"{NO_REPLAY_FILE}: it isn't a JSON object")
    return value


@dataclass(frozen=True, slots=True)
class Failure:
    """A checker's finding."""

    checker: str
    """The checker's short name, as used in the headers of planted bugs."""
    message: str
    at_ns: int | None = None
    """The simulated time of the finding, or None if it was found at the end of the run."""

    def to_json(self) -> dict[str, Any]:
        return {"checker": self.checker, "message": self.message, "at_ns": self.at_ns}

    @classmethod
    def from_json(cls, value: dict[str, Any]) -> Self:
        """Parses the output of `to_json`. Raises `TypeError` for malformed input."""
        return cls(**value)


@dataclass(slots=True)
class SeedReport:
    """The result of a run."""

    spec: RunSpec
    trace_sha256: str = ""
    simulated_ns: int = 0
    wall_s: float = 0.0
    events: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    """The number of faults of each kind that had an effect. More may have been drawn."""
    drawn: RunSpec | None = None
    """The run's spec with all drawn values filled in, from which shrinking starts. Running it produces an identical
    trace."""
    operations: Counter[str] = field(default_factory=Counter)
    """Client operations by outcome. A run in which nothing succeeds has tested nothing."""
    marks: Counter[str] = field(default_factory=Counter)
    failures: list[Failure] = field(default_factory=list)
    effects: Counter[str] = field(default_factory=Counter)
    """The number of disk writes with each `DiskEffect`. Several faults may have caused one together."""

    def to_json(self) -> dict[str, Any]:
        """The report as `keycluster test simulate --json` prints it."""
        return {
            "simulator": self.spec.simulator.value,
            "seed": self.spec.seed,
            "trace_sha256": self.trace_sha256,
            "simulated_s": round(self.simulated_ns / SECOND, 3),
            "wall_s": round(self.wall_s, 3),
            "events": self.events,
            "faults": dict(sorted(self.faults.items())),
            "effects": dict(sorted(self.effects.items())),
            "operations": dict(sorted(self.operations.items())),
            "marks": dict(sorted(self.marks.items())),
            "failures": [failure.to_json() for failure in self.failures],
        }

    @classmethod
    def from_json(cls, value: dict[str, Any], spec: RunSpec) -> Self:
        """Parses the output of `to_json` for a run of `spec`; times stay rounded. Raises `KeyError` or `TypeError`."""
        return cls(
            spec=spec,
            trace_sha256=value["trace_sha256"],
            simulated_ns=round(value["simulated_s"] * SECOND),
            wall_s=value["wall_s"],
            events=value["events"],
            faults=Counter(value["faults"]),
            effects=Counter(value["effects"]),
            operations=Counter(value["operations"]),
            marks=Counter(value["marks"]),
            failures=[Failure.from_json(failure) for failure in value["failures"]],
        )
