"""Chooses the leases and election timeouts of the nodes that tests start as processes.

A starved machine pauses a process for longer than the product's lease, and a call then fails for a reason that isn't
the test's subject. So these nodes get long timing, unless the test's file has the marker `product_timing`. Full runs
and measurements print figures for the docs, and so have the product's timing too.
"""

from pathlib import Path

LEASE_MS = 5_000
ELECTION_MS = 1_900
"""Nearly the longest that a node accepts."""

is_long = False
"""Set by tests/conftest.py before each test."""


def table() -> str:
    """Returns the table `[timing]` for a new `node.toml`, or nothing for the product's defaults."""
    return f"[timing]\nlease_ms = {LEASE_MS}\nelection_ms = {ELECTION_MS}\n" if is_long else ""


def dev_program() -> tuple[str, ...]:
    """Returns the interpreter's arguments before `dev`, which has no option for its nodes' timing."""
    long_timing = Path(__file__).resolve().with_name("region") / "long_timing.py"
    return (str(long_timing), str(LEASE_MS), str(ELECTION_MS), "keycluster") if is_long else ("-m", "keycluster")
