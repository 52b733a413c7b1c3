"""`keycluster key access` and `keycluster key put-policy --preview`."""

import argparse
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Final
lazy import textwrap

from keycluster.cli.common.completeness import require_complete
from keycluster.cli.common.connection import refused
from keycluster.cli.common.key_names import with_key
from keycluster.cli.common.output import CommandFailed, Output, printable, when
lazy from keycluster import KeyClient
lazy from keycluster.cluster.authorisation.policy_problems import located
lazy from keycluster.cluster.wire import access
lazy from keycluster.cluster.wire.errors import KmsError
lazy from keycluster.reports.access_paths import AccessPath
lazy from keycluster.reports.access_reports import (
    PolicyPreview,
    condition_word,
    current_exposures,
    direction,
    key_access,
    policy_preview,
    policy_risks,
)
lazy from keycluster.reports.recent_calls import COMMAND_SECONDS, RecentCalls, recent_calls

WIDTH: Final = 100
_INDENT: Final = " " * 15
_WORDS: Final = {"allowed": "yes", "conditional": "conditional", "denied": "no"}
_NOTES: Final = {
    "account": " (another account, and its users and roles)",
    "external": " (in another account)",
    "anyone": " (any account that isn't listed)",
    "provider": " (holders of this issuer's identity tokens)",
    "token": " (the holder of an identity token)",
    "anchor": " (holders of this trust anchor's certificates)",
    "service principal": " (a service)",
}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--action", action="append", help="show only this action, such as kms:Decrypt (repeatable)")
    parser.add_argument(
        "--principal",
        metavar="TEXT",
        help="show only this principal: a part of an ARN, group/NAME, an access key id, a unique id, an account "
        "number, or web-identity/SUBJECT. An unknown name is an error",
    )
    parser.add_argument("--all", action="store_true", help="also show what is denied, and why")


def show_access(options: argparse.Namespace, output: Output) -> None:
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
    lines = [f"warning: {text}" for text in current_exposures(report)]
    for principal in report.principals:
        lines.append(principal.principal + _NOTES.get(principal.type, ""))
        for entry in principal.access:
            lines += _entry(_WORDS[entry.decision.access], entry, report.actions)
    lines += _paths("By assuming roles:", report.paths, report.actions)
    if not lines:
        lines.append(
            f"no matching principal has {'direct ' if report.left_out or report.escalations else ''}access to {name}"
        )
    lines += _paths("May be able to give themselves access:", report.escalations)
    lines += ["", *(f"NOT CHECKED: {text}" for text in report.left_out)]
    lines += textwrap.wrap(f"Never listed: {report.not_covered}.", WIDTH)
    selected = [f"selected: {meaning}" for meaning in report.selected]
    output.result(report, lines=list(map(printable, (*selected, *lines))))
    require_complete(report.left_out)


def show_preview(options: argparse.Namespace, output: Output, text: str) -> None:
    async def act(client: KeyClient, key: str) -> tuple[PolicyPreview, RecentCalls]:
        preview = await policy_preview(client, key, text, progress=_progress("changes"))
        if preview.error is not None:
            raise CommandFailed(_problem(options, preview.error), code="MalformedPolicyDocumentException")
        return preview, await recent_calls(client, preview.key_arn, text, seconds=COMMAND_SECONDS)

    (preview, calls), name = with_key(options, act)
    risks = policy_risks(preview)
    lines = [f"warning: {text}" for text in (*risks, *(_problem(options, warning) for warning in preview.warnings))]
    for principal in preview.changes:
        lines.append(principal.principal + _NOTES.get(principal.type, ""))
        for entry in principal.access:
            lines += _entry(direction(entry), entry)
    if not preview.changes:
        lines.append("nobody gains or loses access")
    lines += _paths("Can assume a role that gains access, or whose conditions change:", preview.gained_paths)
    lines += _paths("Can assume a role that loses access:", preview.lost_paths)
    lines += [f"NOT CHECKED: {text}" for text in preview.left_out]
    lines += [*_calls(calls), f"preview only: the policy of {name} is unchanged"]
    output.result({"Preview": preview, "Risks": risks, "RecentCalls": calls}, lines=list(map(printable, lines)))
    require_complete((*preview.left_out, *calls.unchecked))


def malformed(options: argparse.Namespace, text: str, error: KmsError) -> CommandFailed:
    """Converts PutKeyPolicy's error, with a hint at its position in the file."""
    failure, problem = refused(error), located(text, error)
    if failure.hint is None and (problem.line, problem.column) != (1, 1):
        failure.hint = f"see {options.policy}, line {problem.line}, column {problem.column}"
    return failure


