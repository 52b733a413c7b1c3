"""GetResources finds exactly the caller's tagged keys, in pages of bounded cost."""

import pytest

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.iam.attachments import AttachUserPolicy
from keycluster.cluster.versions import OLDEST_SERVED
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.access import GetResourcesRequest, TagFilter
from keycluster.cluster.wire.errors import InvalidParameterException
from keycluster.node.kms.serving.handlers.keys import tagged_keys
from tests.support.policy_region import OTHER_ROOT, ROOT, PolicyRegion, allow, deny

EVERYTHING = GetResourcesRequest()
ARN = "arn:aws:s3:::bucket"


def tagged(region, *statements, caller=None, **tags):
    listed = tuple(wire.Tag(tag_key=key, tag_value=value) for key, value in tags.items())
    return region.key(*statements, caller=caller, tags=listed)


def pages(region, caller=None, **fields):
    found, token = [], None
    while token != "":
        page = region.ask(GetResourcesRequest(pagination_token=token, **fields), caller)
        found.append([one.resource_arn for one in page.resource_tag_mapping_list])
        token = page.pagination_token
    return found


def arns(region, caller=None, **fields):
    return [arn for page in pages(region, caller, **fields) for arn in page]


@pytest.fixture
def region():
    return PolicyRegion()


def test_all_filters_must_match_with_any_of_their_values(region):
    red, blue = tagged(region, team="red", stage=""), tagged(region, team="blue")
    region.key()
    region.ask(wire.ScheduleKeyDeletionRequest(key_id=blue))

    def having(**filters):
        return set(arns(region, tag_filters=tuple(TagFilter(key=key, values=one) for key, one in filters.items())))

    assert having() == having(team=None) == having(team=("red", "blue")) == {red, blue}
    assert having(team=("red",)) == having(team=(), stage=("",)) == {red}
    assert having(Team=None) == having(team=("blue",), stage=None) == set()
    for types, count in ((("kms",), 2), (("s3", "kms:key"), 2), (("kms:alias", "ec2"), 0), ((), 2)):
        assert len(arns(region, resource_type_filters=types)) == count


def test_another_accounts_key_is_never_listed_even_if_it_is_shared(region):
    own = tagged(region, team="red")
    shared = tagged(region, allow("kms:*", {"AWS": [ROOT, OTHER_ROOT]}), caller=region.other_root, team="red")
    disguised = own.rpartition("/")[0] + "/" + shared.rpartition("/")[2]
    named = (shared, disguised, own, own, ARN, own.replace(":key/", ":alias/"))
    assert arns(region) == arns(region, resource_arn_list=named) == [own]


def test_a_multi_region_key_is_listed_under_this_regions_arn(region):
    key = region.key(multi_region=True, tags=(wire.Tag(tag_key="a", tag_value="b"),))
    elsewhere = key.replace(f":{key.split(':')[3]}:", ":xx-far-1:")
    assert (arns(region, resource_arn_list=(key,)), arns(region, resource_arn_list=(elsewhere,))) == ([key], [])


def test_identity_policies_alone_decide(region):
    key = tagged(region, allow("kms:*", ROOT), deny("kms:ListResourceTags", "*"), team="red")
    assert arns(region, region.user("finder", allow("tag:Get*"))) == [key]
    assert not region.may(region.user("keys", allow("kms:*")), EVERYTHING)
    assert not region.may(region.user("denied", allow("*"), deny("tag:*")), EVERYTHING)
    assert not region.may(
        region.user("excepted", {"Effect": "Allow", "NotAction": "tag:*", "Resource": "*"}), EVERYTHING
    )
    auditor = region.user("auditor")
    region.change(AttachUserPolicy("auditor", "arn:aws:iam::aws:policy/SecurityAudit"))
    assert region.may(auditor, EVERYTHING)


MARKS = "?" * 5_000


@pytest.mark.parametrize(
    ("statements", "finds"),
    [
        ([allow("tag:" + "*" * 25_000)], True),
        ([allow([f"tag:{MARKS}", "kms:DescribeKey"])], False),
        ([allow([f"tag:{'*' * (1 + number // 50)}e{'*' * (1 + number % 50)}s" for number in range(600)])], True),
        ([allow("tag:*"), deny("tag:*", Resource=f"arn:aws:kms:*:*:key/{MARKS}")], False),
        ([allow("tag:*", Condition={"StringNotLike": {"aws:username": MARKS}})], False),
        ([{"Effect": "Deny", "NotAction": ["kms:*", f"tag:{MARKS}"], "Resource": "*"}, allow("tag:*")], False),
    ],
)
def test_a_stored_statements_wildcards_can_deny_only_the_tagging_api(statements, finds):
    region = PolicyRegion(version=3)
    key, user = region.key(), region.user("ann", allow("kms:*"), *statements)
    requests = wire.EncryptRequest(key_id=key, plaintext=b"x"), wire.EnableKeyRequest(key_id=key)
    assert all(region.may(user, request) for request in requests)
    region.machine.apply_payload(encode_version(OLDEST_SERVED), EntryKind.VERSION)
    region.hear()
    assert all(region.may(user, request) for request in requests)
    assert region.may(user, EVERYTHING) is finds


