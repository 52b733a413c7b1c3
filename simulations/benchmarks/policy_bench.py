"""Measures the cost of policies and grants, relative to the default key policy, for Encrypt on the native API with 64
requests in flight.

A user encrypts with several keys. The first has the default policy, and the user's own policy allows its use. The
others have longer policies or grants. Requests use 32 different encryption contexts. The first row compares the user
with the account's root, for which no policy is evaluated. The last two compare role sessions with that root.

python -m keycluster.simulations.benchmarks.policy_bench --seconds 2 --rounds 3
"""

import argparse
import json
import statistics
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

import trio

from keycluster import Credentials, KeyClient, read_endpoints
from keycluster.cluster.wire import sts
from keycluster.cluster.wire.errors import UnsupportedOperationException
from keycluster.cluster.wire.frames import Request, encode_requests
from keycluster.cluster.wire.operations import EncryptRequest, GrantConstraints
from keycluster.simulations.benchmarks.light import Load, count_frame_replies, drive
from keycluster.simulations.benchmarks.processes import START_S_MAX, Region, region
from keycluster.simulations.benchmarks.ready_made import DEADLINE_MS, PLAINTEXT, logged_in

TURN_S: Final = 0.2
CONTEXTS, UNITS_IN_FLIGHT = 32, 2
GRANTS: Final = 10_000
GRANTS_AT_ONCE: Final = 128
NOBODY: Final = "no-such-app"


@dataclass(frozen=True, slots=True)
class PolicyRow:
    """Compares one policy setup with its baseline, measured in short alternating runs."""

    what: str
    default_per_s: float
    measured_per_s: float
    ratio: float
    """The median of the rate ratios, each from one pair of back-to-back runs."""
    default_us: float
    measured_us: float
    """The event loop's CPU time per call: the lower quartile of the runs, since other programs can only add to it."""
    processor_ratio: float
    aim: float | None


@dataclass(frozen=True, slots=True)
class _Caller:
    arn: str
    access_key_id: str
    secret: str


@dataclass(frozen=True, slots=True)
class _Case:
    what: str
    aim: float | None
    key: str
    caller: _Caller
    baseline: _Case | None = None
    """The case to compare with, if it isn't the user under the default policy."""


def measure_policies(
    *, seconds: float, rounds: int, tell: Callable[[str], None], grants: int = GRANTS
) -> dict[str, Any]:
    """Starts a node and runs the measurements. Each comparison takes twice `seconds` times `rounds`."""
    turns = max(4, round(seconds * rounds / TURN_S))
    with tempfile.TemporaryDirectory(prefix="keycluster-bench-") as folder, region(Path(folder), nodes=1) as one:
        tell(f"policies, and {grants:,} grants")
        default, cases = trio.run(_prepare, one, grants)
        _load(one, default)
        rows = []
        for case in cases:
            tell(f"Encrypt with {case.what}")
            _load(one, case)
            rows.append(_row(case, [(_load(one, case.baseline or default), _load(one, case)) for _ in range(turns)]))
    return {"rows": [asdict(row) for row in rows]}


def _row(case: _Case, pairs: list[tuple[_Loaded, _Loaded]]) -> PolicyRow:
    default_us, measured_us = (_good([pair[side].node_us for pair in pairs]) for side in (0, 1))
    return PolicyRow(
        case.what,
        statistics.median(default.rate for default, _ in pairs),
        statistics.median(measured.rate for _, measured in pairs),
        statistics.median(measured.rate / default.rate for default, measured in pairs),
        default_us,
        measured_us,
        default_us / measured_us,
        case.aim,
    )


def _good(times: list[float]) -> float:
    """Returns the lower quartile of the measurements."""
    return statistics.quantiles(times, n=4)[0]


# Users, policies and grants.


