"""Managed policies, groups, boundaries and tags have AWS's errors and limits. A rejection changes nothing."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.authorisation.stored_policies import read_new_policy
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.schema.iam.access_keys import DeleteUserAccessKey
from keycluster.cluster.schema.iam.attachments import (
    AttachGroupPolicy,
    AttachRolePolicy,
    AttachUserPolicy,
    DetachGroupPolicy,
    DetachRolePolicy,
    DetachUserPolicy,
)
from keycluster.cluster.schema.iam.aws_policies import ALLOWS_NOTHING, BUILT_IN, REVISED, WITH_CERTIFICATES
from keycluster.cluster.schema.iam.boundaries import (
    DeleteUserPermissionsBoundary,
    PutRolePermissionsBoundary,
    PutUserPermissionsBoundary,
)
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.groups import (
    AddUserToGroup,
    DeleteGroup,
    RemoveUserFromGroup,
    UpdateGroup,
    groups_of,
    member_ids,
)
from keycluster.cluster.schema.iam.identities import IdentityCountsRecord, load_identity_counts, roles_of, users_of
from keycluster.cluster.schema.iam.inline_policies import DeleteGroupPolicy, PutGroupPolicy
from keycluster.cluster.schema.iam.managed_policies import (
    CreatePolicyVersion,
    DeletePolicy,
    DeletePolicyVersion,
    SetDefaultPolicyVersion,
)
from keycluster.cluster.schema.iam.roles import DeleteRole, UpdateRole
from keycluster.cluster.schema.iam.services import CreateServiceLinkedRole
from keycluster.cluster.schema.iam.user_role_policy_tags import TagPolicy, TagRole, TagUser, UntagPolicy, UntagUser
from keycluster.cluster.schema.iam.users import DeleteUser, UpdateUser
from keycluster.cluster.schema.keys.last_use import KeyUseRecord, NoteKeyUses, load_key_use
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.schema.region.quotas import CountKeys, SetAccountQuota, load_account
from keycluster.cluster.state_machine.row_charges import CHARGED_TABLES, charge_for, is_surveyed
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire import iam
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.iam_machine import ADMINISTRATOR, ENCRYPTS, IamMachine
from tests.support.key_machine import key_id_of
from tests.support.policy_region import allow, policy

LISTS = policy(allow("kms:ListKeys"))
DENIED, MISSING, CONFLICT = "AccessDeniedException", "NoSuchEntityException", "DeleteConflictException"
LIMIT, INVALID, EXISTS = "LimitExceededException", "InvalidInputException", "EntityAlreadyExistsException"
IAM_TABLES = [table for table in Table if 70 <= table <= 77]


def arn_of(name):
    return f"arn:aws:iam::{ACCOUNT}:policy/{name}"


def when(action, operator, key, value):
    return allow(action) | {"Condition": {operator: {key: value}}}


def many_tags(count):
    return tuple((f"k{number}", "") for number in range(count))


def iam_rows(machine):
    rows = machine.rows()
    return {table: rows.get(table) for table in (*IAM_TABLES, Table.USERS, Table.ROLES, Table.IDENTITY_COUNTS)}


def refused(machine, body, **how):
    """Returns the error code, after checking that nothing changed."""
    before = iam_rows(machine)
    code = machine.code(body, **how)
    assert iam_rows(machine) == before
    return code


@pytest.fixture
def machine():
    made = IamMachine()
    while not is_surveyed(made.state):
        made.ok(CountKeys(), caller=made.region_speaks)
    made.create_user("ann"), made.create_role("app"), made.create_group("staff"), made.create_policy("p")
    return made


P = arn_of("p")


@pytest.mark.parametrize(
    ("before", "body", "code"),
    [
        ([AttachUserPolicy("ann", P)], DeletePolicy(P), CONFLICT),
        ([AttachGroupPolicy("staff", P)], DeletePolicy(P), CONFLICT),
        ([PutRolePermissionsBoundary("app", P)], DeletePolicy(P), CONFLICT),
        ([CreatePolicyVersion(P, LISTS, False)], DeletePolicy(P), CONFLICT),
        ([CreatePolicyVersion(P, LISTS, False)] * 4, CreatePolicyVersion(P, LISTS, True), LIMIT),
        ([], DeletePolicyVersion(P, "v1"), CONFLICT),
        ([], DeletePolicyVersion(P, "v2"), MISSING),
        ([], SetDefaultPolicyVersion(P, "v1", LISTS), "KMSInternalException"),
        ([], CreatePolicyVersion(P, "{}", True), "MalformedPolicyDocumentException"),
        (
            [],
            CreatePolicyVersion(P, ENCRYPTS.replace("2012", "2008"), True),
            "MalformedPolicyDocumentException",
        ),
        ([], CreatePolicyVersion(P, policy(allow("kms:*") | {"Sid": "x" * 6_144}), True), LIMIT),
        ([AttachUserPolicy("ann", P)], DeleteUser("ann"), CONFLICT),
        ([AttachRolePolicy("app", P)], DeleteRole("app"), CONFLICT),
        ([AddUserToGroup("staff", "ann")], DeleteUser("ann"), CONFLICT),
        ([AddUserToGroup("staff", "ann")], DeleteGroup("staff"), CONFLICT),
        ([AttachGroupPolicy("staff", P)], DeleteGroup("staff"), CONFLICT),
        ([PutGroupPolicy("staff", "i", LISTS)], DeleteGroup("staff"), CONFLICT),
        ([], DeleteGroupPolicy("staff", "i"), MISSING),
        ([], AddUserToGroup("staff", "bob"), MISSING),
        ([], DetachUserPolicy("ann", P), MISSING),
        ([], DeleteUserPermissionsBoundary("ann"), MISSING),
        ([], AttachUserPolicy("ann", arn_of("P")), MISSING),
        ([], AttachUserPolicy("ann", arn_of("team/p")), MISSING),
        ([], AttachUserPolicy("ann", P.replace(ACCOUNT, OTHER_ACCOUNT)), MISSING),
        ([], PutUserPermissionsBoundary("ann", ADMINISTRATOR.replace("arn:aws", "arn:aws-cn")), MISSING),
        ([], AttachUserPolicy("ann", f"arn:aws:iam::{ACCOUNT}:role/p"), INVALID),
        ([], DeletePolicy(ADMINISTRATOR), DENIED),
        ([], TagPolicy(ADMINISTRATOR, (("a", "b"),)), DENIED),
        ([TagUser("ann", many_tags(50))], TagUser("ann", (("more", ""),)), LIMIT),
        ([TagPolicy(P, many_tags(50))], TagPolicy(P, (("K0", ""),)), LIMIT),
        ([], TagRole("app", (("team", "a"), ("Team", "b"))), INVALID),
        ([], TagRole("app", (("AWS:team", "a"),)), INVALID),
        ([], UpdateRole("app", "d", 60), "ValidationException"),
        ([], UpdateUser("ann", "bob", None, "AIDASTALE"), "KMSInternalException"),
    ],
)
def test_rejected_command_changes_nothing(machine, before, body, code):
    for earlier in before:
        machine.ok(earlier)
    assert refused(machine, body) == code


def test_names_are_unique_whatever_their_case_and_path(machine):
    machine.create_user("bob")
    other = machine.create_group("other")
    assert refused(machine, machine.new_policy("P", path="/team/")) == EXISTS
    assert refused(machine, machine.new_group("STAFF", "/team/")) == EXISTS
    assert refused(machine, UpdateGroup("other", "Staff", None, other)) == EXISTS
    assert refused(machine, UpdateUser("bob", "ANN", None, machine.user("bob").unique_id)) == EXISTS


def test_attaching_twice_succeeds_and_counts_once(machine):
    for body in (AttachUserPolicy("ann", P), AddUserToGroup("staff", "ann")):
        machine.ok(body)
        before = iam_rows(machine)
        machine.ok(body)
        assert iam_rows(machine) == before
    machine.ok(DetachUserPolicy("ann", P))
    assert machine.uses(P) == (0, 0)


def test_only_the_default_version_is_in_effect_and_numbers_are_not_reused(machine):
    machine.ok(CreatePolicyVersion(P, LISTS, False))
    assert machine.document(P) == ENCRYPTS
    machine.ok(SetDefaultPolicyVersion(P, "v2", LISTS))
    assert machine.document(P) == LISTS
    machine.ok(SetDefaultPolicyVersion(P, "v1", ENCRYPTS))
    machine.ok(DeletePolicyVersion(P, "v2"))
    created = machine.ok(CreatePolicyVersion(P, LISTS + " " * 7_000, True), iam.CreatePolicyVersionResponse)
    assert (created.policy_version.version_id, machine.document(P).strip()) == ("v3", LISTS)


@pytest.mark.parametrize(
    ("attach", "name", "most"),
    [
        (AttachUserPolicy, "ann", 20),
        (AttachRolePolicy, "app", 25),
        (AttachGroupPolicy, "staff", 10),
    ],
)
def test_attachments_are_limited(machine, attach, name, most):
    for number in range(most):
        machine.ok(attach(name, f"arn:aws:iam::aws:policy/Other{number}"))
    assert refused(machine, attach(name, P)) == LIMIT


def test_groups_and_policies_are_limited(machine):
    for number in range(10):
        machine.create_group(f"g{number}")
        machine.ok(AddUserToGroup(f"g{number}", "ann"))
    assert refused(machine, AddUserToGroup("staff", "ann")) == LIMIT
    store(machine.state, Table.IDENTITY_COUNTS, ACCOUNT.encode(), IdentityCountsRecord(1, 1, 0, 499, 4_999))
    machine.create_group("last"), machine.create_policy("last")
    assert refused(machine, machine.new_group("more")) == refused(machine, machine.new_policy("more")) == LIMIT


@pytest.mark.slow
def test_policies_that_are_too_costly_together_cannot_be_combined(machine):
    """Otherwise the attachment would succeed, and every request of the user would be denied."""
    patterns = {"StringLike": {"kms:EncryptionContext:a": [f"*a{number}*b*" for number in range(60)]}}
    costly = [
        machine.create_policy(f"c{number}", policy(allow("kms:*") | {"Condition": patterns})) for number in range(20)
    ]
    errors = [machine.apply(AttachUserPolicy("ann", arn)).error() for arn in costly]
    assert errors[0] is None
    assert "too complex together" in errors[-1].message
    machine.ok(AttachGroupPolicy("staff", costly[-1]))
    assert refused(machine, AddUserToGroup("staff", "ann")) == LIMIT


def test_a_full_quota_blocks_growth_but_no_revocation(machine):
    grants = (
        AttachUserPolicy("ann", P),
        AddUserToGroup("staff", "ann"),
        CreatePolicyVersion(P, LISTS + " " * 2_000, False),
    )
    for body in grants:
        machine.ok(body)
    machine.ok(SetAccountQuota(ACCOUNT, None, None, load_account(machine.state, ACCOUNT).bytes_used))
    growing = (
        machine.new_policy("q"),
        machine.new_group("g"),
        AttachRolePolicy("app", P),
        TagPolicy(P, (("a" * 128, "b" * 256), ("c" * 128, "d" * 256))),
    )
    assert {refused(machine, body) for body in (*growing, CreatePolicyVersion(P, LISTS, True))} == {LIMIT}
    machine.ok(SetDefaultPolicyVersion(P, "v2", LISTS + " " * 2_000))
    machine.ok(DetachUserPolicy("ann", P))
    machine.ok(RemoveUserFromGroup("staff", "ann"))


def test_a_renamed_user_keeps_its_id_keys_and_groups(machine):
    access_key, user = machine.create_access_key("ann"), machine.user("ann")
    machine.ok(AddUserToGroup("staff", "ann"))
    machine.ok(UpdateUser("ann", "anna", "/team/", user.unique_id))
    renamed = load_access_key(machine.state, access_key.access_key_id)
    assert [(one.name, one.unique_id, len(one.groups)) for one in users_of(machine.state, ACCOUNT, limit=9)] == [
        ("anna", user.unique_id, 1)
    ]
    assert renamed.principal == f"arn:aws:iam::{ACCOUNT}:user/team/anna"
    assert machine.code(machine.new_group("g"), caller=machine.caller_with(access_key)) == "UnrecognizedClientException"
    assert machine.code(machine.new_group("g"), caller=machine.caller_with(renamed)) == DENIED


def test_tag_keys_of_users_ignore_case(machine):
    machine.ok(TagUser("ann", (("team", "red"), ("b", ""))))
    machine.ok(TagUser("ann", (("Team", "blue"),)))
    machine.ok(UntagUser("ann", ("B", "absent")))
    assert machine.user("ann").tags == (("Team", "blue"),)


# Condition keys.


def test_a_delegate_attaches_only_the_policies_that_it_may(machine):
    delegate = machine.delegate("dan", when("iam:*", "ArnEquals", "iam:PolicyARN", P))
    machine.ok(AttachUserPolicy("ann", P), caller=delegate)
    for body in (AttachUserPolicy("dan", ADMINISTRATOR), AttachGroupPolicy("absent", ADMINISTRATOR)):
        assert refused(machine, body, caller=delegate) == DENIED


def test_a_delegate_manages_only_identities_within_a_boundary(machine):
    delegate = machine.delegate("dan", when("iam:*", "StringEquals", "iam:PermissionsBoundary", P))
    machine.ok(machine.new_role("bounded", permissions_boundary=P), caller=delegate)
    machine.ok(AttachRolePolicy("bounded", ADMINISTRATOR), caller=delegate)
    for body in (
        machine.new_user("free"),
        machine.new_role("free", permissions_boundary=ADMINISTRATOR),
        PutRolePermissionsBoundary("bounded", ADMINISTRATOR),
        AttachRolePolicy("app", ADMINISTRATOR),
    ):
        assert refused(machine, body, caller=delegate) == DENIED


def test_tags_at_creation_need_the_permission_to_tag(machine):
    creator = machine.delegate(
        "cat", allow("iam:Create*"), when("iam:Tag*", "StringEquals", "aws:RequestTag/team", "red")
    )
    for tags, code in (((("team", "red"),), None), ((("team", "blue"),), DENIED)):
        name = tags[0][1]
        for body in (
            machine.new_user(name, tags=tags),
            machine.new_role(name, tags=tags),
            machine.new_policy(name, tags=tags),
        ):
            assert machine.apply(body, caller=creator).error_code == code


@pytest.mark.parametrize("key", ["aws:ResourceTag/TEAM", "iam:ResourceTag/team"])
def test_conditions_see_the_tags_of_the_target_and_of_the_request(machine, key):
    protected = when("iam:Untag*", "ForAnyValue:StringEquals", "aws:TagKeys", "team") | {"Effect": "Deny"}
    delegate = machine.delegate("dan", when("iam:*", "StringEquals", key, "red"), protected)
    for tag, untag, name in (
        (TagUser, UntagUser, "ann"),
        (TagPolicy, UntagPolicy, P),
    ):
        assert refused(machine, tag(name, (("team", "red"),)), caller=delegate) == DENIED
        machine.ok(tag(name, (("team", "red"),)))
        machine.ok(untag(name, ("other",)), caller=delegate)
        assert refused(machine, untag(name, ("team",)), caller=delegate) == DENIED


def test_a_rename_needs_permission_on_both_names(machine):
    delegate = machine.delegate("dan", allow("iam:UpdateUser") | {"Resource": f"arn:aws:iam::{ACCOUNT}:user/ann*"})
    unique_id = machine.user("ann").unique_id
    assert refused(machine, UpdateUser("ann", None, "/admins/", unique_id), caller=delegate) == DENIED
    machine.ok(UpdateUser("ann", "anna", None, unique_id), caller=delegate)


def test_a_delegate_lets_in_only_the_services_that_it_may(machine):
    delegate = machine.delegate("dan", when("iam:*", "StringEquals", "iam:AWSServiceName", "objects.amazonaws.com"))
    for service, is_denied in (("objects", False), ("queues", True)):
        fields = (machine.unique_id("AROA"), key_id_of(1), machine.next_backing_key())
        body = CreateServiceLinkedRole(f"{service}.amazonaws.com", "", *fields)
        assert (machine.code(body, caller=delegate) == DENIED) is is_denied


# The rest.


@pytest.mark.parametrize(
    "document", [*BUILT_IN.values(), *REVISED.values(), *WITH_CERTIFICATES.values(), ALLOWS_NOTHING]
)
def test_built_in_policies_are_valid(document):
    assert read_new_policy(document, PolicyKind.IDENTITY, KNOWN.newest)
    assert json.loads(document)["Version"] == "2012-10-17"


@pytest.mark.parametrize(("version", "is_stored"), [(2, False), (3, True)])
def test_the_last_use_of_an_access_key_is_stored_until_it_is_deleted(version, is_stored):
    machine = IamMachine(version=version)
    machine.create_user("ann")
    access_key_id = machine.create_access_key("ann").access_key_id
    note = NoteKeyUses(((access_key_id, KeyUseRecord(ClusterTime(1), "Encrypt", bytes(16))),))
    machine.ok(note, caller=machine.region_speaks)
    assert (load_key_use(machine.state, access_key_id) is not None) is is_stored
    machine.ok(DeleteUserAccessKey("ann", access_key_id))
    machine.ok(note, caller=machine.region_speaks)
    assert load_key_use(machine.state, access_key_id) is None


def test_version_2_knows_none_of_this():
    machine = IamMachine(version=2)
    for body in (machine.new_policy("p"), machine.new_group("g"), machine.new_user("u", tags=(("a", "b"),))):
        assert refused(machine, body) == "KMSInternalException"


arns = st.sampled_from([P, arn_of("q"), ADMINISTRATOR])
users, groups = st.sampled_from(["ann", "bob"]), st.sampled_from(["staff", "other"])
steps = st.one_of(
    *(st.builds(kind, users, arns) for kind in (AttachUserPolicy, DetachUserPolicy, PutUserPermissionsBoundary)),
    *(
        st.builds(kind, st.just("app"), arns)
        for kind in (AttachRolePolicy, DetachRolePolicy, PutRolePermissionsBoundary)
    ),
    *(st.builds(kind, groups, arns) for kind in (AttachGroupPolicy, DetachGroupPolicy)),
    *(st.builds(kind, groups, users) for kind in (AddUserToGroup, RemoveUserFromGroup)),
    *(st.builds(kind, users) for kind in (DeleteUser, DeleteUserPermissionsBoundary)),
    st.builds(DeletePolicy, arns),
    st.builds(DeleteGroup, groups),
    st.builds(CreatePolicyVersion, arns, st.just(LISTS), st.booleans()),
    st.sampled_from([DeleteRole("app"), "rename user", "rename group", "new policy"]),
)


@pytest.mark.slow
@given(st.lists(steps, min_size=10, max_size=40))
@settings(max_examples=60, deadline=None)
def test_indexes_counts_and_charges_follow_the_rows(script):
    machine = IamMachine()
    while not is_surveyed(machine.state):
        machine.ok(CountKeys(), caller=machine.region_speaks)
    user_id = machine.ok(machine.new_user("ann"), iam.CreateUserResponse).user.user_id
    group_id, _, _ = machine.create_group("staff"), machine.create_role("app"), machine.create_policy("p")
    special = {
        "rename user": UpdateUser("ann", "bob", "/x/", user_id),
        "rename group": UpdateGroup("staff", "other", None, group_id),
        "new policy": machine.new_policy("q"),
    }
    for step in script:
        machine.apply(special.get(step, step))
    state, rows = machine.state, machine.rows()
    all_users, all_roles, all_groups = (list(of(state, ACCOUNT, limit=9)) for of in (users_of, roles_of, groups_of))
    uses = {
        arn: (
            sum(arn in holder.attached for holder in (*all_users, *all_roles, *all_groups)),
            sum(arn == holder.boundary for holder in (*all_users, *all_roles)),
        )
        for arn in (P, arn_of("q"), ADMINISTRATOR)
    }
    assert {arn: machine.uses(arn) for arn in uses} == uses
    assert all(machine.document(arn) for arn, counts in uses.items() if any(counts))
    assert len(rows.get(Table.ATTACHMENTS, ())) == sum(map(sum, uses.values()))
    assert len(rows.get(Table.ATTACHMENT_COUNTS, ())) == sum(map(any, uses.values()))
    members = [(group.unique_id, member) for group in all_groups for member in member_ids(state, group, limit=9)]
    assert members == [(group, user.unique_id) for user in all_users for group in user.groups]
    counts = load_identity_counts(state, ACCOUNT)
    assert counts.groups == len(all_groups) == len(rows.get(Table.GROUPS, ()))
    assert counts.policies == len(rows.get(Table.MANAGED_POLICIES, ())) == len(rows.get(Table.POLICY_DOCUMENTS, ()))
    charges = (charge_for(table, *row)[1] for table in CHARGED_TABLES for row in state.scan(table, limit=99))
    assert load_account(state, ACCOUNT).bytes_used == sum(charges)
