"""Prints the commands and flags in a release's help, and its documented imports.

Run it with that release's Python: `python record_interface.py CHECKOUT > interface.json`.
"""

import argparse
import json
import pkgutil
import re
import sys
from contextlib import suppress
from pathlib import Path

from keycluster.cli.main import build_parser

SAMPLES = (
    "3", "30", "3/5", "1..3", "2026-12-20", "2026-12", "123456789012", "https://localhost", "Encrypt=1", "encrypt=1",
    "RSA_2048", "Enabled", "AWS", "EXTERNAL", "SIGN_VERIFY", "SYMMETRIC_DEFAULT", "ECDSA_SHA_256", "HMAC_SHA_256",
    "127.0.0.1:443", "127.0.0.1", "s3://bucket", "key-file", "kms:Decrypt", "arn:aws:iam::123456789012:role/a",
    "0" * 64, "90d",
)  # fmt: skip


def parsed(root, line):
    """The values that a command line gives its command, as strings."""
    values = vars(root.parse_args(line.split()))
    values["needs_linux"] = "needs_linux" in values
    return {name: str(value) for name, value in values.items() if name != "root_parser" and not callable(value)}


def sample(action):
    if action.nargs == 0:
        return []
    for text in action.choices or SAMPLES:
        with suppress(ValueError, argparse.ArgumentTypeError):
            (action.type or str)(text)
            return [text]
    raise ValueError(f"no sample fits {action}")


def command_line(parser, action=None, flag=None):
    """The shortest command line, or the shortest that has `action`."""
    choices = [group._group_actions for group in parser._mutually_exclusive_groups if group.required]
    needed = [choice[0] for choice in choices if action not in choice]
    words = parser.prog.split()[1:]
    for one in sorted(parser._actions, key=lambda one: bool(one.option_strings)):
        if one.required or one is action or one in needed:
            words += ([flag] if one is action and flag else one.option_strings[:1]) + sample(one)
    return " ".join(words)


def commands(root, parser):
    """Yields each command's shortest line, its values, and the values that each further argument changes."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for inner in action.choices.values():
                yield from commands(root, inner)
            return
    shortest = command_line(parser)
    defaults = parsed(root, shortest)
    actions = [action for action in parser._actions if action.dest != "help" and action.help != argparse.SUPPRESS]
    hidden = {action.dest for action in parser._actions} - {action.dest for action in actions}
    lines = [command_line(parser, action, flag) for action in actions for flag in action.option_strings or [None]]
    changes = {line: dict(sorted(parsed(root, line).items() - defaults.items())) for line in lines}
    yield shortest, {name: value for name, value in defaults.items() if name not in hidden}, changes


def documented_imports(checkout):
    paths = [*checkout.glob("*.md"), *checkout.glob("docs/**/*.md"), *checkout.glob("examples/**/*.py")]
    text = "\n".join(path.read_text() for path in paths)
    names = set(re.findall(r"\bkeycluster(?:\.\w+)+", text))
    for module, imported in re.findall(r"from (keycluster[\w.]*) import (\([^)]+\)|[\w, ]+)", text):
        names |= {f"{module}.{name}" for name in re.findall(r"(\w+)(?: as \w+)?", imported)}
    for name in sorted(names):
        with suppress(ImportError, AttributeError, ValueError):  # A file or a host, such as keycluster.service.
            pkgutil.resolve_name(name)
            yield name


if __name__ == "__main__":
    whole = build_parser()
    imports = json.dumps(list(documented_imports(Path(sys.argv[1]))), indent=0)
    rows = ",\n".join(map(json.dumps, commands(whole, whole)))
    print(f'{{"imports": {imports},\n"commands": [\n{rows}\n]}}')
