"""A policy isn't stored if it would allow more because no session has the claim that it tests."""

import pytest

from keycluster.cluster.schema.iam.inline_policies import PutUserPolicy
from keycluster.cluster.wire import iam
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import MalformedPolicyDocumentException
from tests.support.policy_region import ROOT, PolicyRegion, allow, deny, policy
from tests.support.token_issuer import URL

HOST = URL.removeprefix("https://")


def relying_on(issuer, principal=None):
    """Yields statements that allow more if the claim is absent."""
    yield deny("kms:Decrypt", principal, Condition={"StringLike": {f"{issuer}:sub": "sandbox:*"}})
    yield allow("kms:Decrypt", principal, Condition={"StringNotEquals": {f"{issuer}:aud": "sandbox"}})
    yield allow("kms:Decrypt", principal, Condition={"StringEqualsIfExists": {f"{issuer}:sub": "api"}})


def stores(region, issuer):
    """Yields a function for each way to store such a statement."""
    key = region.key()
    for statement in relying_on(issuer, "*"):
        text = policy(allow("kms:*", ROOT), statement)
        yield lambda text=text: region.ask(wire.CreateKeyRequest(policy=text))
        yield lambda text=text: region.ask(wire.PutKeyPolicyRequest(key_id=key, policy=text))
    tagging = deny("tag:GetResources", Condition={"StringEquals": {f"{issuer}:sub": "api"}})
    for number, statement in enumerate([*relying_on(issuer), tagging]):
        text = policy(statement)
        yield lambda text=text: region.change(PutUserPolicy("ann", "own", text))
        managed = iam.CreatePolicyRequest(policy_name=f"p{number}", policy_document=text)
        yield lambda managed=managed: region.change(region.body("iam:CreatePolicy", managed))


def region_in(*version):
    region = PolicyRegion(*version)
    region.identities.register_issuer()
    region.user("ann")
    return region


@pytest.mark.parametrize("issuer", [f"x{HOST}", f"{HOST}/"])
def test_a_restriction_on_a_mistyped_issuer_is_refused(issuer):
    for store in stores(region_in(), issuer):
        with pytest.raises(MalformedPolicyDocumentException, match=f"https://{issuer} isn't a registered issuer"):
            store()


def test_it_is_stored_for_a_registered_issuer_and_until_the_region_is_upgraded():
    for region, issuer in ((region_in(), HOST), (region_in(6), f"x{HOST}")):
        for store in stores(region, issuer):
            store()


def test_an_allow_may_name_an_issuer_before_it_is_registered():
    statement = allow("kms:*", Condition={"StringEquals": {f"x{HOST}:sub": "api"}})
    region_in().change(PutUserPolicy("ann", "own", policy(statement)))
