"""A trust policy tells apart issuers whose URLs differ only in case, which region version 3 could register."""

import pytest

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.iam.credentials import WebIdentity
from keycluster.cluster.schema.iam.issuers import IssuerKey, RegisterIssuer
from tests.support.context_on_memory import ACCOUNT
from tests.support.identity_machine import IdentityMachine
from tests.support.policy_region import policy
from tests.support.token_issuer import AUDIENCE

LOWER, UPPER = "id.test/prod", "id.test/Prod"
TOKENS = {(issuer, subject) for issuer in (LOWER, UPPER) for subject in ("api", "job")}


def trusts(issuers, effect="Allow", **condition):
    providers = [f"arn:aws:iam::{ACCOUNT}:oidc-provider/{issuer}" for issuer in issuers]
    principal = {"Federated": providers} if providers else "*"
    return {"Effect": effect, "Principal": principal, "Action": "sts:AssumeRoleWithWebIdentity", "Condition": condition}


def admitted(machine):
    def admits(issuer, subject):
        token = WebIdentity(f"https://{issuer}", (("aud", (AUDIENCE,)), ("sub", (subject,))))
        body = machine.new_web_session("pods", web_identity=token, session="api")
        return machine.apply(body, caller=machine.web_caller(token)).error() is None

    return {token for token in TOKENS if admits(*token)}


BOTH, API = (LOWER, UPPER), {(LOWER, "api"), (UPPER, "api")}


@pytest.mark.parametrize(
    ("statements", "before", "after"),
    [
        ([trusts(BOTH, StringEquals={f"{LOWER}:sub": "api"})], API, {(LOWER, "api")}),
        ([trusts(BOTH, StringEquals={"ID.TEST/Prod:SUB": "api"})], API, {(UPPER, "api")}),
        ([trusts(BOTH, StringEquals={"id.test/PROD:sub": "api"})], API, set()),
        ([trusts(BOTH), trusts((), "Deny", StringNotEquals={f"{LOWER}:sub": "api"})], API, {(LOWER, "api")}),
        ([trusts(BOTH, StringEquals={"sts:RoleSessionName": f"${{{LOWER}:sub}}"})], API, {(LOWER, "api")}),
        # No token gains access.
        ([trusts(BOTH), trusts(BOTH, "Deny", StringEquals={f"{LOWER}:sub": "job"})], API, API),
        ([trusts(BOTH, StringNotEquals={f"{LOWER}:sub": "job"})], API, API),
        # Policies that never mixed them.
        ([trusts([issuer], StringEquals={f"{issuer}:sub": "api"}) for issuer in BOTH], API, API),
        ([trusts([UPPER], StringEquals={f"{LOWER}:sub": "api"})], {(UPPER, "api")}, {(UPPER, "api")}),
    ],
)
def test_a_token_gains_nothing_from_a_condition_on_the_other_issuer(statements, before, after):
    machine = IdentityMachine(version=3)
    for issuer in BOTH:
        machine.ok(RegisterIssuer(f"https://{issuer}", (AUDIENCE,), (IssuerKey("key", b"key"),)))
    machine.create_role("pods", trust_policy=policy(*statements))
    assert admitted(machine) == before
    machine.apply_payload(encode_version(4), EntryKind.VERSION)
    assert admitted(machine) == after
