"""Checks the CLI commands that the console shows."""

import shlex
from functools import cache

from keycluster.cli.tree import build_parser

_parser = cache(build_parser)


def checked(view, status=200):
    """Asserts that the page has this status, and that the real parser accepts each of its commands."""
    assert view.status == status, view
    for command in view.commands:
        program, *words = shlex.split(command)
        assert program == "keycluster"
        _parser().parse_args(words)
    return view
