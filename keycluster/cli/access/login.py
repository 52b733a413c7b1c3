"""Runs `keycluster login`, `logout` and `whoami`."""

import argparse
import re
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from keycluster.cli.common.completeness import require_complete
from keycluster.cli.common.confirmation import has_terminal
from keycluster.cli.common.connection import client_for, endpoints_file, read_region, run_calls, with_client
from keycluster.cli.common.output import CommandFailed, Output, failing_on, printable
from keycluster.cli.common.stored_login import (
    accepted_session,
    anonymous_client,
    current_key,
    login_settings,
    login_through,
)
from keycluster.cli.common.text_files import input_lines
from keycluster.client import errors, system
from keycluster.client.credentials import OperatorToken, as_first_read
from keycluster.client.endpoints import Endpoints
from keycluster.client.key_client import KeyClient
from keycluster.client.renewal import REJECTIONS
from keycluster.client.sign_on.device_flow import sign_on
from keycluster.client.sign_on.login import Login, SignOnNeeded, valid_sessions
from keycluster.client.sign_on.settings import LoginSettings
from keycluster.client.sign_on.store import Choice, Session
from keycluster.client.sign_on.web import SignOnFailed


def log_in(options: argparse.Namespace, output: Output) -> None:
    system.disable_core_dumps()
    endpoints, settings = _read_settings(options)
    client, can_ask = anonymous_client(endpoints, options.timeout), has_terminal() and not output.json
    with failing_on(errors.CredentialsUnavailable, SignOnFailed):
        login = login_through(client, settings)
        login.store.check_writable()
        stored = login.store.read()
        choice = _choice(options, settings, stored.session.choice if stored and stored.session else None, can_ask)
        session = None
        if stored is not None and stored.scopes == settings.scopes:
            session = _choose(client, login, choice, can_ask, may_sign_on=True)
        else:
            run_calls(lambda: _connect(client))  # Nobody should sign on only to learn that the region is unreachable.
        if session is None:
            _tell(f"Signing on at {settings.issuer}, for the region {endpoints.region}.")
            provider = login.oidc_client()
            tokens = sign_on(provider, settings.scopes, _tell)
            login.begin(provider, tokens)
            if not tokens.refresh_token:
                _tell("warning: the provider gives no refresh token, so the login lasts only as long as its session")
            session = _choose(client, login, choice, can_ask, may_sign_on=False)
    assert session is not None
    line = f"logged in to {endpoints.region} as {session.name}, with {session.choice}"
    output.result(_as_json(endpoints, settings, session), lines=[printable(line)])


def _read_settings(options: argparse.Namespace) -> tuple[Endpoints, LoginSettings]:
    path = endpoints_file(options)
    endpoints = read_region(path, options.region)
    if (settings := login_settings(endpoints)) is None:
        hint = "an operator writes such a file with `keycluster endpoints export FILE --oidc-issuer URL …`"
        raise CommandFailed(f"{path} has no `login` section, so it names no identity provider", hint=hint)
    return endpoints, settings


async def _connect(client: KeyClient) -> None:
    async with client:
        pass


def _choice(options: argparse.Namespace, settings: LoginSettings, previous: Choice | None, can_ask: bool) -> Choice:
    if options.role or options.scope:
        return Choice(options.role and _role_arn(options.role, settings.roles), options.scope)
    roles = list(dict.fromkeys(filter(None, (*settings.roles, previous.role_arn if previous else None))))
    if can_ask and roles:
        choices = [*map(Choice, roles), Choice()]
        default = 0 if previous is None else choices.index(Choice(previous.role_arn))
        chosen = choices[_ask([*map(str, choices)], default)]
        return previous if previous and previous.role_arn == chosen.role_arn else chosen
    if previous is not None:
        return previous
    if len(roles) > 1:
        hint = f"the endpoints file lists {', '.join(roles)}"
        raise CommandFailed("give --role ROLE, or --scope SCOPE as an operator", hint=hint, status=2)
    return Choice(*roles)


def _role_arn(given: str, listed: Sequence[str]) -> str:
    """A role's ARN includes its path, which only the file's list can supply."""
    if given.startswith("arn:"):
        return given
    account, name = given.split("/", 1)
    matching = (role for role in listed if role.split(":")[4] == account and role.endswith(f"/{name}"))
    return next(matching, f"arn:{listed[0].split(':')[1] if listed else 'aws'}:iam::{account}:role/{name}")


