"""Control-plane reads, over a state that real commands made."""

import json
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from keycluster.cluster.authorisation.policy import default_policy
from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.keys.last_use import KeyUseRecord, NoteKeyUses
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.schema.region.members import MemberState, load_members, member_row
from keycluster.cluster.types import SECOND, ClusterTime, KeyId, NodeId
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire import access, key_materials
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    InvalidArnException,
    InvalidMarkerException,
    NotFoundException,
    ValidationException,
)
from keycluster.cluster.wire.nodes import ListNodesRequest
from tests.support.applying_context import ApplyingContext
from tests.support.context_on_memory import ACCOUNT
from tests.support.key_machine import KeyMachine

DAY_S = 24 * 3600


def pages(region: ApplyingContext, operation: str, request: type[Any], **members: Any) -> Iterator[Any]:
    """Every page of a list, following its markers."""
    marker = None
    while True:
        page = region.read(operation, request(marker=marker, **members))
        assert page.truncated is (page.next_marker is not None)
        yield page
        if not page.truncated:
            return
        marker = page.next_marker


def test_described_key_is_the_created_one() -> None:
    """The result is the same by id, ARN, alias and alias ARN."""
    region = ApplyingContext()
    created = region.write("CreateKey", wire.CreateKeyRequest(description="mine")).key_metadata
    region.write("CreateAlias", wire.CreateAliasRequest(alias_name="alias/a", target_key_id=created.key_id))
    alias_arn = created.arn.replace(f"key/{created.key_id}", "alias/a")
    for reference in (created.key_id, created.arn, "alias/a", alias_arn):
        assert region.read("DescribeKey", wire.DescribeKeyRequest(key_id=reference)).key_metadata == created


@settings(deadline=None, max_examples=20)
@given(st.integers(0, 7), st.integers(1, 8))
def test_keys_are_listed_once_each_whatever_the_page(count: int, limit: int) -> None:
    """Only the account's own keys are listed, with their ARNs, in pages of at most the requested size."""
    region = ApplyingContext()
    region.create_key(caller=region.machine.other)
    made = sorted(region.create_key() for _ in range(count))
    listed = []
    for page in pages(region, "ListKeys", wire.ListKeysRequest, limit=limit):
        assert len(page.keys) <= limit
        listed += page.keys
    assert [key.key_id for key in listed] == made
    assert [key.key_arn for key in listed] == [region.machine.arn(KeyId(key_id)) for key_id in made]


def test_list_goes_on_after_a_key_that_was_deleted_in_between() -> None:
    """A marker is a position, not a row."""
    region = ApplyingContext()
    made = sorted(region.create_key() for _ in range(4))
    first = region.read("ListKeys", wire.ListKeysRequest(limit=2))
    del region.machine.state.tables[4][ACCOUNT.encode() + made[1].encode()]
    second = region.read("ListKeys", wire.ListKeysRequest(limit=2, marker=first.next_marker))
    assert [key.key_id for key in second.keys] == made[2:]


@settings(deadline=None, max_examples=20)
@given(st.sets(st.sampled_from("abcdef")), st.sets(st.sampled_from("uvwxyz")), st.integers(1, 7))
def test_aliases_are_listed_for_the_account_or_for_one_key(mine: set[str], others: set[str], limit: int) -> None:
    """They are sorted by name, without duplicates."""
    region = ApplyingContext()
    key, another, foreign = region.create_key(), region.create_key(), region.create_key(caller=region.machine.other)
    for name, target in [(name, key) for name in mine] + [(name, another) for name in others]:
        region.write("CreateAlias", wire.CreateAliasRequest(alias_name=f"alias/{name}", target_key_id=target))
    foreign_alias = wire.CreateAliasRequest(alias_name="alias/g", target_key_id=foreign)
    region.write("CreateAlias", foreign_alias, caller=region.machine.other)

    def listed(**members: Any) -> list[tuple[str, str | None]]:
        found = pages(region, "ListAliases", wire.ListAliasesRequest, limit=limit, **members)
        return [(alias.alias_name, alias.target_key_id) for page in found for alias in page.aliases]

    assert listed(key_id=key) == [(f"alias/{name}", key) for name in sorted(mine)]
    everything = [(f"alias/{name}", key) for name in mine] + [(f"alias/{name}", another) for name in others]
    assert listed() == sorted(everything)


