"""docs/reference/configuration.md is complete, and a configuration file that works keeps working."""

import re

from keycluster.node.hsm.config import HSM_TABLES
from keycluster.node.kms.config import NODE_TABLES
from tools.settings_page import HSM, NODE, RELEASED, settings, write_settings_page


def test_no_release_takes_a_setting_away() -> None:
    """A setting that a release accepts must be accepted permanently. Add a new one to `RELEASED`."""
    known = {NODE: set(settings(NODE_TABLES)), HSM: set(settings(HSM_TABLES))}
    for kind, names in known.items():
        assert {name for brought in RELEASED.values() for name in brought[kind].split()} == names


def test_page_names_every_setting_with_what_it_does() -> None:
    """It gives the type and default too. `test_generate.py` checks that the page is up to date."""
    rows = [line.split(" | ") for line in write_settings_page().splitlines() if re.match(r"\| `[a-z]", line)]
    assert len(rows) == sum(1 for tables in (NODE_TABLES, HSM_TABLES) for _ in settings(tables))
    assert all(len(row) == 4 and row[1] and len(row[3]) > 10 for row in rows), rows
    by_name = {row[0]: row for row in reversed(rows)}  # The first of each name.
    assert by_name["| `deliver_seconds`"][1:3] == ["integer", "`300`"]
    assert by_name["| `lease_ms`"][1:3] == ["integer", "`1000`"]
    assert by_name["| `region`"][1:3] == ["string", "required"]
