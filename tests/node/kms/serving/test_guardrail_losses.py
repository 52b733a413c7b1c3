"""PreviewGuardrail names the access that a new guardrail would end."""

import os
from uuid import UUID

import msgspec
import pytest
import trio

from keycluster.cluster.authorisation.action_names import GUARDED_ACTIONS
from keycluster.cluster.authorisation.analysis import guardrail_losses
from keycluster.cluster.schema.accounts.guardrail import SetGuardrail
from keycluster.cluster.schema.commands import PARAMS_HASH_BYTES
from keycluster.cluster.schema.iam.oidc_providers import CreateProvider
from keycluster.cluster.wire import admin
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import MalformedPolicyDocumentException, ValidationException
from keycluster.cluster.wire.guardrail_losses import added_up, loss_sentences
from keycluster.node.kms.serving.framework.operator_context import OperatorCall
from keycluster.node.kms.serving.handlers.accounts import guardrail as handlers
from tests.support.certificate_authority import certificate_trust_policy
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.identity_machine import trust_policy, web_trust_policy
from tests.support.policy_region import OTHER_ROOT, ROOT, PolicyRegion, allow, deny, policy
from tests.support.random_accounts import AUDITED, OF_KEYS, RandomAccounts
from tests.support.token_issuer import AUDIENCE, URL


class Node:
    """The part of an `OperatorContext` that a preview uses."""

    def __init__(self, region):
        self.context = region.context

    async def read(self, look):
        return look(self.context.view)

    async def compute(self, work):
        return work()


def call_of(region, request):
    return OperatorCall(request, region.root, os.urandom(16), bytes(PARAMS_HASH_BYTES), 0)


def page(region, text, marker=None):
    request = admin.PreviewGuardrailRequest(policy=text, marker=marker)
    return trio.run(handlers.preview_guardrail, Node(region), call_of(region, request))


def losses(region, *statements):
    pages = [page(region, policy(*statements))]
    while pages[-1].next_marker:
        pages.append(page(region, policy(*statements), pages[-1].next_marker))
    return added_up(loss for one in pages for loss in one.losses)


def brief(found):
    return {(one.principal, one.resource_type, one.is_certain, one.count) for one in found}


def only(*accounts, action=("kms:Encrypt", "kms:Decrypt", "sts:AssumeRole")):
    return deny(action, Condition={"StringNotEquals": {"aws:PrincipalAccount": ["${aws:ResourceAccount}", *accounts]}})


@pytest.fixture
def region():
    """Bob, of another account, has a grant on two keys. A third key's policy and a role admit his whole account."""
    region = PolicyRegion()
    region.bob = region.user("bob", account=OTHER_ACCOUNT).principal
    for key in (region.key(), region.key(tags=(wire.Tag(tag_key="team", tag_value="shop"),))):
        region.ask(wire.CreateGrantRequest(key_id=key, grantee_principal=region.bob, operations=("Decrypt",)))
    region.key(allow("kms:*", ROOT), allow("kms:Encrypt", OTHER_ROOT))
    region.identities.create_role("partner", trust_policy=trust_policy({"AWS": OTHER_ROOT}))
    region.identities.register_issuer()
    region.identities.ok(CreateProvider(URL, (AUDIENCE,), (), ()))
    region.identities.create_role("pod", trust_policy=web_trust_policy())
    region.hear()
    return region


def test_one_wrong_digit_names_each_way_in_which_the_platform_is_locked_out(region):
    assert losses(region, only(OTHER_ACCOUNT)) == []
    region.change(SetGuardrail(policy(only(OTHER_ACCOUNT))))
    found = losses(region, only("0" + OTHER_ACCOUNT[1:]))
    assert brief(found) == {(region.bob, "key", True, 2), (OTHER_ROOT, "key", True, 1), (OTHER_ROOT, "role", True, 1)}
    assert loss_sentences(found)[0] == f"{region.bob} loses Decrypt on 2 keys, by statement 1."


def test_access_that_has_ended_already_and_unchanged_statements_are_no_loss(region):
    office = deny("kms:*", Condition={"NotIpAddress": {"aws:SourceIp": "203.0.113.0/24"}})
    region.change(SetGuardrail(policy(only(), office)))
    assert losses(region, office, only("999999999999")) == []


def test_an_unchanged_statement_on_all_actions_is_no_loss(region):
    office = deny("*", Condition={"NotIpAddress": {"aws:SourceIp": "203.0.113.0/24"}})
    region.change(SetGuardrail(policy(office)))
    assert losses(region, office) == []