def test_alias_entry_has_arn_and_dates() -> None:
    """The entry matches AWS's. A marker for the account's list is invalid for a key's list."""
    region = ApplyingContext()
    key = region.create_key()
    for name in ("alias/a", "alias/b"):
        region.write("CreateAlias", wire.CreateAliasRequest(alias_name=name, target_key_id=key))
    created = region.machine.time / 1e9
    region.machine.pass_time(60)
    region.write("UpdateAlias", wire.UpdateAliasRequest(alias_name="alias/a", target_key_id=key))
    page = region.read("ListAliases", wire.ListAliasesRequest(limit=1))
    assert page.aliases == (
        wire.AliasListEntry(
            alias_name="alias/a",
            alias_arn=f"arn:aws:kms:us-east-1:{ACCOUNT}:alias/a",
            target_key_id=key,
            creation_date=created,
            last_updated_date=created + 60,
        ),
    )
    with pytest.raises(InvalidMarkerException):
        region.read("ListAliases", wire.ListAliasesRequest(key_id=key, marker=page.next_marker))


def test_tags_are_listed_in_pages_of_at_most_fifty() -> None:
    """Asking for more gets fifty and a marker."""
    region = ApplyingContext()
    tags = tuple(wire.Tag(tag_key=f"t{number:02}", tag_value=str(number)) for number in range(50))
    key = region.create_key(tags=tags)
    found = list(pages(region, "ListResourceTags", wire.ListResourceTagsRequest, key_id=key, limit=20))
    assert [len(page.tags) for page in found] == [20, 20, 10]
    assert tuple(tag for page in found for tag in page.tags) == tags
    whole = region.read("ListResourceTags", wire.ListResourceTagsRequest(key_id=key, limit=1000))
    assert (whole.tags, whole.truncated) == (tags, False)


def test_policy_is_the_default_one_or_what_was_put() -> None:
    """Named default, and no other exists."""
    region = ApplyingContext()
    key = region.create_key()
    answer = region.read("GetKeyPolicy", wire.GetKeyPolicyRequest(key_id=key))
    assert answer == wire.GetKeyPolicyResponse(policy=default_policy(ACCOUNT, "aws"), policy_name="default")
    text = json.dumps(json.loads(answer.policy))
    region.write("PutKeyPolicy", wire.PutKeyPolicyRequest(key_id=key, policy=text))
    assert region.read("GetKeyPolicy", wire.GetKeyPolicyRequest(key_id=key, policy_name="default")).policy == text
    with pytest.raises(ValidationException, match="Invalid policy name"):
        region.read("GetKeyPolicy", wire.GetKeyPolicyRequest(key_id=key, policy_name="other"))
    names = region.read("ListKeyPolicies", wire.ListKeyPoliciesRequest(key_id=key))
    assert names == wire.ListKeyPoliciesResponse(policy_names=("default",), truncated=False)


def test_rotation_status_follows_the_keys_life() -> None:
    """Off, on with period and date, off while deletion is pending, and back."""
    region = ApplyingContext()
    key = region.create_key()
    arn = f"arn:aws:kms:us-east-1:{ACCOUNT}:key/{key}"

    def status() -> wire.GetKeyRotationStatusResponse:
        answer = region.read("GetKeyRotationStatus", wire.GetKeyRotationStatusRequest(key_id=key))
        assert isinstance(answer, wire.GetKeyRotationStatusResponse)
        return answer

    off = wire.GetKeyRotationStatusResponse(key_rotation_enabled=False, key_id=arn)
    assert status() == off
    region.write("EnableKeyRotation", wire.EnableKeyRotationRequest(key_id=key))
    on = wire.GetKeyRotationStatusResponse(
        key_rotation_enabled=True,
        key_id=arn,
        rotation_period_in_days=365,
        next_rotation_date=region.machine.time / 1e9 + 365 * DAY_S,
    )
    assert status() == on
    region.write("ScheduleKeyDeletion", wire.ScheduleKeyDeletionRequest(key_id=key))
    assert status() == off
    region.write("CancelKeyDeletion", wire.CancelKeyDeletionRequest(key_id=key))
    assert status() == on


