"""`keycluster iam simulate`: shows whether a principal may perform an action, and why."""

import argparse
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import keycluster
from keycluster.cli.access.iam_temporary import add_session_options, policy_arns, session_policy
from keycluster.cli.common.arguments import context_of, pair
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.common.text_files import read_text_file
from keycluster.cluster.wire.arn import Arn, resource_of
lazy from keycluster import ConditionKeyValues, KeyClient
lazy from keycluster.cluster.wire.access import SimulateAccessResponse, Statement

DESCRIPTION: Final = (
    "Evaluates whether a principal may perform an action, without performing it. Shows the statement or grant that "
    "decides, or the statement that is missing. Exit status: 0 allowed, 1 denied, 2 error."
)
NOT_ALLOWED: Final = 1
FROM_FILE: Final = "token:"
CERTIFICATE_FILE: Final = "certificate:"
TOKEN_BYTES_MAX: Final = 65_536
POLICIES: Final = {
    "key policy": "the key policy",
    "trust policy": "the role's trust policy",
    "guardrail": "the region's guardrail",
}
LIMITS: Final = {"permissions boundary": "the permissions boundary", "session policy": "a session policy"}


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    simulate = region_command(
        commands, "simulate", "check whether a principal may perform an action, and why", _simulate,
        description=DESCRIPTION,
    )  # fmt: skip
    simulate.add_argument(
        "who",
        metavar="WHO",
        help="the principal: an ARN, or its resource part, such as user/alice or role/backup; the access key id of a "
        "session; token:FILE for the bearer of an identity token; or certificate:FILE for a machine's login, with its "
        "certificate and intermediates in PEM",
    )
    simulate.add_argument("action", metavar="ACTION", help="the action, such as kms:Decrypt")
    simulate.add_argument(
        "resource",
        metavar="KEY",
        nargs="?",
        help="key id, ARN or alias; for IAM and STS actions, a user, role, group or policy",
    )
    simulate.add_argument(
        "--context",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="a pair of the encryption context (repeatable)",
    )
    simulate.add_argument(
        "--condition",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="a condition key's value, such as aws:SourceIp=192.0.2.7 (repeatable; default: the values of this "
        "request)",
    )
    add_session_options(simulate)
    simulate.set_defaults(failed=2)


def _simulate(options: argparse.Namespace, output: Output) -> int:
    token, certificate, policy = _token(options.who), _certificate(options.who), session_policy(options)

    async def act(client: KeyClient) -> SimulateAccessResponse:
        return await client.simulate_access(
            principal=options.who if token is None and certificate is None else None,
            certificate=certificate,
            web_identity_token=token,
            action_name=options.action,
            resource=options.resource,
            encryption_context=context_of(options.context),
            conditions=_conditions(options.condition),
            session_policy=policy,
            session_policy_arns=await policy_arns(client, options) or None,
            session_tags=dict(map(pair, options.tag)) or None,
        )

    answer = with_client(options, act)
    output.result(answer, lines=list(_explained(answer, answer.denied_action or options.action)))
    return 0 if answer.allowed else NOT_ALLOWED


def _token(who: str) -> str | None:
    """Reads the identity token that `token:FILE` names. Returns None if `who` is a principal."""
    if not who.startswith(FROM_FILE):
        return None
    return read_text_file(Path(who.removeprefix(FROM_FILE)), "an identity token", bytes_max=TOKEN_BYTES_MAX).strip()


def _certificate(who: str) -> str | None:
    """Returns only the certificates, because the file may have the private key too."""
    if not who.startswith(CERTIFICATE_FILE):
        return None
    path = Path(who.removeprefix(CERTIFICATE_FILE))
    text = read_text_file(path, "a certificate", bytes_max=TOKEN_BYTES_MAX)
    if not (blocks := re.findall(r"-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----", text)):
        raise CommandFailed(f"{path} has no certificate in PEM")
    return "\n".join(blocks)


def _conditions(texts: list[str]) -> list[ConditionKeyValues] | None:
    """Parses --condition options. A repeated name becomes a multivalued condition key."""
    found: dict[str, list[str]] = {}
    for name, value in map(pair, texts):
        found.setdefault(name, []).append(value)
    return [keycluster.ConditionKeyValues(name=name, values=tuple(values)) for name, values in found.items()] or None


def _explained(answer: SimulateAccessResponse, action: str) -> Iterator[str]:
    yield f"{'allowed' if answer.allowed else 'not allowed'}: {answer.reason}"
    if answer.denied_action is not None:
        yield f"  {'session tags need' if 'Tag' in answer.denied_action else 'it also needs'} {answer.denied_action}"
    if answer.statement is not None:
        yield f"  decided by {_place(answer.statement)}"
    if answer.grant_id is not None:
        yield f"  decided by grant {answer.grant_id}"
    if answer.message is not None:
        yield f"  the caller is told: {answer.message}"
    for miss in answer.near_misses:
        elsewhere = "" if miss.policy_type == "trust policy" else "on another resource, or "
        yield f"  {_place(miss)} allows it {elsewhere}under conditions that aren't met"
    if answer.missing is not None:
        yield f"  missing in {_whose(answer)}: {json.dumps(_missing(answer, action))}"


def _place(statement: Statement) -> str:
    sid = f" ({statement.sid})" if statement.sid else ""
    name = POLICIES.get(statement.policy_type, f"{statement.policy_type} {statement.policy_name}")
    group = f", attached to group {statement.group}" if statement.group else ""
    return f"statement {statement.number}{sid} of {name}{group}"


def _whose(answer: SimulateAccessResponse) -> str:
    if answer.missing in POLICIES or answer.missing in LIMITS:
        return (POLICIES | LIMITS)[answer.missing]
    kind, *names = resource_of(answer.principal).split("/")
    return f"a policy of role {names[0]}" if kind == "assumed-role" else f"a policy of {kind} {names[-1]}"


def _missing(answer: SimulateAccessResponse, action: str) -> dict[str, Any]:
    """Builds the policy statement that would allow the denied request."""
    if ":trust-anchor/" in answer.principal:
        service, actions = "rolesanywhere.amazonaws.com", ["sts:AssumeRole", "sts:TagSession", "sts:SetSourceIdentity"]
        # A statement without such a test would admit every certificate of the CA.
        named = {"aws:PrincipalTag/x509Subject/CN": "THE CERTIFICATE'S COMMON NAME"}
        tests = {"ArnEquals": {"aws:SourceArn": answer.principal}, "StringEquals": named}
        return {"Effect": "Allow", "Principal": {"Service": service}, "Action": actions, "Condition": tests}
    if answer.subject is not None:
        of_token = {"StringEquals": {f"{answer.principal.partition('/')[2]}:sub": answer.subject}}
        issuer = {"Federated": answer.principal}
        return {"Effect": "Allow", "Principal": issuer, "Action": action, "Condition": of_token}
    if answer.missing in POLICIES:
        statement = {"Effect": "Allow", "Principal": {"AWS": _named(answer.principal)}, "Action": action}
        return {**statement, "Resource": "*"} if answer.missing == "key policy" else statement
    return {"Effect": "Allow", "Action": action, "Resource": answer.resource}


def _named(principal: str) -> str:
    """Replaces a session's ARN with its role's ARN, because session names vary."""
    partition, _, _, account, name = Arn.of(principal)
    kind, *names = name.split("/")
    return f"arn:{partition}:iam::{account}:role/{names[0]}" if kind == "assumed-role" else principal
