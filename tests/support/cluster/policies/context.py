"""Builds policies, principals and access requests from the short forms used by the files in `cases/`."""

import json
from collections.abc import Mapping
from typing import Any

from keycluster.cluster import policies
from keycluster.cluster.policies import (
    AccessRequest,
    Context,
    Policy,
    PolicyKind,
    compile_policy,
    fold,
    root,
    session,
    user,
    web_identity,
)
from keycluster.cluster.policies.budget import UNLIMITED, Meter
from keycluster.cluster.policies.condition_keys import find_key
from tests.support.paths import TESTS

ACCOUNT, OTHER = "111122223333", "444455556666"
KEY = f"arn:aws:kms:us-west-2:{ACCOUNT}:key/1234abcd-12ab-34cd-56ef-1234567890ab"
ROLE = f"arn:aws:iam::{ACCOUNT}:role/target"
ISSUER = "oidc.example.com/id/EXAMPLE"
DEFAULT = [
    {"Effect": "Allow", "Principal": {"AWS": f"arn:aws:iam::{ACCOUNT}:root"}, "Action": "kms:*", "Resource": "*"}
]

WHO = {
    "root": root(ACCOUNT),
    "alice": user(f"arn:aws:iam::{ACCOUNT}:user/alice", "AIDAALICE"),
    "bob": user(f"arn:aws:iam::{ACCOUNT}:user/ops/bob", "AIDABOB"),
    "app": session(f"arn:aws:iam::{ACCOUNT}:role/app", "AROAAPP", "s1"),
    "app2": session(f"arn:aws:iam::{ACCOUNT}:role/app", "AROAAPP", "s2"),
    "other-root": root(OTHER),
    "carol": user(f"arn:aws:iam::{OTHER}:user/carol", "AIDACAROL"),
    "batch": session(f"arn:aws:iam::{OTHER}:role/batch", "AROABATCH", "s1"),
    "token": web_identity(f"arn:aws:iam::{ACCOUNT}:oidc-provider/{ISSUER}"),
}
UNIQUE_IDS = {
    **{WHO[name].arn: WHO[name].user_id for name in ("alice", "bob", "carol")},
    f"arn:aws:iam::{ACCOUNT}:role/app": "AROAAPP",
    f"arn:aws:sts::{ACCOUNT}:assumed-role/app/s1": "AROAAPP",
    f"arn:aws:iam::{OTHER}:role/batch": "AROABATCH",
}


def read_policy(text: str, kind: PolicyKind, **options: Any) -> policies.Document:
    """Reads a policy, however costly it is."""
    return policies.read_policy(text, kind, Meter(UNLIMITED), **options)


def decide(asked: AccessRequest, meter: Meter | None = None, **inputs: Any) -> policies.Decision:
    return policies.decide(asked, meter or Meter(asked.steps_max), **inputs)


def cases(name: str) -> list[dict[str, Any]]:
    """Returns the groups of cases in one file."""
    groups = json.loads((TESTS / "cluster/policies/cases" / f"{name}.json").read_text())["groups"]
    assert isinstance(groups, list)
    return groups


def policy(statements: Any, kind: PolicyKind, *, version: str = "2012-10-17", name: str = "default") -> Policy:
    text = json.dumps({"Version": version, "Statement": statements})
    return compile_policy(read_policy(text, kind), UNIQUE_IDS, name=name)


def identity(*statements: Any) -> list[Policy]:
    return [policy(list(statements), PolicyKind.IDENTITY)] if statements else []


def context(values: Mapping[str, Any]) -> Context:
    """Builds a request context from condition keys, spelled as in a policy."""
    found: dict[tuple[str, str], tuple[str, ...]] = {}
    for written, value in values.items():
        key, part = find_key(written, [fold(ISSUER)])
        found[key.name, part] = tuple(value) if isinstance(value, list) else (value,)
    return lambda name, part: found.get((name, part), ())


def question(who: str, action: str, resource: str = KEY, **values: Any) -> AccessRequest:
    """Builds an access request. `values` maps condition keys to their values."""
    principal = WHO[who]
    account = principal.account if resource == "*" else resource.split(":", 5)[4]
    return AccessRequest(principal, action, resource, account, context(values))
