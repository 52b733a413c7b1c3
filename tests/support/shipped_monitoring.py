"""Loads the dashboard and the alert rules in `monitoring/`, and lists their Prometheus queries."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).parents[2]
RULES_FILE = ROOT / "monitoring/alerts.yml"
DASHBOARD = json.loads((ROOT / "monitoring/dashboard.json").read_text())
RULES = [rule for group in yaml.safe_load(RULES_FILE.read_text())["groups"] for rule in group["rules"]]


def _queries(value: Any) -> Iterator[str]:
    if isinstance(value, dict):
        yield from (text for name in ("expr", "query") if isinstance(text := value.get(name), str))
        for inner in value.values():
            yield from _queries(inner)
    elif isinstance(value, list):
        for inner in value:
            yield from _queries(inner)


QUERIES = [rule["expr"] for rule in RULES] + list(_queries(DASHBOARD))
