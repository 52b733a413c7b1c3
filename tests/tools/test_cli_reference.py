"""docs/reference/cli.md is current, and covers every command and option."""

import argparse
import re

import pytest

from keycluster.cli.parser import all_commands
from keycluster.cli.tree import build_parser
from tools.cli_reference import write_cli_reference
from tools.generate import ROOT


@pytest.mark.parametrize("columns", ["40", "200"])
def test_page_is_current_at_any_terminal_width(columns, monkeypatch):
    monkeypatch.setenv("COLUMNS", columns)
    if (ROOT / "docs/reference/cli.md").read_text() != write_cli_reference():
        pytest.fail("run `make api`: it would change docs/reference/cli.md", pytrace=False)


def test_every_option_is_in_its_commands_section_or_in_the_common_options():
    sections = dict(re.findall(r"^#+ (.+)\n((?:(?!#).*\n)*)", write_cli_reference(), re.MULTILINE))
    for name, parser in all_commands(build_parser()):
        text = sections[name] + sections["Common options"]
        if "[connection]" in sections[name]:
            text += sections["Connection options"]
        for action in parser._actions:
            if action.option_strings and action.help != argparse.SUPPRESS:
                assert re.search(rf"{action.option_strings[-1]}[ `\])]", text), (name, action.option_strings)


def test_every_argument_has_help():
    parsers = all_commands(build_parser())
    assert not [(name, action.dest) for name, parser in parsers for action in parser._actions if not action.help]


def test_common_options_are_described_once():
    assert write_cli_reference().count("| `--timeout SECONDS` |") == 1
    assert write_cli_reference().count("| `--tenant DIR` |") == 1