def test_rotations_are_listed_oldest_first_the_first_material_on_request() -> None:
    """One is current; the initial material has no rotation date. Pages of one lead through them all."""
    region = ApplyingContext()
    key = region.create_key()
    for _ in range(3):
        region.machine.pass_time(1)
        region.write("RotateKeyOnDemand", wire.RotateKeyOnDemandRequest(key_id=key))
    found = pages(region, "ListKeyRotations", wire.ListKeyRotationsRequest, key_id=key, limit=1)
    rotations = [rotation for page in found for rotation in page.rotations]
    now = region.machine.time / 1e9
    assert [rotation.rotation_date for rotation in rotations] == [now - 2, now - 1, now]
    assert {rotation.rotation_type for rotation in rotations} == {"ON_DEMAND"}
    assert [rotation.key_material_state for rotation in rotations] == ["NON_CURRENT", "NON_CURRENT", "CURRENT"]
    described = region.read("DescribeKey", wire.DescribeKeyRequest(key_id=key)).key_metadata
    assert rotations[-1].key_material_id == described.current_key_material_id
    whole = region.read(
        "ListKeyRotations", wire.ListKeyRotationsRequest(key_id=key, include_key_material="ALL_KEY_MATERIAL")
    ).rotations
    assert list(whole[1:]) == rotations
    assert (whole[0].rotation_date, whole[0].rotation_type) == (None, None)


