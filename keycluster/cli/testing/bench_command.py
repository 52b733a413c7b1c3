"""`test bench`: benchmarks nodes and the client against baselines, or measures an existing region's latency."""

import argparse
import sys
from dataclasses import asdict
from typing import Any, Final

from keycluster.cli.common.connection import add_connection_options
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.testing.bench_load import LOADED_SECONDS, add_load_options, load_region
lazy from keycluster.simulations.benchmarks import vault
lazy from keycluster.simulations.benchmarks.bench import BenchOptions, run_bench
lazy from keycluster.simulations.benchmarks.command_peers import (
    AGE_INSTALL,
    SDK,
    SDK_INSTALL,
    compare_commands,
    find_age,
    has_sdk,
)
lazy from keycluster.simulations.benchmarks.emulators import measure_emulators
lazy from keycluster.simulations.benchmarks.peers import compare_with_vault
lazy from keycluster.simulations.benchmarks.python_peers import compare_from_python
lazy from keycluster.simulations.benchmarks.servers import ServerFailed
lazy from keycluster.simulations.benchmarks.vault import find_vault

MEASURED_SECONDS: Final = 2.0
ROUND_SECONDS_MAX: Final = 240.0  # A pre-signed request is valid for five minutes.


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    help_text = "benchmark this machine, or with --rate measure a region's latency"
    description = (
        "By default, starts its own nodes and compares them and the client with minimal baseline servers. With "
        "--rate, sends requests to an existing region at that fixed rate (open loop) and reports their latency. With "
        "--ramp, finds the highest rate that the region serves within a latency limit."
    )
    parser = noun(commands, "test").add_parser("bench", help=help_text, description=description, needs_linux=True)
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.add_argument(
        "--seconds",
        type=float,
        help=f"duration of a measurement (default: {MEASURED_SECONDS:.0f}, or {LOADED_SECONDS:.0f} per rate)",
    )
    parser.add_argument("--rounds", type=int, default=3, help="rounds per comparison (default: 3)")
    parser.add_argument(
        "--keys", type=int, default=10_000, help="number of keys in the many-keys benchmark (default: 10,000)"
    )
    parser.add_argument(
        "--emulators",
        action="store_true",
        help="instead compare the AWS API with moto, local-kms and fakecloud, if installed",
    )
    parser.add_argument(
        "--peers",
        action="store_true",
        help="instead compare rates and latency with Vault's transit engine, age, the AWS Encryption SDK and the "
        "emulators, if installed",
    )
    add_load_options(parser)
    add_connection_options(parser)
    parser.set_defaults(run=_bench)


def _bench(options: argparse.Namespace, output: Output) -> int | None:
    compares = "--peers" if options.peers else "--emulators" if options.emulators else None
    loads = "--ramp" if options.ramp is not None else "--rate" if options.rate is not None else None
    if loads and compares:
        raise CommandFailed(f"{compares} starts its own servers, so it can't be combined with {loads}", status=2)
    if loads:
        return load_region(options, output)
    if any(given is not None for given in (options.endpoints, options.dir, options.mix, options.report)):
        raise CommandFailed(
            "a benchmark of an existing region needs a request rate", hint="give --rate N or --ramp MS", status=2
        )
    (_compare if compares else _measure)(options, output)
    return None


def _tell(text: str) -> None:
    print(f"… {text}", file=sys.stderr, flush=True)


def _compare(options: argparse.Namespace, output: Output) -> None:
    seconds = MEASURED_SECONDS if options.seconds is None else options.seconds
    if options.rounds < 1 or not 0 < seconds <= ROUND_SECONDS_MAX:
        raise CommandFailed(f"--rounds must be at least 1, and --seconds at most {ROUND_SECONDS_MAX:.0f}", status=2)
    try:
        result = {}
        if options.peers:
            result = _compare_with_vault(seconds, options.rounds, output) | _compare_commands(options.rounds, output)
        rows = measure_emulators(seconds=seconds, rounds=options.rounds, tell=_tell)
    except ServerFailed as failure:
        raise CommandFailed(str(failure)) from None
    output.table(
        ["SERVER", "ENCRYPT/S", "CPU, µs", "CLIENT, µs", "KEYCLUSTER'S RATE TO IT"],
        [
            [row.server, f"{row.per_s:,.0f}", f"{row.processor_us:,.0f}", f"{row.load_us:,.0f}", f"{row.ratio:.2f}"]
            for row in rows
        ],
        value={"rows": [asdict(row) for row in rows], **result},
    )


