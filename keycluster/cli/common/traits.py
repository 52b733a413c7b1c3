"""The traits of a command. They are declared with it, as keyword arguments of `add_parser` or of a wrapper of that."""

import argparse
from collections.abc import Mapping, Sequence
from typing import Any, TypedDict, cast


class Traits(TypedDict, total=False):
    custody: bool
    """A region's quorum must approve the command. It gets --approvals."""
    never_approved: bool
    """An HSM cluster's quorum needn't approve this command of its officer. All the others get --approvals."""
    destructive: bool
    """The command gets --dry-run. `destructive/` must be able to look up its impact."""
    needs_linux: bool
    """The command runs a node, opens its data directory or uses its network stack. Subcommands inherit this."""
    also_on_macos: bool
    """An exception to `needs_linux`."""
    examples: Sequence[str]
    """The arguments of each example in the help."""
    renamed_flags: Mapping[str, str]
    """Maps the flags of release 0.3.0 to their current names. Help and completion show only the latter."""
    added_flags: Mapping[str, Sequence[str]]
    """The flags that each release, such as "0.5", added. An abbreviation prefers older flags, so it keeps its meaning.

    Only a command that accepts abbreviations needs this (`old_spellings.py`).
    """


class ParserWithTraits(argparse.ArgumentParser):
    def __init__(self, **settings: Any) -> None:
        self.traits = cast(Traits, {name: settings.pop(name) for name in Traits.__optional_keys__ & settings.keys()})
        super().__init__(**settings)


def traits_of(parser: argparse.ArgumentParser) -> Traits:
    """argparse gives a subcommand its parent's class, so every parser in the tree has traits."""
    return cast(ParserWithTraits, parser).traits


def examples_of(parser: argparse.ArgumentParser) -> list[str]:
    """Returns whole command lines."""
    return [f"{parser.prog} {arguments}" for arguments in traits_of(parser).get("examples", ())]