def test_conditions_apply_to_the_tagging_api(region):
    finds = allow("tag:GetResources", Condition={"StringLike": {"aws:username": "a*"}})
    denies = allow("*"), deny("tag:*", Condition={"StringLike": {"aws:username": "c*"}})
    users = {"ann": [finds], "bob": [finds], "cat": denies, "dan": denies}
    assert [region.may(region.user(name, *users[name]), EVERYTHING) for name in users] == [True, False, False, True]


def test_a_stored_statement_that_cannot_be_evaluated_fails_closed_and_spares_the_others():
    region, unknown = PolicyRegion(version=3), {"StringNotEquals": {"aws:SourceVpce": "vpce-1"}}
    users = (
        region.user("allowed", allow("kms:*"), allow("tag:GetResources", Condition=unknown)),
        region.user("denied", allow("*"), deny("tag:GetResources", Condition=unknown)),
    )
    region.machine.apply_payload(encode_version(OLDEST_SERVED), EntryKind.VERSION)
    region.hear()
    for user in users:
        assert not region.may(user, EVERYTHING)
        assert region.may(user, wire.ListKeysRequest())


@pytest.mark.parametrize(
    ("limit", "fields", "sizes"),
    [
        (None, {}, [20]),
        (None, {"resources_per_page": 10}, [10, 10]),
        (None, {"tags_per_page": 100}, [14, 6]),
        (("PAGE_KEYS", 18), {}, [18, 2]),
        (("PAGE_KEYS", 8), {"tag_filters": (TagFilter(key="none"),)}, [0, 0, 0]),
        (("PAGE_ROW_BYTES", 1), {}, [1] * 20),
        (("RESPONSE_BYTES", 300), {}, [1] * 20),
    ],
)
def test_each_limit_ends_a_page_and_loses_no_key(region, monkeypatch, limit, fields, sizes):
    keys = [tagged(region, **dict.fromkeys("abcdefg", "")) for _ in range(20)]
    if limit:
        monkeypatch.setattr(tagged_keys, *limit)
    found = pages(region, **fields)
    assert [len(page) for page in found] == sizes
    assert [arn for page in found for arn in page] == sorted(keys)[: sum(sizes)]


def test_a_list_of_arns_gets_all_tags_or_an_error(region, monkeypatch):
    keys = tuple(sorted(tagged(region, a="b") for _ in range(20)))
    assert pages(region, resource_arn_list=keys) == [list(keys)]
    monkeypatch.setattr(tagged_keys, "RESPONSE_BYTES", 300)
    with pytest.raises(InvalidParameterException, match="fewer ARNs"):
        pages(region, resource_arn_list=keys)


def test_every_key_complies_because_there_are_no_tag_policies(region):
    tagged(region, a="b")
    [found] = region.ask(GetResourcesRequest(include_compliance_details=True)).resource_tag_mapping_list
    assert found.compliance_details.compliance_status
    assert arns(region, include_compliance_details=True, exclude_compliant_resources=True) == []


@pytest.mark.parametrize(
    "fields",
    [
        {"resource_arn_list": (ARN,), "tag_filters": (TagFilter(key="a"),)},
        {"resource_arn_list": (ARN,), "resource_type_filters": ("kms",)},
        {"resource_arn_list": (ARN,), "resources_per_page": 1},
        {"resource_arn_list": ("alias/a",)},
        {"resources_per_page": 0},
        {"resources_per_page": 101},
        {"tags_per_page": 99},
        {"tags_per_page": 501},
        {"tag_filters": (TagFilter(values=("a",)),)},
        {"resource_type_filters": ("AWS::KMS::Key",)},
        {"exclude_compliant_resources": True},
        {"pagination_token": "made up"},
    ],
)
def test_a_mistake_gets_the_tagging_apis_error(region, fields):
    with pytest.raises(InvalidParameterException):
        region.ask(GetResourcesRequest(**fields))
