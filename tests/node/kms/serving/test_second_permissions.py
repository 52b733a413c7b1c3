"""Operations for which AWS's API reference names more than one permission."""

import re

import botocore.session
import pytest

from keycluster.cluster.schema.iam.inline_policies import PutUserPolicy
from keycluster.cluster.schema.keys.aliases import DeleteAlias, UpdateAlias
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire import operations as wire
from tests.support.cluster.upgrading_machine import Upgrading
from tests.support.expensive_requests import document
from tests.support.policy_region import ROOT, PolicyRegion, allow, code_of, deny

TAGS = (wire.Tag(tag_key="team", tag_value="payments"),)
SEVERAL = {
    "CreateKey": {"kms:CreateKey", "kms:TagResource"},
    "ReEncrypt": {"kms:ReEncryptFrom", "kms:ReEncryptTo"},
    "ReplicateKey": {"kms:ReplicateKey", "kms:CreateKey", "kms:TagResource"},
}


def test_aws_names_no_other_second_permission() -> None:
    model, found = botocore.session.get_session().get_service_model("kms"), {}
    for name in set(model.operation_names) & OPERATIONS.keys():
        text = re.sub("<[^>]+>", "", model.operation_model(name).documentation)
        required = text.partition("Required permissions")[2].partition("Related operations")[0]
        actions = set(re.findall(r"(?:kms|iam):\w+\b(?!\*)", required)) - {"kms:PolicyName"}
        if len(actions) > 1:
            found[name] = actions
    assert found == SEVERAL


@pytest.mark.parametrize("kind", [{}, {"key_spec": "ECC_NIST_P256", "key_usage": "SIGN_VERIFY"}])
def test_a_new_key_with_tags_needs_the_permission_to_tag(kind: dict[str, str]) -> None:
    region = PolicyRegion()
    own_team = {"StringEquals": {"aws:RequestTag/team": "payments"}}
    creator = region.user("creator", allow("kms:CreateKey"))
    tagger = region.user("tagger", allow("kms:CreateKey"), allow("kms:TagResource", Condition=own_team))
    tagged = wire.CreateKeyRequest(tags=TAGS, **kind)
    assert region.may(creator, wire.CreateKeyRequest(tags=(), **kind))
    assert "perform: kms:TagResource on resource: *" in region.refusal(tagged, creator)
    assert region.may(tagger, tagged)
    assert not region.may(tagger, wire.CreateKeyRequest(tags=(wire.Tag(tag_key="team", tag_value="other"),), **kind))
    assert not region.may(region.user("other", allow("kms:TagResource")), tagged)
    assert region.may(region.root, tagged)


def test_version_2_asks_for_no_permission_to_tag() -> None:
    machine = Upgrading()
    machine.create_user("creator")
    machine.ok(PutUserPolicy("creator", "p", document([deny("kms:TagResource")])))
    creator = machine.caller_with(machine.create_access_key("creator"))
    machine.create_key(tags=(("team", "payments"),), caller=creator)


def test_an_alias_needs_the_permission_on_itself_and_on_each_key() -> None:
    region = PolicyRegion()
    open_key, closed = (
        region.key(),
        region.key(allow("kms:*", ROOT), deny("kms:*Alias", "*", Condition={"Null": {"aws:username": "false"}})),
    )
    both, keys_only = region.user("both", allow("kms:*")), region.user("keys", allow("kms:*", Resource=[open_key]))
    for name, key in (("alias/open", open_key), ("alias/closed", closed)):
        creating = wire.CreateAliasRequest(alias_name=name, target_key_id=key)
        assert not region.may(both if key is closed else keys_only, creating)
        region.ask(creating)
    for body, caller in (
        (UpdateAlias("alias/open", closed), both),
        (UpdateAlias("alias/closed", open_key), both),
        (UpdateAlias("alias/open", open_key), keys_only),
        (DeleteAlias("alias/closed"), both),
        (DeleteAlias("alias/open"), keys_only),
    ):
        assert code_of(region.change, body, caller=caller) == "AccessDeniedException"
    region.change(DeleteAlias("alias/open"), caller=both)