def _choose(client: KeyClient, login: Login, choice: Choice, can_ask: bool, *, may_sign_on: bool) -> Session | None:
    """Starts a session. Returns None if that needs a new sign-on. Raises CommandFailed."""

    async def choose() -> Session | list[str] | None:
        try:
            async with client:
                return await login.choose(choice)
        except SignOnNeeded:
            if may_sign_on:
                return None
            raise
        except errors.CredentialsUnavailable as error:
            if not isinstance(refusal := error.__cause__, errors.KmsError):
                raise
            if choice == Choice() and (listed := re.search(r"^Choose one .*: (\w+(, \w+)+)$", refusal.message)):
                return listed[1].split(", ")
            hint = "you are signed on: choose again with --role or --scope. To sign on as somebody else, log out first"
            raise CommandFailed(str(error), hint=hint) from None

    result = run_calls(choose)
    if not isinstance(result, list):
        return result
    if not can_ask:
        raise CommandFailed(f"give --scope: you have {', '.join(result)}", hint="that needs no new sign-on", status=2)
    scope = result[_ask([str(Choice(scope=each)) for each in result], None)]
    return _choose(client, login, Choice(scope=scope), can_ask, may_sign_on=may_sign_on)


def _ask(answers: Sequence[str], default: int | None) -> int:
    """Returns the index of the answer that the person chooses."""
    numbers = [str(index + 1) for index in range(len(answers))]
    for number, answer in zip(numbers, answers, strict=True):
        _tell(f"{number:>3}  {answer}")
    preset = "" if default is None else numbers[default]
    while True:
        print(f"Choose a number{preset and f' [{preset}]'}: ", end="", file=sys.stderr, flush=True)
        if (line := next(input_lines(), None)) is None:
            raise CommandFailed("the input ended before a choice was made")
        if (typed := line.strip() or preset) in numbers:
            return numbers.index(typed)


def _tell(text: str) -> None:
    print(printable(text), file=sys.stderr, flush=True)


def log_out(options: argparse.Namespace, output: Output) -> None:
    endpoints, settings = _read_settings(options)
    with failing_on(errors.CredentialsUnavailable):
        login = login_through(anonymous_client(endpoints, options.timeout), settings)
    # The file goes first, so that no other process renews the login meanwhile.
    if (stored := run_calls(login.remove)) is None:
        output.result({"Region": endpoints.region, "WasLoggedIn": False}, lines=["you weren't logged in"])
        return
    omissions, is_revoked = [], False
    if stored.refresh_token:
        try:
            if not (is_revoked := login.oidc_client().revoke(stored.refresh_token)):
                _tell("warning: the provider offers no revocation, so a copy of the refresh token would still work")
        except SignOnFailed as error:
            omissions.append(f"the refresh token is deleted, but not revoked: {error}")
    try:
        run_calls(lambda: _end_sessions(endpoints, valid_sessions(stored), options.timeout))
    except CommandFailed as error:
        omissions.append(f"the session is deleted, but the region may accept it for up to an hour: {error}")
    result = {"Region": endpoints.region, "WasLoggedIn": True, "RefreshTokenRevoked": is_revoked}
    output.result(result, lines=[printable(f"logged out of {endpoints.region}")])
    require_complete(omissions)


async def _end_sessions(endpoints: Endpoints, sessions: Sequence[Session], seconds_max: float) -> None:
    """Raises the first refusal after it has tried all of them."""
    refusals = []
    for session in reversed(sessions):
        try:
            async with client_for(replace(endpoints, credentials=session.credentials), seconds_max) as client:
                await client.end_session()
        except REJECTIONS:
            pass  # It has ended already.
        except errors.KmsError as refusal:
            if refusal.retryable:
                raise
            refusals.append(refusal)
    if refusals:
        raise refusals[0]


def whoami(options: argparse.Namespace, output: Output) -> None:
    endpoints = read_region(endpoints_file(options), options.region)
    if (settings := login_settings(endpoints)) is not None:
        session = run_calls(lambda: accepted_session(endpoints, settings, options.timeout))
        _show(output, _as_json(endpoints, settings, session), session.seconds_left())
    elif isinstance(source := as_first_read(endpoints.credentials), OperatorToken):
        key = run_calls(lambda: current_key(endpoints, options.timeout))
        _show(output, {"Region": endpoints.region, "Scope": source.scope, "AccessKeyId": key.access_key_id}, None)
    else:
        caller = with_client(options, lambda client: client.sts.get_caller_identity())
        _show(output, {"Region": endpoints.region, "Account": caller.account, "Arn": caller.arn}, None)


def _as_json(endpoints: Endpoints, settings: LoginSettings, session: Session) -> dict[str, Any]:
    left = session.seconds_left()
    fields = {
        "Name": session.name,
        "Issuer": settings.issuer,
        "Region": endpoints.region,
        "Account": session.account,
        "Arn": session.arn,
        "Scope": session.choice.scope,
        "Binding": session.binding,
        "AccessKeyId": session.access_key_id,
        "Expiration": None if left is None else int(time.time() + left),
    }
    return {name: value for name, value in fields.items() if value is not None}


def _show(output: Output, fields: dict[str, Any], seconds_left: float | None) -> None:
    labels = {"Arn": "ARN", "AccessKeyId": "access key"}
    rows = [[labels.get(name, name.lower()), value] for name, value in fields.items() if name != "Expiration"]
    if seconds_left is not None:
        rows.append(["session", f"ends in {max(seconds_left, 0) / 60:.0f} min, unless it is renewed"])
    output.table(["", ""], rows, value=fields)
