"""docs/reference/configuration.md is complete, and a configuration file that works keeps working."""

from keycluster.node.hsm.config import HSM_TABLES
from keycluster.node.kms.config import NODE_TABLES
from tools.settings_page import HSM, NODE, RELEASED, settings, write_settings_page


def test_no_release_takes_a_setting_away() -> None:
    """A setting that a released version accepts must be accepted permanently."""
    known = {NODE: set(settings(NODE_TABLES)), HSM: set(settings(HSM_TABLES))}
    for brought in RELEASED.values():
        for kind, names in brought.items():
            assert set(names.split()) <= known[kind]


def test_page_names_every_setting_with_what_it_does() -> None:
    """It gives the type and default too. `test_generate.py` checks that the page is up to date."""
    rows = [line.split(" | ") for line in write_settings_page().splitlines() if line.startswith("| `")]
    assert len(rows) == sum(1 for tables in (NODE_TABLES, HSM_TABLES) for _ in settings(tables))
    assert all(len(row) == 5 and row[1] and len(row[4]) > 10 for row in rows), rows
    by_name = {row[0]: row for row in reversed(rows)}  # The first of each name.
    assert by_name["| `deliver_seconds`"][1:4] == ["integer", "`300`", "0.2.0"]
    assert by_name["| `lease_ms`"][1:4] == ["integer", "`1000`", "0.1.0"]
    assert by_name["| `region`"][1:4] == ["string", "required", "0.1.0"]
    assert {row[3] for row in rows} == set(RELEASED)
    assert (by_name["| `hold_version`"][3], by_name["| `retired_keys`"][3]) == ("0.4.0", "0.6.0")
