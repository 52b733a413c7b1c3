"""Every command, flag and documented import of the releases from 0.3.0 on still works."""

import json
import pkgutil
import re
from pathlib import Path

import pytest

from keycluster.cli.parser import all_commands, subcommands
from keycluster.cli.tree import build_parser
from tests.stored.record_interface import parsed

RELEASED = {path.stem: json.loads(path.read_text()) for path in sorted(Path(__file__).parent.glob("interface-*.json"))}
assert RELEASED, "recordings that are lost would be tests that are skipped"
LAST_WITH_ABBREVIATIONS = "interface-0.4.0"
"""The commands that later releases added have never accepted abbreviated flags."""


@pytest.mark.parametrize("release", RELEASED)
def test_every_command_and_flag_parses_to_the_same_values(release):
    """The values include the defaults, the exit status of a failure, and whether the command needs Linux."""
    root = build_parser()
    assert len(RELEASED[release]["commands"]) > 200
    for shortest, defaults, changes in RELEASED[release]["commands"]:
        for line, changed in {shortest: {}, **changes}.items():
            expected, values = defaults | changed, parsed(root, line)
            assert {name: values.get(name) for name in expected} == expected, line


def test_abbreviated_flags_are_still_unambiguous_and_new_commands_have_none():
    """A release also has the flags of earlier ones, even if its help and its recording don't list them."""
    root, released_flags = build_parser(), {}
    recorded = [(release, *command) for release, interface in RELEASED.items() for command in interface["commands"]]
    for release, shortest, _, changes in recorded:
        command = root
        for word in root._normalised(shortest.split())[0]:
            command = subcommands(command).get(word, command)
        if command not in released_flags and release > LAST_WITH_ABBREVIATIONS:
            continue
        flags = released_flags.setdefault(command, {"--help"})
        flags.update(re.findall(r"(?<!\S)--[\w-]+", " ".join([shortest, *changes])))
        for prefix in {flag[:end] for flag in flags for end in range(3, len(flag))}:
            meant = [command._option_string_actions[flag] for flag in flags if flag.startswith(prefix)]
            if len(meant) == 1:
                assert [match[0] for match in command._get_option_tuples(prefix)] == meant, (shortest, prefix)
    for name, command in all_commands(root):
        assert command in released_flags or not command._get_option_tuples("--hel"), f"{name} accepts abbreviations"


@pytest.mark.parametrize("name", sorted({name for interface in RELEASED.values() for name in interface["imports"]}))
def test_documented_import(name):
    assert pkgutil.resolve_name(name) is not None
