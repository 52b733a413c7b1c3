"""Finds the files that alone determine a `command` seal's secret, as in `cat FILE`."""

import os
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from keycluster.node.common.settings.seals import SealConfig

_SHELLS: Final = frozenset({"ash", "bash", "dash", "sh", "zsh"})
_FILTERS: Final = frozenset(
    {"b2sum", "base32", "base64", "cat", "cut", "dd", "head", "od", "sha256sum", "sha512sum", "tail", "tr", "xxd"}
)
"""Programs whose output depends only on their input. Any other may decrypt its file with a key from elsewhere."""
_SEPARATORS: Final = frozenset({"|", ";", "&&", "||"})


def plain_files(seal: SealConfig) -> list[Path]:
    """Returns the files that the command reads, or none if its secret may depend on anything else. Blocking."""
    paths: list[Path] = []
    for program, *arguments in _simple_commands(seal.command):
        if Path(program).name not in _FILTERS:
            return []
        paths += ((seal.directory or Path()) / argument.removeprefix("if=") for argument in arguments)
    return [path for path in dict.fromkeys(paths) if os.path.exists(path) and str(path) != os.devnull]


def _simple_commands(command: Sequence[str]) -> list[list[str]]:
    """Splits the script of `sh -c` into programs with their arguments. Returns none if it has expansions."""
    if len(command) < 3 or Path(command[0]).name not in _SHELLS or not command[1].endswith("c"):
        return [list(command)]
    if not {"$", "`", "("}.isdisjoint(command[2]):
        return []
    words = shlex.shlex(command[2].replace("\n", " ; "), posix=True, punctuation_chars=True)
    words.whitespace_split = True
    commands: list[list[str]] = [[]]
    try:
        for word in words:
            if word in _SEPARATORS:
                commands.append([])
            elif commands[-1] or word != "exec":
                commands[-1].append(word)
    except ValueError:  # An unclosed quotation mark.
        return []
    return list(filter(None, commands))