async def _prepare(one: Region, grants: int) -> tuple[_Case, list[_Case]]:
    endpoints = one.endpoints()
    async with KeyClient.from_endpoints(one.endpoints_file) as client:
        caller = await client.sts.get_caller_identity()
        root = _Caller(caller.arn, endpoints["access_key_id"], endpoints["secret_access_key"])
        alice, bob = [await _new_user(client, name) for name in ("alice", "bob")]
        default = await _new_key(client, root, [])
        plain = await _new_key(client, root, _ten_statements(alice, {}))
        conditions = await _new_key(client, root, _ten_statements(alice, _ten_conditions()))
        granted = await _new_key(client, root, [])
        await _allow_use(client, alice, default)
        await _grant_many(client, granted, alice, grants - 1)
        await _grant(client, granted, bob, GrantConstraints())
        whole, limited = await _sessions(client, one, alice, default)
    as_root = _Case("no policy to ask, as root", None, default, root)
    return _Case("the default policy", None, default, alice), [
        as_root,
        _Case("ten statements", 0.95, plain, alice),
        _Case("ten statements with a condition each", 0.8, conditions, alice),
        _Case(f"{grants:,} grants, one for each encryption context", 0.9, granted, alice),
        _Case(f"the only grant of a user, among {grants:,}", 0.9, granted, bob),
        _Case("a role with ten attached policies, against the root", 0.9, default, whole, as_root),
        _Case("also a boundary, a session policy and a session tag, against the root", None, default, limited, as_root),
    ]


async def _sessions(client: KeyClient, one: Region, user: _Caller, key: str) -> tuple[_Caller, _Caller]:
    """Returns sessions of two roles with ten managed policies, of which the last allows the key.

    The second also has a permissions boundary, and a session policy that tests a session tag.
    """
    allowed = {"Effect": "Allow", "Action": ["kms:Encrypt", "kms:Decrypt"], "Resource": f"arn:aws:kms:*:*:key/{key}"}
    others = [{**allowed, "Resource": f"arn:aws:kms:*:*:key/other-{number}"} for number in range(9)]
    arns = [
        (await client.iam.create_policy(policy_name=f"p{number}", policy_document=_document(statement))).policy.arn
        for number, statement in enumerate([*others, allowed])
    ]
    trust = _document(
        {"Effect": "Allow", "Principal": {"AWS": user.arn}, "Action": ["sts:AssumeRole", "sts:TagSession"]}
    )
    limits: dict[str, Any] = {
        "policy": _document({**allowed, "Condition": {"StringEquals": {"aws:PrincipalTag/app": "bench"}}}),
        "tags": [sts.Tag(key="app", value="bench")],
    }
    endpoints = replace(read_endpoints(one.endpoints_file), credentials=Credentials(user.access_key_id, user.secret))
    sessions = []
    async with KeyClient(endpoints) as of_user:
        for name, boundary, terms in (("whole", None, {}), ("limited", arns[-1], limits)):
            created = await client.iam.create_role(
                role_name=name, assume_role_policy_document=trust, permissions_boundary=boundary
            )
            for arn in arns:
                await client.iam.attach_role_policy(role_name=name, policy_arn=arn)
            assumed = await of_user.sts.assume_role(role_arn=created.role.arn, role_session_name="bench", **terms)
            given = assumed.credentials
            sessions.append(_Caller(assumed.assumed_role_user.arn, given.access_key_id, given.secret_access_key))
    return sessions[0], sessions[1]


def _document(statement: dict[str, Any]) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": statement})


async def _new_user(client: KeyClient, name: str) -> _Caller:
    """Creates a user with an access key. Retries while a new region doesn't support users yet, until its node has
    reported its release."""
    user = None
    with trio.fail_after(START_S_MAX):
        while user is None:
            try:
                user = (await client.iam.create_user(user_name=name)).user
            except UnsupportedOperationException:
                await trio.sleep(0.1)
    made = (await client.iam.create_access_key(user_name=name)).access_key
    return _Caller(user.arn, made.access_key_id, made.secret_access_key)


async def _new_key(client: KeyClient, root: _Caller, statements: list[dict[str, Any]]) -> str:
    """Creates a key whose policy is these statements followed by the default one."""
    default = {"Effect": "Allow", "Principal": {"AWS": root.arn}, "Action": "kms:*", "Resource": "*"}
    policy = json.dumps({"Version": "2012-10-17", "Statement": [*statements, default]}) if statements else None
    return (await client.create_key(policy=policy)).key_metadata.key_id


