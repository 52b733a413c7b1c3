"""Every command, flag and documented import of release 0.3.0 (ee4b82c) still works."""

import json
import pkgutil
import re
from pathlib import Path

import pytest

from keycluster.cli.parser import subcommands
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


def test_abbreviated_flags_are_still_unambiguous():
    root = build_parser()
    for shortest, _, changes in RELEASED["commands"]:
        command = root
        for word in root._normalised(shortest.split())[0]:
            command = subcommands(command).get(word, command)
        flags = {"--help", *re.findall(r"(?<!\S)--[\w-]+", " ".join([shortest, *changes]))}
        for prefix in {flag[:end] for flag in flags for end in range(3, len(flag))}:
            meant = [command._option_string_actions[flag] for flag in flags if flag.startswith(prefix)]
            if len(meant) == 1:
                assert [match[0] for match in command._get_option_tuples(prefix)] == meant, (shortest, prefix)


@pytest.mark.parametrize("name", RELEASED["imports"])
def test_documented_import(name):
    assert pkgutil.resolve_name(name) is not None
