"""`keycluster test bench --rate` and `--ramp`: load on an existing region."""

import argparse
import gc
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import nullcontext
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

lazy import trio

from keycluster.cli.common.connection import client_for, endpoints_file, read_region, reporting_call_errors
from keycluster.cli.common.file_kinds import FileKind
from keycluster.cli.common.files import written
from keycluster.cli.common.output import CommandFailed, Output
lazy from keycluster.simulations.benchmarks.ramp import Ramp
lazy from keycluster.simulations.benchmarks.report import report_page, step_cells
lazy from keycluster.simulations.benchmarks.steady_rate import (
    SHARES,
    SteadyOptions,
    SteadyResult,
    load_in_steps,
    load_steadily,
)

OPERATIONS: Final = ("encrypt", "decrypt", "generate-data-key", "describe-key")
RATE_MAX: Final = 100_000.0
SECONDS_MAX: Final = 86_400.0
LIMIT_MS_MAX: Final = 60_000.0
WEIGHT_MAX: Final = 1_000
LOADED_SECONDS: Final = 10.0
FIRST_RATE: Final = 100.0
BUSY_SHARE: Final = 0.85
"""The share of a core above which the load generator itself delays requests."""


def add_load_options(parser: argparse.ArgumentParser) -> None:
    load = parser.add_argument_group("load on an existing region")
    load.add_argument("--rate", type=float, metavar="N", help="requests per second, spread over the region's AZs")
    load.add_argument(
        "--ramp",
        type=float,
        metavar="MS",
        help="find the highest rate with no failed request and a p99 latency of at most MS milliseconds, starting at "
        f"--rate (default: {FIRST_RATE:.0f}); the last steps overload the region",
    )
    calls = load.add_mutually_exclusive_group()
    calls.add_argument(
        "--operation",
        choices=OPERATIONS,
        default=OPERATIONS[0],
        help=f"the operation to call (default: {OPERATIONS[0]})",
    )
    calls.add_argument(
        "--mix",
        type=_parse_mix,
        metavar="OPERATION=WEIGHT,…",
        help="several operations with their weights, such as decrypt=8,generate-data-key=2",
    )
    load.add_argument("--key", help="the key to use (default: a new key, scheduled for deletion afterwards)")
    load.add_argument("--report", type=Path, metavar="FILE", help="also write a new HTML page with plots of the run")


def _parse_mix(text: str) -> dict[str, int]:
    mix: dict[str, int] = {}
    for part in text.split(","):
        name, _, weight = part.strip().partition("=")
        if name not in OPERATIONS:
            raise argparse.ArgumentTypeError(f"{name!r} isn't one of {', '.join(OPERATIONS)}")
        if name in mix:
            raise argparse.ArgumentTypeError(f"{name} is given twice")
        if not (weight.isdecimal() and len(weight) < 10 and 1 <= int(weight) <= WEIGHT_MAX):
            raise argparse.ArgumentTypeError(f"{name} needs a weight from 1 to {WEIGHT_MAX:,}, as in {name}=5")
        mix[name] = int(weight)
    return mix


def load_region(options: argparse.Namespace, output: Output) -> int:
    """Returns exit status 1 if a call of a steady load failed, or if no step of a ramp met its limit."""
    load = _checked(options)
    ramp = None if options.ramp is None else Ramp(options.ramp, RATE_MAX, _tell_step)
    region = read_region(endpoints_file(options), options.region)
    clients = [client_for(region, options.timeout, az=az) for az in sorted({node.az for node in region.nodes})]
    # The file is opened first, so that a wrong name doesn't cost a run.
    report = written(options.report, replaces=FileKind.EMPTY, is_public=True) if options.report else nullcontext()
    with report as file:
        gc.freeze()  # A full collection would stop the load for tens of milliseconds, and count as the region's pause.
        if ramp is None:
            with reporting_call_errors():
                steps = [trio.run(load_steadily, clients, load)]
            status = _print_steady(steps[0], load, output)
        else:
            with reporting_call_errors():
                steps = trio.run(load_in_steps, clients, load, ramp.run)
            status = _print_ramp(steps, load, ramp, output)
        notes = _notes(steps)
        for note in notes:
            print(note, file=sys.stderr)
        if file is not None:
            facts = {**_headline(steps, ramp), **_description(load, region.region, len(region.nodes))}
            file.write(report_page(facts=facts, steps=steps, limit_ms=options.ramp, notes=notes).encode())
    return status


