"""The command line warns of `ISSUER:sub` and `ISSUER:aud` where no session can have them."""

from types import SimpleNamespace

import pytest
import trio

from keycluster import errors
from keycluster.cli.access import iam_policies
from keycluster.cli.main import main
from keycluster.cluster.schema.iam.inline_policies import PutUserPolicy
from keycluster.cluster.schema.iam.oidc_providers import CreateProvider
from keycluster.cluster.wire import access
from tests.support.policy_region import PolicyRegion, allow, deny, policy
from tests.support.token_issuer import AUDIENCE, URL

HOST, MFA = URL.removeprefix("https://"), "aws:MultiFactorAuthPresent"
UNREGISTERED = "isn't a registered issuer"


def on(key):
    return {"StringEquals": {key: "api"}}


@pytest.fixture
def warnings(monkeypatch, tmp_path, capsys):
    """Runs `iam policy put` against a region's handlers, and returns its warnings."""

    def put(statement, *, failure=None):
        region = PolicyRegion(6)  # The next version rejects a Deny with an unregistered issuer.
        region.identities.register_issuer()
        region.change(CreateProvider("https://provided.example", (AUDIENCE,), (), ()))
        user = region.user("ann")  # Checking needs no permission.

        async def put_user_policy(*, user_name, policy_name, policy_document):
            region.change(PutUserPolicy(user_name, policy_name, policy_document))

        async def check_session_claims(**fields):
            if failure:
                raise failure
            return region.ask(access.CheckSessionClaimsRequest(**fields), user)

        iam = SimpleNamespace(put_user_policy=put_user_policy)
        client = SimpleNamespace(iam=iam, check_session_claims=check_session_claims)
        monkeypatch.setattr(iam_policies, "with_client", lambda _, act: trio.run(act, client))
        (tmp_path / "policy.json").write_text(policy(statement))
        assert main(["iam", "policy", "put", "own", "--user", "ann", "--document", str(tmp_path / "policy.json")]) == 0
        return capsys.readouterr().err.splitlines()

    return put


@pytest.mark.parametrize(
    "statement",
    [
        deny("kms:*", Condition=on(f"x{HOST}:sub")),
        allow("kms:*", Condition=on(f"{HOST}/:aud")),
        deny("kms:*", Condition={"Null": {"provided.example:sub": "false"}}),
        deny("kms:*", Resource=f"arn:aws:kms:*:*:alias/${{x{HOST}:sub}}"),
        deny("tag:*", Condition=on(f"x{HOST}:sub")),
    ],
)
def test_a_claim_of_an_unregistered_issuer_gets_a_warning(warnings, statement):
    [warning] = warnings(statement)
    assert UNREGISTERED in warning


def test_a_claim_of_a_registered_issuer_gets_none(warnings):
    assert warnings(deny("kms:*", Condition=on(f"{HOST.upper()}:SUB"))) == []


@pytest.mark.parametrize("failure", [errors.ThrottlingException(""), errors.DeadlineExceeded("")])
def test_a_failed_check_does_not_fail_the_command(warnings, failure):
    [warning] = warnings(deny("kms:*", Condition=on(f"{HOST}:sub")), failure=failure)
    assert "wasn't checked" in warning


@pytest.mark.parametrize(
    ("statement", "is_warned"),
    [
        (allow("kms:*", Condition={"Bool": {MFA: "true"}}), True),
        (allow("tag:*", Condition={"Bool": {MFA: "true"}}), True),
        (allow("kms:*", Condition={"NumericLessThan": {"aws:MultiFactorAuthAge": "60"}}), True),
        (allow("kms:*", Condition={"Bool": {MFA: "false"}}), False),
        (allow("kms:*", Condition={"BoolIfExists": {MFA: "true"}}), False),
        (deny("kms:*", Condition={"Bool": {MFA: "true"}}), False),
    ],
)
def test_an_allow_that_needs_mfa_gets_a_warning(warnings, statement, is_warned):
    assert any("never allowed" in warning for warning in warnings(statement)) is is_warned
