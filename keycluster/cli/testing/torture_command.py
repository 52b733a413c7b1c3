"""`keycluster test torture`: kills, pauses and partitions a real region's processes, and checks the clients' history.

Exit status: 0 nothing found, 1 failures found, 2 usage error or the run couldn't be performed, 130 interrupted. With
--json, standard output has only one object. Human-readable output goes to standard error.
"""

import argparse
import json
import secrets
import sys
import textwrap
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

lazy from rich.console import Console
lazy from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn
lazy from rich.progress import Progress as Bar

from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output, printable
lazy from keycluster.cli.common.file_kinds import FileKind
lazy from keycluster.cli.common.files import write_file
lazy from keycluster.cluster.types import SECOND
lazy from keycluster.simulations.faults import FaultKind
lazy from keycluster.simulations.runs import RunSpec, SeedReport, Simulator
lazy from keycluster.simulations.timeline import draw
lazy from keycluster.simulations.torture.directory import RegionUnfit
lazy from keycluster.simulations.torture.run import SUPPORTED, Torture, run_in

SEED_BITS = 48
SEED_MAX = 2**63 - 1
TIME_S_MAX, TIME_S_DEFAULT = 1_000_000, 60.0
NODES_MAX = 9  # As in `dev`.
CLIENTS_MAX = 100  # Each client has its own proxies, all in one process.
RATE_MAX = 10_000
TEXT_SHOWN = 50
INTERRUPTED = 130
WIDTH = 118
FAILURES_SHOWN = 20
DESCRIPTION = (
    "Starts a `keycluster dev` region in DIR, runs clients against it while its nodes are killed, paused and "
    "partitioned, and checks the clients' history. Stops all its processes at the end. DIR/history.jsonl records "
    "every call. If a check fails, DIR/torture.txt and DIR/torture.html show the timeline. "
    "See docs/internals/simulation.md."
)


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    help_text = "search for bugs by killing, pausing and partitioning real processes"
    parser = noun(commands, "test").add_parser("torture", help=help_text, description=DESCRIPTION, needs_linux=True)
    parser.add_argument(
        "--dir", type=Path, required=True, metavar="DIR", help="a new or existing `keycluster dev` directory"
    )
    seconds, seeds = _between(1.0, TIME_S_MAX, "seconds"), _between(0, SEED_MAX, "for a seed")
    nodes, clients = _between(1, NODES_MAX, "nodes"), _between(1, CLIENTS_MAX, "clients")
    rate, load = _between(1.0, RATE_MAX, "operations a second"), _between(0, CLIENTS_MAX, "clients")
    parser.add_argument(
        "--time", type=seconds, default=TIME_S_DEFAULT, metavar="S", help="seconds of fault injection (default: 60)"
    )
    parser.add_argument(
        "--seed", type=seeds, metavar="N", help="the seed for faults and client behaviour (default: random)"
    )
    parser.add_argument("--nodes", type=nodes, metavar="N", help="number of nodes (default: the saved setting, or 3)")
    parser.add_argument("--clients", type=clients, metavar="N", help="number of clients (default: 6)")
    parser.add_argument("--rate", type=rate, metavar="OPS", help="total operations per second (default: 40)")
    parser.add_argument(
        "--load", type=load, default=0, metavar="N", help="additional clients that encrypt as fast as possible"
    )
    parser.add_argument(
        "--faults", metavar="KIND,…", help="inject only these kinds of faults, or none (default: a random subset)"
    )
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.set_defaults(run=_torture, failed=2)


def _between(least: float, most: float, what: str) -> Callable[[str], float]:
    """The argparse type of a number in this range."""
    convert = int if isinstance(least, int) else float

    def parse(text: str) -> float:
        with suppress(ValueError):
            if least <= (value := convert(text)) <= most:
                return value
        raise argparse.ArgumentTypeError(f"{least:g} to {most:,} {what}, not {text[:TEXT_SHOWN]!r}")

    return parse