def _ten_conditions() -> Mapping[int, dict[str, Any]]:
    """Returns ten conditions that must all be evaluated: the first eight are for Deny statements that don't match, and
    only the last one allows the call."""
    return dict(
        enumerate(
            [
                {"NotIpAddress": {"aws:SourceIp": ["127.0.0.0/8", "10.0.0.0/8"]}},
                {"Bool": {"aws:SecureTransport": "false"}},
                {"StringNotEquals": {"kms:EncryptionContext:app": "bench"}},
                {"StringLike": {"kms:EncryptionContext:app": "other-*"}},
                {"StringNotEquals": {"kms:KeySpec": "SYMMETRIC_DEFAULT"}},
                {"ForAnyValue:StringEquals": {"kms:EncryptionContextKeys": "secret"}},
                {"ArnNotLike": {"aws:PrincipalArn": "arn:aws:iam::*:user/*"}},
                {"DateLessThan": {"aws:CurrentTime": "2020-01-01T00:00:00Z"}},
                {"StringEquals": {"kms:EncryptionContext:app": NOBODY}},
                {"StringEquals": {"kms:EncryptionContext:app": "bench"}},
            ]
        )
    )


def _ten_statements(user: _Caller, conditions: Mapping[int, dict[str, Any]]) -> list[dict[str, Any]]:
    """Returns ten policy statements, of which the last allows the user to encrypt."""
    statements = []
    for number in range(10):
        statement = {"Sid": str(number), "Effect": "Allow", "Principal": {"AWS": user.arn}, "Resource": "*"}
        statement["Action"] = ["kms:Encrypt", "kms:Decrypt"] if conditions or number == 9 else "kms:Describe*"
        if conditions:
            statement["Condition"] = conditions[number]
            statement["Effect"] = "Deny" if number < 8 else "Allow"
        statements.append(statement)
    return statements


async def _allow_use(client: KeyClient, user: _Caller, key: str) -> None:
    """Gives the user an inline policy that allows this key and no other."""
    statement = {"Effect": "Allow", "Action": ["kms:Encrypt", "kms:Decrypt"], "Resource": f"arn:aws:kms:*:*:key/{key}"}
    name = user.arn.rpartition("/")[2]
    await client.iam.put_user_policy(user_name=name, policy_name="use", policy_document=_document(statement))


async def _grant(client: KeyClient, key: str, user: _Caller, constraints: GrantConstraints) -> None:
    await client.create_grant(
        key_id=key, grantee_principal=user.arn, operations=["Encrypt", "Decrypt"], constraints=constraints
    )


async def _grant_many(client: KeyClient, key: str, user: _Caller, count: int) -> None:
    """Creates `count` grants, each for a different encryption context."""
    numbers = iter(range(count))

    async def grant() -> None:
        for number in numbers:
            await _grant(client, key, user, GrantConstraints(encryption_context_equals=_context(number)))

    async with trio.open_nursery() as nursery:
        for _ in range(GRANTS_AT_ONCE):
            nursery.start_soon(grant)


# The load.


@dataclass(frozen=True, slots=True)
class _Loaded:
    rate: float
    node_us: float
    """The node's CPU time per call."""


def _context(number: int) -> dict[str, str]:
    return {"app": "bench", "file": f"backup/{number:05}"}


def _load(one: Region, case: _Case) -> _Loaded:
    """Runs the load once, for one short measurement."""
    node = one.first_node()
    load = Load(
        _frames(case.key), count_frame_replies, CONTEXTS, in_flight=UNITS_IN_FLIGHT, seconds=TURN_S, warm_up_seconds=0.0
    )
    connection = logged_in(node["native"], case.caller.access_key_id, case.caller.secret)
    before = _processor_ns(node["pid"])
    rate = drive(load, [connection])
    used = _processor_ns(node["pid"]) - before
    connection.close()
    return _Loaded(rate, used / 1_000 / (rate * TURN_S))


def _frames(key: str) -> bytes:
    """Encodes one request per frame, as individual calls would arrive."""
    requests = [
        EncryptRequest(key_id=key, plaintext=PLAINTEXT, encryption_context=_context(number))
        for number in range(CONTEXTS)
    ]
    return b"".join(
        encode_requests([Request(number, "Encrypt", DEADLINE_MS, None, request)])
        for number, request in enumerate(requests, 1)
    )


def _processor_ns(pid: int) -> int:
    """Returns the CPU time of the process's main thread, which runs the event loop. Other threads come and go."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--grants", type=int, default=GRANTS)
    options = parser.parse_args()
    measured = measure_policies(
        seconds=options.seconds,
        rounds=options.rounds,
        tell=lambda text: print(f"… {text}", flush=True),
        grants=options.grants,
    )
    print(json.dumps(measured, indent=2, ensure_ascii=False))


if __name__ == "__main__":
    main()
