"""A call builds only its own branch of the tree of commands, and that branch is the same as in the whole tree."""

import argparse

import pytest

from keycluster.cli.common.nouns import SUMMARIES
from keycluster.cli.parser import INSTALLED_SPELLINGS, all_commands, find_command, top_level_word
from keycluster.cli.tree import build_parser

WHOLE = build_parser()


def described(parser: argparse.ArgumentParser) -> list[object]:
    return [
        (name, command.description, list(command._option_string_actions), list(command._defaults))
        for name, command in all_commands(parser)
    ] + [parser.format_help(), parser._defaults.keys()]


@pytest.mark.parametrize("word", SUMMARIES)
def test_a_branch_is_complete(word: str) -> None:
    """Fails if `MODULES` omits a word below which a module adds commands."""
    assert described(find_command(build_parser([word]), word)) == described(find_command(WHOLE, word))


def test_the_help_needs_no_branch() -> None:
    parser = build_parser(["--help"])
    assert (parser.complete_words, parser.format_help()) == (set(), WHOLE.format_help())


@pytest.mark.parametrize("before", ["", "help", "--json", "--dir iam", "--region=iam help --timeout 1"])
def test_the_branch_is_the_one_that_the_parser_chooses(before: str) -> None:
    for command in (*SUMMARIES, *INSTALLED_SPELLINGS):
        words = [*before.split(), *command.split()]
        assert top_level_word(words) == WHOLE._normalised(words)[0]
