"""`keycluster key access` and `keycluster key put-policy --preview`."""

import argparse
import sys
import textwrap
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

from keycluster.cli.common.connection import refused
from keycluster.cli.common.key_names import with_key
from keycluster.cli.common.output import CommandFailed, Output, printable, when

if TYPE_CHECKING:
    from keycluster import KeyClient
    from keycluster.client.access_reports import RecentCalls
    from keycluster.cluster.wire import access
    from keycluster.cluster.wire.errors import KmsError

WIDTH: Final = 100
_INDENT: Final = " " * 15
_WORDS: Final = {"allowed": "yes", "conditional": "conditional", "denied": "no"}
_NOTES: Final = {
    "account": " (another account, and its users and roles)",
    "external": " (in another account)",
    "anyone": " (any account that isn't listed)",
}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--action", action="append", help="show only this action, such as kms:Decrypt (repeatable)")
    parser.add_argument("--principal", metavar="TEXT", help="show only principals whose ARN contains this")
    parser.add_argument("--all", action="store_true", help="also show what is denied, and why")


def show_access(options: argparse.Namespace, output: Output) -> None:
    from keycluster.client.access_reports import key_access

    actions = [name if ":" in name else f"kms:{name}" for name in options.action or ()] or None
    report, name = with_key(
        options,
        lambda client, key: key_access(
            client,
            key,
            action_names=actions,
            principal_filter=options.principal or None,
            include_denied=options.all,
            progress=_progress("principals"),
        ),
    )
    lines = []
    for principal in report.principals:
        lines.append(principal.principal + _NOTES.get(principal.type, ""))
        for entry in principal.access:
            lines += _entry(_WORDS[entry.decision.access], entry, report.actions)
    output.result(report, lines=list(map(printable, lines or [f"no matching principal has access to {name}"])))


def show_preview(options: argparse.Namespace, output: Output, text: str) -> None:
    from keycluster.client.access_reports import direction, policy_preview, recent_calls

    async def act(client: "KeyClient", key: str) -> "tuple[access.PreviewKeyPolicyResponse, RecentCalls]":
        preview = await policy_preview(client, key, text, progress=_progress("changes"))
        if preview.error is not None:
            raise CommandFailed(_problem(options, preview.error), code="MalformedPolicyDocumentException")
        return preview, await recent_calls(client, preview.key_arn, text)

    (preview, calls), name = with_key(options, act)
    lines = [f"warning: {_problem(options, warning)}" for warning in preview.warnings]
    if preview.locks_out_caller:
        lines.append("warning: this policy locks you out: you could not change it again")
    for principal in preview.changes:
        lines.append(principal.principal + _NOTES.get(principal.type, ""))
        for entry in principal.access:
            lines += _entry(direction(entry), entry)
    if not preview.changes:
        lines.append("nobody gains or loses access")
    lines += [*_calls(calls), f"preview only: the policy of {name} is unchanged"]
    output.result({"Preview": preview, "RecentCalls": calls}, lines=list(map(printable, lines)))


def malformed(options: argparse.Namespace, text: str, error: "KmsError") -> CommandFailed:
    """Converts PutKeyPolicy's error, with a hint at its position in the file."""
    from keycluster.cluster.authorisation.policy_problems import located

    failure, problem = refused(error), located(text, error)
    if failure.hint is None and (problem.line, problem.column) != (1, 1):
        failure.hint = f"see {options.policy}, line {problem.line}, column {problem.column}"
    return failure


def _problem(options: argparse.Namespace, problem: "access.PolicyProblem") -> str:
    return f"{options.policy}:{problem.line}:{problem.column}: {problem.message}"


def _progress(noun: str) -> Callable[[int], None]:
    def show(count: int) -> None:
        if sys.stderr.isatty():  # The cursor returns to the start of the line, so that the result overwrites it.
            print(f"{count:,} {noun}…\x1b[K", end="\r", file=sys.stderr, flush=True)

    return show


def _entry(label: str, entry: "access.ActionAccess", everything: Sequence[str] = ()) -> list[str]:
    names = ", ".join(action.removeprefix("kms:") for action in entry.actions)
    if len(entry.actions) == len(everything) > 3:
        names = f"all {len(everything)} actions"
    lines = textwrap.wrap(names, WIDTH, initial_indent=f"  {label:<13}", subsequent_indent=_INDENT)
    if entry.previous is None:
        return lines + [_INDENT + line for line in _reasons(entry.decision)]
    for title, decision in (("before", entry.previous), ("after", entry.decision)):
        first, *others = _reasons(decision)
        lines += [f"{_INDENT}{title}: {_WORDS[decision.access]}, {first}", *(f"{_INDENT}  {line}" for line in others)]
    return lines


def _reasons(decision: "access.AccessDecision") -> Iterator[str]:
    source = _source(decision.statement, decision.grant_id)
    yield f"by {source}" if source else f"because {decision.reason}"
    for condition in decision.conditions:
        own = _source(condition.statement, condition.grant_id)
        where = f" ({own})" if own and own != source else ""
        yield f"{'if' if condition.effect == 'Allow' else 'unless'} {condition.text}{where}"
    if decision.has_more_conditions:
        yield "other statements or grants may have further conditions"


def _source(statement: "access.Statement | None", grant_id: str | None) -> str:
    if statement is None:
        return f"grant {grant_id}" if grant_id else ""
    name = "" if statement.policy_type == "key policy" else f" {statement.policy_name}"
    sid = f' "{statement.sid}"' if statement.sid else ""
    group = f" of group {statement.group}" if statement.group else ""
    return f"{statement.policy_type}{name}{group}, statement {statement.number}{sid}"


def _calls(calls: "RecentCalls") -> Iterator[str]:
    if calls.unavailable is not None:
        yield f"recent calls were not checked: {calls.unavailable}"
        return
    if not calls.checked:
        yield "recent calls: none found in the delivered audit trail"
        return
    count = sum(one.count for one in calls.affected)
    yield f"recent calls: {calls.checked:,} checked since {when(calls.since)}, {count:,} affected"
    for one in calls.affected:
        verb = "would" if one.decision.access == "denied" else "might"
        yield f"  {verb} be denied: {one.count:,} x {one.action} by {one.principal}, last at {when(one.last_time)}"
        yield from (_INDENT + line for line in _reasons(one.decision))
