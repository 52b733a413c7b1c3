"""Generates random cases for differential tests. Covers all policy elements and operators, with well-typed values."""

from random import Random
from typing import Any, Final

from tests.support.cluster.policies.case import Case
from tests.support.cluster.policies.context import ACCOUNT, KEY, OTHER, WHO

ASKERS: Final = [name for name in WHO if name != "token"]
PRINCIPALS: Final = [
    "*",
    ACCOUNT,
    OTHER,
    *(WHO[name].arn for name in ("root", "alice", "bob", "app", "carol")),
    f"arn:aws:iam::{ACCOUNT}:role/app",
    f"arn:aws:iam::{OTHER}:role/batch",
]
ACTIONS: Final = ["*", "kms:*", "kms:Enc*", "kms:Decrypt", "KMS:?ncrypt", "kms:GenerateDataKey*", "kms:*Key", "kms:D*"]
RESOURCES: Final = [
    "*",
    KEY,
    f"{KEY[:-3]}*",
    f"arn:aws:kms:*:{ACCOUNT}:key/*",
    "arn:aws:kms:us-west-2:*:key/1234abcd-????-34cd-*",
    f"arn:aws:kms:eu-west-1:{ACCOUNT}:key/*",
    "arn:aws:kms:*",
    f"arn:aws:kms:us-west-2:{ACCOUNT}:key/${{aws:username}}*",
]

PAIR: Final = "kms:EncryptionContext:"
NAMES: Final = "kms:EncryptionContextKeys"
TEXTS: Final = ["a", "A", "a*", "*a*", "a?b", "", "${aws:username}", "home/${aws:username}/*", "${aws:username, 'x'}"]
NUMBERS: Final = ["5", "7", "7.5", "-1"]
DATES: Final = ["2026-12-20", "2026-12-20T00:00:00Z", "2026-12-20T01:00:00+01:00", "2025-01"]
ADDRESSES: Final = ["10.0.0.0/8", "203.0.113.0/24", "2001:db8::/32", "10.1.2.3/32"]
ARNS: Final = [
    WHO["alice"].arn,
    "arn:aws:iam::*:user/*",
    "arn:aws:iam::*:role/?pp",
    f"arn:aws:iam::{ACCOUNT}:*",
    "arn:aws:iam::*:user/${aws:username}",
]
EQUALS: Final = ("Equals", "NotEquals")
ORDERS: Final = (*EQUALS, "LessThan", "LessThanEquals", "GreaterThan", "GreaterThanEquals")
OPERATORS: Final[dict[str, tuple[list[str], list[str]]]] = {
    **{
        f"String{name}": (TEXTS, [f"{PAIR}text", "aws:username", "aws:userid"])
        for name in (*EQUALS, "EqualsIgnoreCase", "NotEqualsIgnoreCase", "Like", "NotLike")
    },
    **{f"Numeric{name}": (NUMBERS, [f"{PAIR}number"]) for name in ORDERS},
    **{f"Date{name}": (DATES, [f"{PAIR}date", "aws:CurrentTime"]) for name in ORDERS},
    "Bool": (["true", "false"], ["aws:SecureTransport"]),
    "IpAddress": (ADDRESSES, ["aws:SourceIp"]),
    "NotIpAddress": (ADDRESSES, ["aws:SourceIp"]),
    **{f"Arn{name}": (ARNS, [f"{PAIR}arn", "aws:PrincipalArn"]) for name in (*EQUALS, "Like", "NotLike")},
}
"""Maps each operator to sample policy values, and to condition keys of the same type."""
VALUES: Final = {
    "text": ["a", "A", "ab", "a-b", "", "alice", "home/alice/1", "x", "*"],
    "number": ["5", "6", "7.5"],
    "date": ["2025-01-01T00:00:00Z", "2026-12-20T00:00:00Z", "2026-12-21"],
    "arn": [WHO["alice"].arn, WHO["carol"].arn, "arn:aws:iam::1:role/app", "arn:aws:iam::1:role/x:y"],
}
"""Sample values for each encryption context key."""


def generated(seed: int) -> Case:
    """Returns a random case. The same seed always gives the same policies and context."""
    random = Random(seed)
    names = [name for name in VALUES if random.random() < 0.6]
    context: dict[str, Any] = {f"{PAIR}{name}": random.choice(VALUES[name]) for name in names}
    if names:
        context[NAMES] = names
    context |= {
        "aws:SourceIp": random.choice(["10.1.2.3", "203.0.113.9", "2001:db8::1"]),
        "aws:SecureTransport": random.choice(["true", "false"]),
        "aws:CurrentTime": random.choice(["2026-12-20T00:00:00Z", "2026-06-01T10:00:00Z"]),
    }
    return Case(
        who=random.choice(ASKERS),
        action=random.choice(["kms:Encrypt", "kms:Decrypt", "kms:GenerateDataKey"]),
        resource=KEY,
        on_resource=[_statement(random, on_key=True) for _ in range(random.randint(1, 4))],
        own=[_statement(random, on_key=False) for _ in range(random.randint(0, 3))],
        context=context,
    )


def _statement(random: Random, *, on_key: bool) -> dict[str, Any]:
    denies = random.random() < 0.2
    statement: dict[str, Any] = {"Effect": "Deny" if denies else "Allow"}
    if on_key:
        element = "NotPrincipal" if denies and random.random() < 0.3 else "Principal"
        statement[element] = {"AWS": _some(random, PRINCIPALS, 3)}
    statement[random.choice(["Action", "Action", "Action", "NotAction"])] = _some(random, ACTIONS, 2)
    statement["NotResource" if random.random() < 0.15 else "Resource"] = _some(random, RESOURCES, 2)
    statement["Condition"] = dict(_condition(random) for _ in range(random.choice([0, 0, 1, 1, 2])))
    return statement


def _condition(random: Random) -> tuple[str, dict[str, Any]]:
    kind = random.random()
    if kind < 0.1:
        return "Null", {random.choice([f"{PAIR}text", "aws:username", NAMES]): random.choice(["true", "false"])}
    if kind < 0.25:
        operator = random.choice(["ForAllValues:", "ForAnyValue:"]) + random.choice(["StringEquals", "StringNotLike"])
        return operator, {NAMES: _some(random, [*VALUES, "other", "?????", "*"], 3)}
    name = random.choice(list(OPERATORS))
    values, keys = OPERATORS[name]
    if_exists = random.choice(["", "", "IfExists"])
    return name + if_exists, {
        key: _some(random, values, 2) for key in random.sample(keys, random.randint(1, len(keys)))
    }


def _some(random: Random, values: list[str], count_max: int) -> str | list[str]:
    """Picks one value, bare or in a list, or several. Favours the first, which is usually the broadest."""
    chosen = [
        values[0] if random.random() < 0.4 else random.choice(values) for _ in range(random.randint(1, count_max))
    ]
    return chosen[0] if len(chosen) == 1 and random.random() < 0.5 else chosen
