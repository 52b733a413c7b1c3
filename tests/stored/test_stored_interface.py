"""Every command, flag and documented import of release 0.3.0 (ee4b82c) still works."""

import json
import pkgutil
from pathlib import Path

import pytest

from keycluster.cli.tree import build_parser
from tests.stored.record_interface import parsed

RELEASED = json.loads(Path(__file__).with_name("interface-0.3.0.json").read_text())


def test_every_command_and_flag_parses_to_the_same_values():
    """The values include the defaults, the exit status of a failure, and whether the command needs Linux."""
    root = build_parser()
    assert len(RELEASED["commands"]) > 200
    for shortest, defaults, changes in RELEASED["commands"]:
        for line, changed in {shortest: {}, **changes}.items():
            expected, values = defaults | changed, parsed(root, line)
            assert {name: values.get(name) for name in expected} == expected, line


@pytest.mark.parametrize("name", RELEASED["imports"])
def test_documented_import(name):
    assert pkgutil.resolve_name(name) is not None