def _compare_with_vault(seconds: float, rounds: int, output: Output) -> dict[str, list[dict[str, Any]]]:
    """Prints tables unless the output is JSON, and returns their rows. There are none if Vault isn't installed."""
    program = vault.find_vault()
    if program is None:
        _tell(f"{vault.NAME} isn't installed: {vault.INSTALL}")
        return {"vault": [], "vault_latency": [], "vault_python": [], "vault_outage": []}
    rows, latencies = compare_with_vault(program, seconds=seconds, rounds=rounds, tell=_tell)
    if not output.json:
        cells = [
            [
                row.load,
                f"{row.keycluster.per_s:,.0f}",
                f"{row.vault.per_s:,.0f}",
                f"{row.ratio:.2f}",
                f"{row.keycluster.processor_us:,.0f} and {row.vault.processor_us:,.0f}",
                f"{row.processor_ratio:.2f}",
            ]
            for row in rows
        ]
        output.table(["LOAD", "KEYCLUSTER/S", "VAULT/S", "RATIO", "CPU, µs", "VAULT'S CPU TO OURS"], cells, value=None)
        print()
        cells = [
            [row.load, f"{row.keycluster_p99_ms:,.1f}", f"{row.vault_p99_ms:,.1f}", f"{row.ratio:.2f}"]
            for row in latencies
        ]
        output.table(["ENCRYPT ON A KEPT CONNECTION", "KEYCLUSTER, P99 ms", "VAULT", "RATIO"], cells, value=None)
        print()
    return {
        "vault": list(map(asdict, rows)),
        "vault_latency": list(map(asdict, latencies)),
        **_compare_from_python(program, seconds, rounds, output),
    }


def _compare_from_python(program: str, seconds: float, rounds: int, output: Output) -> dict[str, list[dict[str, Any]]]:
    rows, outages = compare_from_python(program, seconds=seconds, rounds=rounds, tell=_tell)
    if not output.json:
        cells = [
            [row.load, f"{row.per_s:,.0f}", row.baseline, f"{row.baseline_per_s:,.0f}", f"{row.ratio:.2f}"]
            for row in rows
        ]
        output.table(["FROM PYTHON, THREE NODES", "VALUES/S", "BASELINE", "ITS VALUES/S", "RATIO"], cells, value=None)
        print()
        cells = [[outage.server, f"{outage.seconds:.2f}"] for outage in outages]
        output.table(["LEADER KILLED", "ENCRYPT'S OUTAGE AT A FOLLOWER, s"], cells, value=None)
        print()
    return {"vault_python": list(map(asdict, rows)), "vault_outage": list(map(asdict, outages))}


def _compare_commands(rounds: int, output: Output) -> dict[str, list[dict[str, Any]]]:
    vault, age, sdk = find_vault(), find_age(), has_sdk()
    if age is None:
        _tell(f"age isn't installed: {AGE_INSTALL}")
    if not sdk:
        _tell(f"the {SDK} isn't installed: {SDK_INSTALL}")
    rows = compare_commands(vault=vault, age=age, sdk=sdk, rounds=rounds, tell=_tell) if vault or age or sdk else []
    if rows and not output.json:
        cells = [
            [
                row.job,
                f"{row.keycluster.wall_s:.2f}",
                row.peer,
                f"{row.peer_cost.wall_s:.2f}",
                f"{row.ratio:.2f}",
                f"{row.keycluster.processor_s:.2f} and {row.peer_cost.processor_s:.2f}",
            ]
            for row in rows
        ]
        output.table(["COMMAND", "SECONDS", "PEER", "ITS SECONDS", "ITS TIME TO OURS", "CPU, s"], cells, value=None)
        print()
    return {"commands": list(map(asdict, rows))}