def test_conditions_on_a_key_are_evaluated_and_those_on_a_request_are_uncertain(region):
    tagged = deny("kms:Decrypt", Condition={"StringEquals": {"aws:ResourceTag/team": "shop"}})
    assert brief(losses(region, tagged)) == {(ROOT, "key", True, 1), (region.bob, "key", True, 1)}
    soon = deny(
        "kms:ScheduleKeyDeletion", Condition={"NumericLessThan": {"kms:ScheduleKeyDeletionPendingWindowInDays": 30}}
    )
    assert loss_sentences(losses(region, tagged, soon))[-1] == (
        f"Account {ACCOUNT} may lose ScheduleKeyDeletion on 3 own keys, by statement 2."
    )


def test_a_perimeter_of_accounts_names_the_logins_that_it_ends(region):
    [loss] = losses(region, only(OTHER_ACCOUNT, action="*"))
    assert (loss.principal.endswith(URL.removeprefix("https://")), loss.is_certain) == (True, True)


def test_a_statement_on_keys_leaves_the_actions_on_no_key(region):
    assert {one.resource_type for one in losses(region, deny("kms:*", Resource="arn:aws:kms:*:*:key/*"))} == {"key"}
    assert brief(losses(region, deny("kms:CreateKey"))) == {(one, "account", True, 1) for one in (ROOT, OTHER_ROOT)}


def test_every_action_that_a_guardrail_can_deny_is_checked(region):
    region.key(origin="EXTERNAL")
    for spec, usage in (
        ("HMAC_256", "GENERATE_VERIFY_MAC"),
        ("ECC_NIST_P256", "SIGN_VERIFY"),
        ("ECC_NIST_P256", "KEY_AGREEMENT"),
        ("ML_KEM_768", "ENCAPSULATE_DECAPSULATE"),
    ):
        region.key(key_spec=spec, key_usage=usage)
    region.identities.create_role("tagged", trust_policy=trust_policy({"AWS": ROOT}, "sts:TagSession"))
    anchor = f"arn:aws:rolesanywhere:us-east-1:{ACCOUNT}:trust-anchor/{UUID(int=1)}"
    region.identities.create_role("machines", trust_policy=certificate_trust_policy(anchor))
    assert {action.lower() for one in losses(region, deny("*")) for action in one.actions} == set(GUARDED_ACTIONS)


def test_pages_may_end_after_any_access(region, monkeypatch):
    whole = losses(region, deny("*"))
    monkeypatch.setattr(guardrail_losses, "SLICE_STEPS", 0)
    monkeypatch.setattr(handlers, "PAGE_SLICES", 1)
    assert losses(region, deny("*")) == whole


def test_an_invalid_policy_or_marker_is_refused(region):
    with pytest.raises(MalformedPolicyDocumentException, match="can only deny"):
        page(region, policy(allow("kms:*")))
    for marker in (b"x", msgspec.msgpack.encode([ACCOUNT, "", "key", "4z"])):
        with pytest.raises(ValidationException):
            page(region, policy(deny("*")), marker)


def test_the_officers_are_told_if_their_list_is_incomplete(region, monkeypatch):
    def text(*statements):
        call = call_of(region, admin.SetGuardrailRequest(policy=policy(*statements)))
        return trio.run(handlers._losses_for_officers, Node(region), call.caller, None, call.request.policy)

    assert text(only(OTHER_ACCOUNT)) == "Nobody loses access."
    assert ("bob loses" in text(only()), "INCOMPLETE" in text(only())) == (True, False)
    with monkeypatch.context() as patch:
        patch.setattr(handlers, "REQUEST_CHARACTERS_MAX", 100)
        assert "INCOMPLETE: 2 further losses" in text(only())
    monkeypatch.setattr(guardrail_losses, "SLICE_STEPS", 0)
    monkeypatch.setattr(handlers, "REQUEST_SCAN_S", 0)
    assert text(only()).startswith("INCOMPLETE")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(len(OF_KEYS)))
def test_a_preview_never_contradicts_real_calls(seed):
    world, statement = RandomAccounts(seed), deny("kms:Decrypt", Condition=OF_KEYS[seed])
    world.put_key_policy(policy(AUDITED, allow("kms:Decrypt", "*")))
    before = {user: list(world.decisions(user)) for user in world.users}
    found = losses(world.region, statement)
    world.region.change(SetGuardrail(policy(statement)))
    for user in world.users:
        own, after = [one for one in found if one.is_own == (user.account == ACCOUNT)], list(world.decisions(user))
        assert own or after == before[user]
        assert not (any(one.is_certain for one in own) and any(after))