def _checked(options: argparse.Namespace) -> SteadyOptions:
    rate = FIRST_RATE if options.rate is None else options.rate
    seconds = LOADED_SECONDS if options.seconds is None else options.seconds
    if not 0 < rate <= RATE_MAX or not 0 < seconds <= SECONDS_MAX or rate * seconds < 1:
        raise CommandFailed(
            f"--rate must be at most {RATE_MAX:,.0f} and --seconds at most {SECONDS_MAX:,.0f}, for at least one call "
            "in total",
            status=2,
        )
    if options.ramp is not None and not 0 < options.ramp <= LIMIT_MS_MAX:
        raise CommandFailed(f"--ramp must be above 0 and at most {LIMIT_MS_MAX:,.0f} milliseconds", status=2)
    return SteadyOptions(rate, seconds, options.operation, options.key, options.mix)


def _tell_step(step: SteadyResult) -> None:
    outcome = f"{step.failed.total():,} failed" if step.failed else f"p99 {step.percentiles()['p99']:,g} ms"
    print(f"… {step.rate:,.0f} requests a second: {outcome}", file=sys.stderr, flush=True)


def _as_json(step: SteadyResult, load: SteadyOptions) -> dict[str, Any]:
    return {
        **({"mix": load.mix} if load.mix else {"operation": load.operation}),
        "rate": step.rate,
        "seconds": load.seconds,
        "answered": step.answered,
        "failed": dict(step.failed),
        "latency_ms": step.percentiles(),
        "generator_share": round(step.generator_share, 2),
    }


def _print_steady(step: SteadyResult, load: SteadyOptions, output: Output) -> int:
    percentiles = step.percentiles()
    output.table(
        ["ANSWERED", "FAILED", *(f"{name}, ms" for name in percentiles)],
        [[f"{step.answered:,}", f"{step.failed.total():,}", *(f"{value:g}" for value in percentiles.values())]],
        value=_as_json(step, load),
    )
    return 1 if step.failed else 0


def _print_ramp(steps: Sequence[SteadyResult], load: SteadyOptions, ramp: Ramp, output: Output) -> int:
    best = ramp.best(steps)
    output.table(
        ["RATE", "ANSWERED", "FAILED", *(f"{name}, ms" for name in SHARES), "GENERATOR'S CPU"],
        [step_cells(step) for step in steps],
        value={
            "limit_ms": ramp.limit_ms,
            "highest_rate": best and best.rate,
            "steps": [_as_json(step, load) for step in steps],
        },
    )
    if best is None:
        print(f"the first rate missed the limit of {ramp.limit_ms:g} ms; try a lower --rate", file=sys.stderr)
    elif not output.json:
        print(f"\nThe highest rate with a p99 within {ramp.limit_ms:g} ms is {best.rate:,.0f} requests a second.")
    return 1 if best is None else 0


def _notes(steps: Sequence[SteadyResult]) -> list[str]:
    failed = sum((step.failed for step in steps), Counter[str]())
    notes = [f"failed: {count:,} times {error}" for error, count in failed.most_common()]
    if busy := [step.rate for step in steps if step.generator_share > BUSY_SHARE]:
        notes.append(
            f"the load generator needed a whole core from {min(busy):,.0f} requests a second on, so the region may be "
            "faster than shown"
        )
    if steps[-1].key_left:
        notes.append(f"left behind, since its deletion couldn't be scheduled: key {steps[-1].key_left}")
    return notes


def _headline(steps: Sequence[SteadyResult], ramp: Ramp | None) -> dict[str, str]:
    if ramp is None:
        return {"Rate": f"{steps[0].rate:,.0f} a second"}
    best = ramp.best(steps)
    return {f"Highest rate with p99 ≤ {ramp.limit_ms:g} ms": f"{best.rate:,.0f} a second" if best else "none"}


def _description(load: SteadyOptions, region: str, nodes: int) -> dict[str, str]:
    mix = load.mix or {}
    shares = ", ".join(f"{weight / sum(mix.values()):.0%} {name}" for name, weight in mix.items())
    return {
        "Operations": shares or load.operation,
        "Region": f"{region}, {nodes} node{'s' * (nodes != 1)}",
        "Date": f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC",
    }
