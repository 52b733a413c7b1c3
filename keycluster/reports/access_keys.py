"""Describes access keys in the operators' tables."""

import time

from keycluster.cluster.wire.arn import resource_of
lazy from keycluster.cluster.wire.admin import AccessKeyEntry, OperatorBinding


def scope_of(holder: AccessKeyEntry | OperatorBinding) -> str:
    return f"accounts, {holder.accounts_left or 0:,} left" if holder.scope == "accounts" else holder.scope or "all"


def owner_of(key: AccessKeyEntry) -> str:
    if key.operator:
        return "operator" if key.scope in (None, "all") else f"operator ({scope_of(key)})"
    name = resource_of(key.principal or "root")
    return "account's root" if name == "root" else name


def state_of(key: AccessKeyEntry) -> str:
    if not key.active:
        return "withdrawn"
    return "expired" if key.expires is not None and key.expires <= time.time() else "active"