def _measure(options: argparse.Namespace, output: Output) -> None:
    result = run_bench(BenchOptions(options.seconds or MEASURED_SECONDS, options.rounds, options.keys), _tell)
    rows = [
        [
            row["what"],
            "-" if row["yardstick_per_s"] is None else f"{row['yardstick_per_s']:,.0f}",
            f"{row['measured_per_s']:,.0f}",
            "-" if row["ratio"] is None else f"{row['ratio']:.2f}",
            "-" if row["aim"] is None else f"≥ {row['aim']}",
        ]
        for row in result["rows"]
    ]
    output.table(["WHAT", "BASELINE/S", "MEASURED/S", "RATIO", "AIM"], rows, value=result)
    if output.json:
        return
    many = result["many_keys"]
    print()
    output.table(
        ["KEYS", "MEMORY, MiB", "RESTART, s", "DESCRIBE/S", "ENCRYPT/S"],
        [
            [
                f"{m['keys']:,}",
                str(m["resident_mib"]),
                str(m["restart_s"]),
                str(m["describe_per_s"]),
                str(m["encrypt_per_s"]),
            ]
            for m in (many["few"], many["many"])
        ],
        value=many,
    )
    _print_audit(result["audit"], output)
    _print_store(result["key_store"], output)
    _print_policies(result["policies"], output)


def _print_audit(audit: dict[str, Any], output: Output) -> None:
    print()
    output.table(
        ["AUDIT RECORDS", "WITHOUT/S", "WITH/S", "RATIO", "AIM"],
        [
            [
                row["what"],
                f"{row['without_per_s']:,.0f}",
                f"{row['with_per_s']:,.0f}",
                f"{row['ratio']:.2f}",
                f"≥ {row['aim']}",
            ]
            for row in audit["rows"]
        ],
        value=audit,
    )
    print(
        f"\nA bare append of 10 KB and its sync takes {audit['sync_ms']:.1f} ms, 64 calls {audit['calls_ms']:.1f} ms. "
        f"At a fifth of the full rate the median answer takes {audit['answer_ms']:.1f} ms, and "
        f"{audit['answer_without_ms']:.1f} ms without records."
    )


def _print_store(store: dict[str, Any], output: Output) -> None:
    print()
    output.table(
        ["CUSTOM KEY STORE", "BASELINE", "MEASURED", "RATIO", "AIM"],
        [
            [
                row["what"],
                f"{row['yardstick']:,.0f}",
                f"{row['measured']:,.0f}",
                f"{row['ratio']:.2f}",
                "-" if row["aim"] is None else f"{'≤' if row['is_most'] else '≥'} {row['aim']}",
            ]
            for row in store["rows"]
        ],
        value=store,
    )
    print(
        f"\nThe longest call took {store['longest_when_killed_ms']:,.0f} ms when an HSM was killed, and "
        f"{store['longest_when_stopped_ms']:,.0f} ms when one was stopped. The tokens are {store['token']}."
    )


def _print_policies(policies: dict[str, Any], output: Output) -> None:
    print()
    output.table(
        ["POLICIES AND GRANTS", "DEFAULT/S", "MEASURED/S", "RATIO", "AIM", "NODE, µs"],
        [
            [
                row["what"],
                f"{row['default_per_s']:,.0f}",
                f"{row['measured_per_s']:,.0f}",
                f"{row['ratio']:.2f}",
                "-" if row["aim"] is None else f"≥ {row['aim']}",
                f"{row['default_us']:.0f} and {row['measured_us']:.0f}",
            ]
            for row in policies["rows"]
        ],
        value=policies,
    )
