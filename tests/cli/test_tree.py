"""A call builds only its own branch of the tree of commands, and that branch is the same as in the whole tree."""

import argparse

import pytest

from keycluster.cli.common.nouns import SUMMARIES
from keycluster.cli.parser import all_commands, top_level_word
from keycluster.cli.tree import build_parser
from tests.support.cli.arguments import find_command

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


@pytest.mark.slow
def test_a_command_is_complete_without_the_later_modules_of_its_branch() -> None:
    for name, command in all_commands(WHOLE):
        words = name.split()
        root = build_parser(words)
        assert described(find_command(root, name)) == described(command)
        for end in range(1, len(words)):  # A command inherits its nouns' defaults, such as `needs_linux`.
            above = " ".join(words[:end])
            assert find_command(root, above)._defaults == find_command(WHOLE, above)._defaults


@pytest.mark.parametrize("line", ["key --help", "key descibe", "key", "key --json describe", "completion bash"])
def test_without_a_command_to_run_all_verbs_are_built(line: str) -> None:
    assert described(find_command(build_parser(line.split()), "key")) == described(find_command(WHOLE, "key"))


def test_the_help_needs_no_branch() -> None:
    parser = build_parser(["--help"])
    assert (parser.complete_words, parser.format_help()) == (set(), WHOLE.format_help())


@pytest.mark.parametrize("before", ["", "help", "--json", "--dir iam", "--region=iam help --timeout 1"])
def test_the_branch_is_the_one_that_the_parser_chooses(before: str) -> None:
    for command in SUMMARIES:
        words = [*before.split(), *command.split()]
        assert top_level_word(words) == WHOLE._normalised(words)[0]