def test_last_use_is_the_newer_of_the_region_s_and_the_node_s_own() -> None:
    """An unused key has an empty last use, and the dates show the period that this covers."""
    machine = KeyMachine()  # Version 1 recorded no uses.
    region, old = ApplyingContext(machine), machine.create_key().key_id
    machine.pass_time(60)
    machine.ok(Tick(), caller=machine.region_speaks)

    def last(key: str) -> wire.GetKeyLastUsageResponse:
        region.context.clear()
        answer: wire.GetKeyLastUsageResponse = region.read("GetKeyLastUsage", wire.GetKeyLastUsageRequest(key_id=key))
        assert answer.key_id == key
        return answer

    machine.apply_payload(encode_version(KNOWN.newest), EntryKind.VERSION)
    since = machine.time / SECOND
    machine.pass_time(60)
    new = region.create_key()
    assert last(old) == wire.GetKeyLastUsageResponse(
        key_id=old, key_last_usage=wire.KeyLastUsageData(), tracking_start_date=since, key_creation_date=since - 60
    )
    assert last(new).tracking_start_date == last(new).key_creation_date == since + 60
    arn, now = machine.arn(KeyId(new)), machine.time
    region.context.uses.noted[arn] = (now, "Encrypt", "", ACCOUNT, 1)
    told = KeyUseRecord(ClusterTime(now + SECOND), "Decrypt", b"e" * 16, b"r" * 16)
    machine.ok(NoteKeyUses(((KeyId(new), told),)), caller=machine.region_speaks)
    assert last(new).key_last_usage == wire.KeyLastUsageData(
        operation="Decrypt",
        timestamp=now // SECOND + 1,
        cloud_trail_event_id="65656565-6565-6565-6565-656565656565",
        kms_request_id="72727272-7272-7272-7272-727272727272",
    )
    region.context.uses.noted[arn] = (now + 2 * SECOND, "Encrypt", "", ACCOUNT, 1)
    newest = last(new).key_last_usage
    assert newest is not None
    assert (newest.operation, newest.timestamp, newest.kms_request_id) == ("Encrypt", now // SECOND + 2, None)


ON_A_KEY = {
    "DescribeKey": wire.DescribeKeyRequest,
    "GetKeyPolicy": wire.GetKeyPolicyRequest,
    "ListKeyPolicies": wire.ListKeyPoliciesRequest,
    "ListResourceTags": wire.ListResourceTagsRequest,
    "GetKeyRotationStatus": wire.GetKeyRotationStatusRequest,
    "ListKeyRotations": wire.ListKeyRotationsRequest,
    "GetKeyLastUsage": wire.GetKeyLastUsageRequest,
    "ListKeyMaterials": key_materials.ListKeyMaterialsRequest,
    "ListAliases": wire.ListAliasesRequest,
    "ListGrants": wire.ListGrantsRequest,
    "GetKeyAccess": access.GetKeyAccessRequest,
    "PreviewKeyPolicy": partial(access.PreviewKeyPolicyRequest, policy="{}"),
}


@pytest.mark.parametrize("operation", ON_A_KEY)
def test_read_of_another_accounts_key_is_denied(operation: str) -> None:
    """The message is the same for existing and missing keys. An unknown key in the caller's account is "not found"."""
    region = ApplyingContext()
    foreign = region.machine.arn(KeyId(region.create_key()), ACCOUNT)
    nowhere = foreign[:-4] + "0000"
    messages = set()
    for reference in (foreign, nowhere):
        with pytest.raises(AccessDeniedException) as denied:
            region.read(operation, ON_A_KEY[operation](key_id=reference), caller=region.machine.other)
        messages.add(denied.value.message)
    assert len(messages) == 1
    with pytest.raises(NotFoundException):
        region.read(operation, ON_A_KEY[operation](key_id=nowhere))


def test_reads_but_describe_take_no_aliases() -> None:
    """Only DescribeKey and the data plane accept aliases, as in AWS."""
    region = ApplyingContext()
    region.write("CreateAlias", wire.CreateAliasRequest(alias_name="alias/a", target_key_id=region.create_key()))
    for operation in ON_A_KEY.keys() - {"DescribeKey"}:
        for alias in ("alias/a", f"arn:aws:kms:us-east-1:{ACCOUNT}:alias/a"):
            with pytest.raises(InvalidArnException, match="Key Aliases are not supported"):
                region.read(operation, ON_A_KEY[operation](key_id=alias))
    reads = {name for name, one in OPERATIONS.items() if one.plane is Plane.READ and ":" not in name}
    on_none = {"ListKeys", "ListRetirableGrants", "DescribeCustomKeyStores", "ListHsmClusters", "SimulateAccess"}
    on_none.add("SearchKeys")
    on_none.add("ListRoleSessions")
    on_none |= {"ListNodes", "CheckSessionClaims", "ListOwnTheftItems", "SimulateRequests"}
    on_none |= {"GetCallerPermissions", "GetIdentityAccess", "GetRoleAccess", "GetAuthorizationDetails"}
    on_none |= {"GetResources", "LookupEvents", "GetUsage", "VerifyTrail"}
    assert reads == ON_A_KEY.keys() | on_none


def test_keys_that_other_accounts_share_are_none() -> None:
    """`ResourceOwners` without SELF asks for those alone."""
    region = ApplyingContext()
    key = region.create_key()
    for owners, expected in ((None, [key]), (("SELF",), [key]), (("OTHER_ACCOUNTS_VIA_RAM",), [])):
        answer = region.read("ListKeys", wire.ListKeysRequest(resource_owners=owners))
        assert [entry.key_id for entry in answer.keys] == expected
        assert answer.truncated is False


def test_whoever_has_an_access_key_learns_who_the_nodes_are() -> None:
    """Those that take part, at the addresses for callers. A node that joins or was removed isn't one of them."""
    region = ApplyingContext()
    state = region.machine.state
    [first] = load_members(state)
    for member_state in MemberState:
        member = replace(first, node=NodeId(member_state.value), state=member_state)
        store(state, Table.MEMBERS, member_row(member.node), member)
    for caller in (region.machine.caller, region.machine.other):
        answer = region.read("ListNodes", ListNodesRequest(), caller=caller)
        assert [node.node_id for node in answer.nodes] == ["active", "node-a", "removing"]
        assert (answer.nodes[1].native_address, answer.nodes[1].aws_address) == ("node-a:7002", "node-a:7003")
