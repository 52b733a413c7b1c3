"""Finds operators' permanent keys that expire soon, or that are still in use although people can sign on."""

from collections.abc import Iterator, Sequence
from typing import Final

from keycluster.cluster.wire.admin import AccessKeyEntry, OperatorBinding
from keycluster.health.checks.connections import ASK_AGAIN
from keycluster.health.findings import Finding, Severity, duration
from keycluster.health.limits import DAY_S, KEY_EXPIRY_NOTICE_S, KEY_IN_USE_S
from keycluster.health.region import RegionHealth
from keycluster.reports.command_lines import cli

PAGE: Final = "operate/operators.md#permanent-keys"
PEOPLES_SCOPES: Final = ("all", "daily", "audit")
"""The scopes read, backup and accounts are made for programs."""


def permanent_keys(region: RegionHealth) -> Iterator[Finding]:
    operators, status = region.operators, region.newest
    if isinstance(operators, str):
        yield Finding(Severity.UNKNOWN, f"the operators' keys are unknown: {operators}", ASK_AGAIN)
        return
    if operators is None or status is None or status.cluster_time is None:
        return
    has_quorum = status.custody is not None and bool(status.custody.threshold)
    for key in operators.keys:
        yield from _expiry(key, status.cluster_time)
        yield from _use(key, status.cluster_time, operators.bindings, has_quorum=has_quorum)


def _label(key: AccessKeyEntry) -> str:
    return f"operator key {key.access_key_id} ({key.name or 'no name'}, scope {key.scope})"


def _expiry(key: AccessKeyEntry, now: float) -> Iterator[Finding]:
    """A key that was made for a few days is meant to expire."""
    if key.expires is None or key.expires - key.created <= KEY_EXPIRY_NOTICE_S:
        return
    left = key.expires - now
    if 0 < left < KEY_EXPIRY_NOTICE_S:
        remedy = "Give its holder a new key, and deactivate this one."
        yield Finding(Severity.WARNING, f"{_label(key)} expires in {duration(left)}", remedy, page=PAGE)


def _use(
    key: AccessKeyEntry, now: float, bindings: Sequence[OperatorBinding], *, has_quorum: bool
) -> Iterator[Finding]:
    """The region can't tell a person from a program, so this is only advice unless the key belongs in the safe."""
    used = key.last_used
    if used is None or key.scope not in PEOPLES_SCOPES or now - used > KEY_IN_USE_S:
        return
    if (key.expires is not None and key.expires <= now) or not any(one.created < used for one in bindings):
        return
    problem = f"{_label(key)} was used {duration(max(now - used, 0))} ago, although operators can sign on"
    # Setting up the bindings and the quorum needs that key, so their first day doesn't count.
    is_replaced = has_quorum and any(one.scope == "custody" and one.created + DAY_S < used for one in bindings)
    if key.scope == "all" and is_replaced:
        remedy = "Find out who used it, and keep it in the safe: people with the scope custody don't need it."
        yield Finding(Severity.WARNING, problem, remedy, cli("operator", "list"), topic="permanent-keys", page=PAGE)
    else:
        remedy = "If a person uses it, have them run `keycluster login` instead: operate/operators.md."
        yield Finding(Severity.ADVICE, problem, remedy, cli("operator", "list"))
