"""Formats a node's configuration with a comment on each setting that an operator may want to change."""

from collections.abc import Mapping
from typing import Any, Final

import tomlkit
from tomlkit.items import Table

_HEAD: Final = """\
# A Keycluster node, as `keycluster setup` configured it. Setup never replaces this file. Keep secrets out of it.
# After a change, run `keycluster config check`, and restart one node at a time.
# All settings: docs/reference/configuration.md
"""
_COMMENTS: Final = {
    "region": "The region's name, as in ARNs. It can't be changed.",
    "node": "Unique in the region, and never reused.",
    "az": "The failure domain. A region with voters in three survives the loss of one.",
    "role": "A learner serves requests, but doesn't vote.",
    "data": "Encrypted under the seal. Its disk must keep synced writes through a power failure.",
    "hold_version": "Keeps the region's version from rising, so that an upgrade can be rolled back.",
    "seal": "Any one seal unlocks the node at its start. Change them only with `keycluster seal change`.",
    "peer": "For the region's other nodes.",
    "native": "For the `keycluster` command, KeyClient, and joining nodes.",
    "aws": "For AWS's SDKs and tools, usually behind a load balancer.",
    "aws.certificate": "Your own certificate. It is reloaded when it changes.",
    "aws.names": "More names for the certificate from the region's CA. It has the public address anyway.",
    "aws.proxies": "Load balancers that send the PROXY protocol. Each can claim to be any client.",
    "aws.drain_seconds": "A stopping node serves this long, so that the load balancer notices first.",
    "metrics": "/metrics, /ready and /health. This port has no authentication.",
    "timing": "The same on all nodes, or they refuse to connect.",
    "audit": "The audit trail. A restore needs it. A bucket's credentials are in the file `environment`.",
    "archive": "The continuous backup, encrypted to the recovery key. The same on all nodes.",
    "archive.keep_days": "Every point in time stays restorable for this long.",
}


def config_text(table: Mapping[str, Any]) -> str:
    """Returns TOML with the plain settings first, and then the tables in their order."""
    tables = {name: value for name, value in table.items() if isinstance(value, dict | list)}
    plain = {name: value for name, value in table.items() if name not in tables}
    parts = [_HEAD, _commented(plain, "").as_string()]
    for name, value in tables.items():
        text = tomlkit.dumps({name: _commented(value, f"{name}.") if isinstance(value, dict) else value})
        parts.append(f"# {_COMMENTS[name]}\n{text}" if name in _COMMENTS else text)
    return "\n".join(parts)


def _commented(settings: Mapping[str, Any], prefix: str) -> Table:
    table = tomlkit.table()
    for name, value in settings.items():
        if comment := _COMMENTS.get(prefix + name):
            table.add(tomlkit.comment(comment))
        table.add(name, value)
    return table