def _problem(options: argparse.Namespace, problem: access.PolicyProblem) -> str:
    return f"{options.policy}:{problem.line}:{problem.column}: {problem.message}"


def _progress(noun: str) -> Callable[[int], None]:
    def show(count: int) -> None:
        if sys.stderr.isatty():  # The cursor returns to the start of the line, so that the result overwrites it.
            print(f"{count:,} {noun}…\x1b[K", end="\r", file=sys.stderr, flush=True)

    return show


def _paths(heading: str, paths: Sequence[AccessPath], everything: Sequence[str] = ()) -> list[str]:
    lines, principal = ["", heading] if paths else [], ""
    for path in sorted(paths, key=lambda path: path.principal):
        if path.principal != principal:
            principal = path.principal
            lines.append(principal + _NOTES.get(path.type, ""))
        lines += _actions(_WORDS[path.access], path.actions, everything)
        for number, step in enumerate(path.steps):
            lines.append(f"{_INDENT}{'then ' if number else ''}assumes {_role(step.role)}")
            lines += [f"{_INDENT}  {line}" for line in _reasons(step.decision)]
        lines += [_INDENT + line for line in _reasons(path.decision)]
        if path.other_roles:
            lines.append(f"{_INDENT}also through {', '.join(map(_role, path.other_roles))}")
    return lines


def _role(entry: str) -> str:
    return entry if "role/" in entry else f"a role of {'any account' if entry == '*' else entry}"


def _actions(label: str, actions: Sequence[str], everything: Sequence[str]) -> list[str]:
    names = ", ".join(action.removeprefix("kms:") for action in actions)
    if len(actions) == len(everything) > 3:
        names = f"all {len(everything)} actions"
    return textwrap.wrap(names, WIDTH, initial_indent=f"  {label:<13}", subsequent_indent=_INDENT)


def _entry(label: str, entry: access.ActionAccess, everything: Sequence[str] = ()) -> list[str]:
    lines = _actions(label, entry.actions, everything)
    if entry.previous is None:
        return lines + [_INDENT + line for line in _reasons(entry.decision)]
    for title, decision in (("before", entry.previous), ("after", entry.decision)):
        first, *others = _reasons(decision)
        lines += [f"{_INDENT}{title}: {_WORDS[decision.access]}, {first}", *(f"{_INDENT}  {line}" for line in others)]
    return lines


def _reasons(decision: access.AccessDecision) -> Iterator[str]:
    source = _source(decision.statement, decision.grant_id)
    yield f"by {source}" if source else f"because {decision.reason}"
    for place, condition in enumerate(decision.conditions):
        own = _source(condition.statement, condition.grant_id)
        where = f" ({own})" if own and own != source else ""
        yield f"{condition_word(decision.conditions, place)} {condition.text}{where}"
        if others := condition.other_grants:
            yield f"or by {others:,} more grant{'s' * (others > 1)}, which `keycluster grant list` shows"
    if decision.has_more_conditions:
        yield "statements or grants that aren't listed may allow more requests, or deny some"


def _source(statement: access.Statement | None, grant_id: str | None) -> str:
    if statement is None:
        return f"grant {grant_id}" if grant_id else ""
    name = "" if statement.policy_type in ("key policy", "trust policy", "guardrail") else f" {statement.policy_name}"
    sid = f' "{statement.sid}"' if statement.sid else ""
    group = f" of group {statement.group}" if statement.group else ""
    return f"{statement.policy_type}{name}{group}, statement {statement.number}{sid}"


def _calls(calls: RecentCalls) -> Iterator[str]:
    if calls.unavailable is not None:
        yield f"recent calls were not checked: {calls.unavailable}"
        return
    count = sum(one.count for one in calls.affected)
    found = f"{calls.checked:,} checked" if calls.checked else "none in the delivered audit trail"
    yield f"recent calls: {found} since {when(calls.since)}, {count:,} affected"
    yield from (f"  incomplete: {omission}" for omission in calls.omissions)
    yield f"  {calls.completeness}"
    for one in calls.affected:
        verb = "would" if one.decision.access == "denied" else "might"
        last = when(one.last_time) + ("; that one would be" if verb == "might" and one.is_last_denied else "")
        yield f"  {verb} be denied: {one.count:,} x {one.action} by {one.principal}, last at {last}"
        yield from (_INDENT + line for line in _reasons(one.decision))
