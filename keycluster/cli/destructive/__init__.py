"""Gives destructive commands `--dry-run`, and makes them print their target's last use and how to undo them.

None of them prompts, because scripts inherit terminals. Standard output and `--json` stay as they are without the flag.
"""

import argparse
import json
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from keycluster.cli.common.completeness import require_complete
from keycluster.cli.common.output import CommandFailed, Output, printable
from keycluster.cli.parser import RootParser, commands_with

if TYPE_CHECKING:
    from keycluster.reports.impacts import Impact

LOOKUP_S_MAX = 3.0
"""The longest delay that the lookups may add to a real run. It may be the response to an incident."""

_Run = Callable[[argparse.Namespace, Output], int | None]


def mark_destructive_commands(root: RootParser) -> None:
    for name, parser in commands_with(root, "destructive").items():
        parser.add_argument(
            "--dry-run", action="store_true", help="change nothing; show the effect, the last use and how to undo it"
        )
        parser.set_defaults(run=partial(_run, name, parser.get_default("run")))


def _run(name: str, run: _Run, options: argparse.Namespace, output: Output) -> int | None:
    if options.dry_run:
        _print_dry_run(_impact(name, options), options, output)
        return None
    impact = None
    # With --json, standard error holds only the error object.
    if not output.json and not getattr(options, "preview", False):
        with suppress(CommandFailed):  # The command reports it, if it is affected too.
            impact = _impact(name, options)
    if impact is not None and impact.is_lockout:
        print("warning:", *impact.risks, file=sys.stderr, flush=True)
    status = run(options, output)
    if impact is not None:
        if sys.stdout is not None:
            sys.stdout.flush()
        for line in _notes(impact, options):
            print(printable(line), file=sys.stderr)
    return status


def _impact(name: str, options: argparse.Namespace) -> Impact:
    if name.startswith("hsm "):
        from keycluster.cli.destructive import in_hsms

        return in_hsms.impact_of(name, options)
    from keycluster.cli.destructive import in_region

    return in_region.impact_of(name, options, None if options.dry_run else LOOKUP_S_MAX)


def _print_dry_run(impact: Impact, options: argparse.Namespace, output: Output) -> None:
    use = impact.last_use
    value = {
        "DryRun": True,
        "Target": impact.target,
        "Effect": impact.effect,
        "LastUse": use and {"Of": impact.used, "Text": use.text, "Time": use.time, "IsKnown": use.is_known},
        "Undo": impact.undo,
        "UndoCommand": _undo_command(impact, options) or None,
        "PreviousPolicy": impact.previous or None,
        "Warnings": impact.warnings,
    }
    lines = [f"target: {impact.target}", f"effect: {impact.effect}", *_notes(impact, options)]
    lines += [*(f"warning: {warning}" for warning in impact.warnings), "dry run: nothing was changed"]
    output.result(value, lines=list(map(printable, lines)))
    require_complete(impact.omissions)


def _notes(impact: Impact, options: argparse.Namespace) -> Iterator[str]:
    if impact.last_use is not None:
        yield f"last use of the {impact.used}: {impact.last_use}"
    yield f"undo: {impact.undo}"
    if impact.undo_command:
        yield f"  {_undo_command(impact, options)}"
    if impact.previous:
        yield f"previous policy: {json.dumps(json.loads(impact.previous))}"


def _undo_command(impact: Impact, options: argparse.Namespace) -> str:
    """Adds this command's connection options, so that the undo reaches the same region."""
    from keycluster.reports.command_lines import cli

    given = {name: getattr(options, name, None) for name in ("dir", "endpoints", "region")}
    return impact.undo_command and cli(**given) + impact.undo_command.removeprefix(cli())
