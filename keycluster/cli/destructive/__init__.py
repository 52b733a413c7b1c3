"""Gives destructive commands `--dry-run`, and makes them print their target's last use and how to undo them.

A dry run runs the command itself, with its writes as a dry run in the region, and so fails if the command would.

None of them prompts, because scripts inherit terminals. Standard output and `--json` stay as they are without the flag.
"""

import argparse
import io
import json
import sys
from collections.abc import Callable, Iterator
from contextlib import redirect_stderr, redirect_stdout, suppress
from dataclasses import replace
from functools import partial

from keycluster.cli.common.completeness import Incomplete, require_complete
from keycluster.cli.common.output import CommandFailed, DetailedFailure, Output, printable
from keycluster.cli.parser import RootParser, commands_with
lazy from keycluster.cli.common.connection import with_client
lazy from keycluster.cli.destructive import in_hsms, in_region
lazy from keycluster.client.dry_run import DryRun
lazy from keycluster.reports.command_lines import cli
lazy from keycluster.reports.impacts import Impact
lazy from keycluster.reports.impacts.previews import NEEDS_APPROVAL, Preview, preview_of

LOOKUP_S_MAX = 3.0
"""The longest delay that the lookups may add to a real run. It may be the response to an incident."""

_Run = Callable[[argparse.Namespace, Output], int | None]


def mark_destructive_commands(root: RootParser) -> None:
    for name, parser in commands_with(root, "destructive").items():
        parser.add_argument(
            "--dry-run", action="store_true", help="change nothing; show the refusal or the effect, and how to undo it"
        )
        parser.set_defaults(run=partial(_run, name, parser.get_default("run")))


def _run(name: str, run: _Run, options: argparse.Namespace, output: Output) -> int | None:
    if options.dry_run and getattr(options, "preview", False):  # That option changes nothing either.
        return run(options, output)
    if options.dry_run:
        _dry_run(name, run, options, output)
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


def _dry_run(name: str, run: _Run, options: argparse.Namespace, output: Output) -> None:
    if name.startswith("hsm ") or name in in_region.WITH_LOCAL_EFFECTS:
        _print_dry_run(_impact(name, options), options, output)
        return
    options.tried, denial = DryRun(), None
    try:
        with options.tried, redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()), suppress(Incomplete):
            run(options, Output(json=False))
    except CommandFailed as failure:
        refusal = failure
        if isinstance(failure, DetailedFailure):  # It lists the parts of a bulk change as done.
            refusal = CommandFailed(failure.message, code=failure.code, status=failure.status)
        # Somebody who may only read can still prepare the step for another person.
        denial = refusal if refusal.code in ("AccessDeniedException", "AccessDenied") else None
        if denial is None and options.tried.gap is None:
            raise refusal from None
    try:
        impact = _impact(name, options)
    except CommandFailed as failure:
        raise denial or failure from None
    if denial is None:
        found = with_client(options, partial(preview_of, run=options.tried))
    else:
        found = Preview(unchecked=f"You may not do this, so the region has checked nothing else. {denial.message}")
    _print_dry_run(_with_preview(impact, found), options, output)


def _with_preview(impact: Impact, found: Preview) -> Impact:
    impact, gaps = found.corrected(impact), (found.unchecked,) if found.unchecked else ()
    return replace(
        impact,
        changes=(*impact.changes, *(f"{one.label}: {one.before} -> {one.after}" for one in found.differences)),
        risks=(*impact.risks, *gaps, *([NEEDS_APPROVAL] if found.needs_approval else [])),
        omissions=(*impact.omissions, *gaps),
    )


def _impact(name: str, options: argparse.Namespace) -> Impact:
    if name.startswith("hsm "):
        return in_hsms.impact_of(name, options)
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
        **({"Changes": impact.changes} if impact.changes else {}),
        "Warnings": impact.warnings,
        **impact.details,
    }
    lines = [f"target: {impact.target}", f"effect: {impact.effect}", *(f"  {line}" for line in impact.changes)]
    lines += _notes(impact, options)
    lines += [*(f"warning: {warning}" for warning in impact.warnings), "dry run: nothing was changed"]
    output.result(value, lines=list(map(printable, lines)))
    require_complete(impact.omissions)


def _notes(impact: Impact, options: argparse.Namespace) -> Iterator[str]:
    if impact.last_use is not None:
        yield f"last use of the {impact.used}: {impact.last_use}"
    if impact.undo:
        yield f"undo: {impact.undo}"
    if impact.undo_command:
        yield f"  {_undo_command(impact, options)}"
    if impact.previous:
        yield f"previous policy: {json.dumps(json.loads(impact.previous))}"


def _undo_command(impact: Impact, options: argparse.Namespace) -> str:
    """Adds this command's connection options, so that the undo reaches the same region."""
    given = {name: getattr(options, name, None) for name in ("dir", "endpoints", "region")}
    if impact.undo_endpoints:
        given |= {"dir": None, "endpoints": impact.undo_endpoints}
    return impact.undo_command and cli(**given) + impact.undo_command.removeprefix(cli())