def _torture(options: argparse.Namespace, output: Output) -> int:
    """Runs the region and its faults. Returns the exit status."""
    spec = RunSpec(
        simulator=Simulator.TORTURE,
        seed=secrets.randbits(SEED_BITS) if options.seed is None else options.seed,
        time_ns=round(options.time * SECOND),
        kinds=_kinds(options.faults, SUPPORTED),
        nodes=options.nodes,
        clients=options.clients,
        operations_per_s=options.rate,
    )
    folder: Path = options.dir.absolute()
    torture, is_interrupted = Torture(SeedReport(spec), load=options.load), False
    print(f"torture: seed {spec.seed}", file=sys.stderr, flush=True)
    try:
        with _bar(options.time) as bar:
            run_in(folder, torture, progress=_Progress(bar, options.time))
    except RegionUnfit as unfit:
        raise CommandFailed(str(unfit)) from None
    except KeyboardInterrupt:
        is_interrupted = True
    _leave(folder, torture)
    _tell(folder, torture, output, is_interrupted=is_interrupted)
    if torture.report.failures:
        return 1
    return INTERRUPTED if is_interrupted else 0


def _kinds(text: str | None, supported: tuple[FaultKind, ...]) -> tuple[FaultKind, ...] | None:
    """The kinds of faults that --faults names. None means all."""
    if text in (None, "none"):
        return None if text is None else ()
    known = {kind.value: kind for kind in supported}
    names = [name.strip() for name in (text or "").split(",")]
    unknown = [name for name in names if name not in known]
    if unknown:
        raise CommandFailed(
            f"real processes have no faults of kind {', '.join(name or repr(name) for name in unknown)}",
            hint=f"there are: {', '.join(sorted(known))}; or none",
        )
    return tuple(sorted({known[name] for name in names}))


def _bar(seconds: float) -> Bar:
    """A progress bar if stderr is a terminal. Otherwise `_Progress` prints each new phase."""
    columns = (BarColumn(), TextColumn("{task.description}"), TimeElapsedColumn())
    bar = Progress(*columns, console=Console(stderr=True), disable=not sys.stderr.isatty(), transient=True)
    bar.add_task("starting the region", total=seconds)
    return bar


class _Progress:
    def __init__(self, bar: Bar, seconds: float) -> None:
        self._bar = bar
        self._seconds = seconds
        self._told = ""  # The phase last printed without a bar.

    def __call__(self, doing: str, elapsed_s: float, faults: int, calls: int) -> None:
        text = f"{doing}: {_counted(faults, 'fault')}, {_counted(calls, 'call')}"
        if self._bar.disable and doing != self._told:
            print(f"torture: {text}", file=sys.stderr, flush=True)
            self._told = doing
        [task] = self._bar.task_ids
        self._bar.update(task, completed=min(elapsed_s, self._seconds), description=text)


def _leave(folder: Path, torture: Torture) -> None:
    """Writes the run's files and removes those of an earlier run."""
    for name in ("torture.txt", "torture.html", "torture.json"):
        (folder / name).unlink(missing_ok=True)
    report = torture.report
    if report.failures:
        spec = (report.drawn or report.spec).to_json() + "\n"
        write_file(folder / "torture.json", spec.encode(), replaces=FileKind.EMPTY, is_public=True)
        draw.write(folder / "torture", report, torture.trace.records())


def _tell(folder: Path, torture: Torture, output: Output, *, is_interrupted: bool) -> None:
    report = torture.report
    if output.json:
        result = {**report.to_json(), "interrupted": is_interrupted, "looked_for_on_record": torture.on_record}
        print(json.dumps(result), flush=True)
        return
    if is_interrupted:
        print("interrupted: these results are partial")
    outcomes = Counter[str]()
    for name, count in report.operations.items():
        outcomes[name.split()[1]] += count
    _print_counts(_counted(report.operations.total(), "operation"), outcomes)
    _print_counts(_counted(report.faults.total(), "fault"), report.faults)
    print(
        f"{_counted(len(report.failures), 'violation')}; seed {report.spec.seed}; history: {folder / 'history.jsonl'}"
    )
    if torture.on_record:
        print(f"{_counted(torture.on_record, 'answer')} looked for in the audit trail")
    for failure in report.failures[:FAILURES_SHOWN]:
        print(printable(f"✗ {failure.checker}: {failure.message.splitlines()[0]}"))
    if report.failures:
        print(f"time line: {folder / 'torture.txt'}, {folder / 'torture.html'}")


def _print_counts(what: str, counts: Counter[str]) -> None:
    items = ", ".join(f"{name} {count:,}" for name, count in sorted(counts.items()))
    print(textwrap.fill(f"{what}: {items or 'none'}", WIDTH, subsequent_indent="  ", break_on_hyphens=False))


def _counted(count: int, what: str) -> str:
    return f"{count:,} {what}{'' if count == 1 else 's'}"
