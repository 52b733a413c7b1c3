"""ReplayRevocation works in any account, but only for an operator and only until a restore is confirmed."""

import json
import re
from hashlib import sha256

import pytest
from msgspec.structs import replace

from keycluster.cluster.authorisation.policy import default_policy
from keycluster.cluster.authorisation.principal_names import shown_policy
from keycluster.cluster.schema.iam.attachments import AttachGroupPolicy, AttachUserPolicy
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.groups import AddUserToGroup
from keycluster.cluster.schema.iam.identities import load_user
from keycluster.cluster.schema.iam.organisations import AddAccountToOrganisation, load_membership
from keycluster.cluster.schema.iam.users import DeleteUser, UpdateUser
from keycluster.cluster.schema.keys.aliases import CreateAlias, alias_row
from keycluster.cluster.schema.keys.lifecycle import ScheduleKeyDeletion
from keycluster.cluster.schema.keys.records import KeyState
from keycluster.cluster.schema.multi_region.links import LinkKeys, LinkRecord, LinkState
from keycluster.cluster.schema.multi_region.replicas import DropReplica
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.access_keys import CreateAccessKey
from keycluster.cluster.schema.region.restore import ConfirmRestore
from keycluster.cluster.schema.region.rotation import Renewal, load_rotation
from keycluster.cluster.schema.replay.revocations import ACCOUNT_KINDS, Revocation
from keycluster.cluster.state_machine.multi_region.links import put_link
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.admin import ReplayRevocationResponse
from keycluster.node.kms.serving.handlers.replay.revocations import with_narrowed_policy
from tests.support.cluster.related_regions import KEY, A, B, C, RelatedRegions, replicate, with_replicas
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.iam_machine import IamMachine
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import caller_of, new_access_key
from tests.support.policy_region import allow, deny, policy
from tests.support.replay_steps import changes, restore, revocation

OPERATOR, NEW_ROOT = "AKIANEWOPERATOR00000", "AKIANEWROOT000000000"
DAY_S = 86_400


def test_only_an_operator_replays_and_only_before_the_confirmation():
    machine = IdentityMachine()
    key = machine.create_key(caller=machine.other)
    disable = revocation(Revocation.DISABLE_KEY, key.key_id)
    assert machine.code(disable) == "ConflictException"
    restore(machine)
    machine.ok(CreateAccessKey(new_access_key(NEW_ROOT, OTHER_ACCOUNT)))
    assert machine.code(disable, caller=caller_of(OTHER_ACCOUNT, NEW_ROOT)) == "AccessDeniedException"
    assert changes(machine, disable)
    assert machine.key(key.key_id).state is KeyState.DISABLED
    machine.ok(ConfirmRestore())
    assert machine.code(disable) == "ConflictException"


def test_a_region_in_version_2_does_not_know_the_command():
    machine = IdentityMachine(version=2)
    key = machine.create_key()
    restore(machine)
    assert machine.code(revocation(Revocation.DISABLE_KEY, key.key_id)) == "KMSInternalException"
    assert machine.key(key.key_id).state is KeyState.ENABLED


OF_THE_REGION = {Revocation.REPLACE_AUTHORITIES, Revocation.DECLARE_THEFT, Revocation.LOCK_OUT}


@pytest.mark.parametrize("kind", sorted(set(Revocation) - {*OF_THE_REGION, Revocation.REVOKE_PERSON, *ACCOUNT_KINDS}))
def test_a_target_that_the_backup_lacks_changes_nothing(kind):
    machine = IdentityMachine()
    restore(machine)
    assert not changes(machine, revocation(kind, "alias/new", account=ACCOUNT, name="0" * 64))


def test_a_deletion_leaves_a_week_and_is_never_brought_forward():
    machine = IdentityMachine()
    used, pending = machine.create_key().key_id, machine.create_key().key_id
    machine.ok(ScheduleKeyDeletion(pending, 20))
    restore(machine)
    now, planned = machine.time // SECOND, machine.key(pending).deletion_at
    assert changes(machine, revocation(Revocation.SCHEDULE_KEY_DELETION, used, time=now - DAY_S))
    assert machine.key(used).deletion_at == machine.time + 7 * DAY_S * SECOND
    assert not changes(machine, revocation(Revocation.SCHEDULE_KEY_DELETION, pending, time=now + 7 * DAY_S))
    assert machine.key(pending).deletion_at == planned
    assert changes(machine, revocation(Revocation.SCHEDULE_KEY_DELETION, pending, time=now + 30 * DAY_S))


def test_an_alias_whose_key_is_lost_is_deleted_and_none_crosses_accounts():
    machine = IdentityMachine()
    old, foreign = machine.create_key().key_id, machine.create_key(caller=machine.other).key_id
    machine.ok(CreateAlias("alias/app", old))
    restore(machine)
    move = revocation(Revocation.SET_ALIAS, "alias/app", account=ACCOUNT)
    assert machine.code(replace(move, value=foreign)) == "ValidationException"
    assert changes(machine, replace(move, value="created-after-the-backup"))
    assert machine.key(old).aliases == ()
    assert machine.state.get(Table.ALIASES, alias_row(ACCOUNT, "alias/app")) is None


def test_a_revocation_is_recorded_for_the_accounts_that_it_changes():
    machine = IdentityMachine()
    machine.ok(CreateAlias("alias/app", machine.create_key(caller=machine.other).key_id), caller=machine.other)
    machine.ok(AddAccountToOrganisation(OTHER_ACCOUNT, "o-old", ""))
    restore(machine)
    for region in ("near", "far"):
        put_link(machine.state, LinkRecord(region, LinkState.OFFERED, (OTHER_ACCOUNT,), LinkKeys(b"", b""), b"", 0))
    for body in (
        revocation(Revocation.SET_ALIAS, "alias/app", account=OTHER_ACCOUNT),
        revocation(Revocation.SET_ORGANISATION, OTHER_ACCOUNT),
        revocation(Revocation.DEACTIVATE_ACCESS_KEY, machine.other.access_key_id),
        revocation(Revocation.REMOVE_LINK_ACCOUNT, "near", name=OTHER_ACCOUNT),
        revocation(Revocation.REMOVE_LINK, "far"),
    ):
        assert machine.apply(body).receipt.trails == ("", OTHER_ACCOUNT), body.kind
        assert machine.apply(body).receipt.trails == ("",)


def test_an_account_gets_its_last_organisation():
    machine = IdentityMachine()
    machine.ok(AddAccountToOrganisation(OTHER_ACCOUNT, "o-old", ""))
    restore(machine)
    leave = revocation(Revocation.SET_ORGANISATION, OTHER_ACCOUNT)
    assert machine.code(replace(leave, value="acme")) == "ValidationException"
    assert changes(machine, replace(leave, name="r-ab12", value="o-new"))
    assert load_membership(machine.state, OTHER_ACCOUNT).full_path == "o-new/r-ab12/"
    assert changes(machine, leave)
    assert load_membership(machine.state, OTHER_ACCOUNT) is None


def test_a_user_is_deleted_with_its_access_keys_unless_it_is_the_later_namesake():
    machine = IdentityMachine()
    machine.create_user("alice")
    access_key = machine.create_access_key("alice")
    restore(machine)
    delete = revocation(Revocation.DELETE_USER, "ALICE", account=ACCOUNT)
    assert not changes(machine, replace(delete, value=access_key.identity))
    assert changes(machine, delete)
    assert load_user(machine.state, ACCOUNT, "alice") is None
    assert load_access_key(machine.state, access_key.access_key_id) is None


def test_a_policy_that_changed_since_it_was_narrowed_is_narrowed_again():
    machine = IdentityMachine()
    key, default = machine.create_key().key_id, default_policy(ACCOUNT, "aws")
    restore(machine)
    narrow = revocation(Revocation.NARROW_KEY_POLICY, key, narrowed=default.replace("kms:*", "kms:Put*"))
    assert machine.code(narrow) == "DependencyTimeoutException"
    assert changes(machine, replace(narrow, replaces=sha256(default.encode()).digest()))


def test_the_authorities_of_a_stolen_node_are_replaced_again():
    machine = IdentityMachine()
    restore(machine)
    assert changes(machine, revocation(Revocation.REPLACE_AUTHORITIES))
    assert load_rotation(machine.state).renewal_due is Renewal.REPLACE


def test_a_replay_copies_denials_but_attaches_nothing():
    machine = IamMachine()
    mixed = policy(allow("kms:*"), allow("kms:Decrypt") | {"Effect": "Deny"})
    arn = machine.create_policy("mixed", mixed)
    machine.create_user("ann"), machine.create_user("bob"), machine.create_group("staff")
    machine.ok(AttachGroupPolicy("staff", arn))
    restore(machine)
    assert changes(machine, revocation(Revocation.COPY_POLICY_DENIALS, "user/ann", account=ACCOUNT, name=arn))
    assert changes(machine, revocation(Revocation.COPY_GROUP_DENIALS, "user/bob", account=ACCOUNT, name="staff"))
    for user in map(machine.user, ("ann", "bob")):
        [copy] = user.policies
        assert json.loads(copy.document)["Statement"] == json.loads(mixed)["Statement"][1:]
        assert (user.attached, user.groups) == ((), ())


def test_deleting_a_user_releases_its_policies_and_groups():
    machine = IamMachine()
    arn = machine.create_policy("p")
    machine.create_user("ann", permissions_boundary=arn), machine.create_group("staff")
    machine.ok(AttachUserPolicy("ann", arn))
    machine.ok(AddUserToGroup("staff", "ann"))
    restore(machine)
    deletion = revocation(Revocation.DELETE_POLICY, arn, account=ACCOUNT)
    assert not changes(machine, deletion)
    assert changes(machine, revocation(Revocation.DELETE_USER, "ann", account=ACCOUNT))
    assert changes(machine, deletion)
    assert not {Table.ATTACHMENTS, Table.GROUP_MEMBERS, Table.POLICY_VERSIONS} & machine.rows().keys()


@pytest.mark.parametrize(("later", "left"), [("kms:*", ["Encrypt", "Sign"]), ("kms:*crypt", ["Encrypt"])])
async def test_narrowing_gives_a_deleted_users_statement_to_nobody_who_took_its_name(later, left):
    machine, root = IdentityMachine(), allow("kms:*", ACCOUNT)
    ann, bob = machine.create_user("ann"), machine.create_user("bob")
    key = machine.create_key(policy=policy(root, allow("kms:Decrypt", ann), allow(["kms:Encrypt", "kms:Sign"], bob)))
    machine.ok(DeleteUser("ann"))
    machine.ok(UpdateUser("bob", "ann", None, machine.user("bob").unique_id))
    restore(machine)
    body = revocation(Revocation.NARROW_KEY_POLICY, key.key_id, value=policy(root, allow(later, ann)))
    machine.ok(await with_narrowed_policy(body, machine.state, machine.region))
    key = machine.key(key.key_id)
    statements = json.loads(shown_policy(machine.state, key.policy, key.policy_names))["Statement"]
    assert re.findall(r"kms:(\w+)", str([one for one in statements if ann in str(one)])) == left


async def test_a_deny_reaches_a_recreated_user_although_the_text_is_the_same():
    async def replays(principal) -> bool:
        body = revocation(Revocation.NARROW_KEY_POLICY, key_id, value=policy(root, deny("kms:Decrypt", principal)))
        return changes(machine, await with_narrowed_policy(body, machine.state, machine.region))

    machine, root = IdentityMachine(), allow("kms:*", ACCOUNT)
    key_id, ann = machine.create_key().key_id, machine.create_user("ann")
    first = f"{ann} id:{machine.user('ann').unique_id}"
    restore(machine)
    assert [await replays(first), await replays(first)] == [True, False]
    machine.ok(DeleteUser("ann"))
    machine.create_user("ann")
    assert [await replays(first), await replays(ann), await replays(ann)] == [False, True, False]
    assert machine.key(key_id).policy_names == ((ann, machine.user("ann").unique_id),)


def test_a_deletion_by_name_spares_a_user_of_the_restored_region():
    machine = IdentityMachine()
    restore(machine)
    machine.pass_time(1)
    machine.create_user("ann")
    assert not changes(machine, revocation(Revocation.DELETE_USER, "ann", account=ACCOUNT))


def test_a_drop_is_replayed_on_any_related_key_even_if_the_region_is_not_listed():
    regions = RelatedRegions()
    regions.run(A, replicate(B))
    for name in (A, B):
        restore(regions[name])
        drop = revocation(Revocation.DROP_REPLICA, KEY, name=C)
        assert [regions[name].ok(drop, ReplayRevocationResponse).changed for _ in range(2)] == [True, False]
        assert regions[name].code(revocation(Revocation.DROP_REPLICA, KEY, name=name)) == "ValidationException"
    regions[A].ok(revocation(Revocation.DROP_REPLICA, KEY, name=B))
    assert regions.config(A).members == (A,)


def test_a_replayed_drop_does_not_undo_a_readmission_that_the_restored_region_missed():
    regions = with_replicas(B, C)
    backup = regions[C].rows()
    drop_id = regions.run(A, DropReplica(KEY, B))["DropId"]
    regions.run(A, replicate(B), without=C)
    regions.restore(C, backup)
    restore(regions[C])
    assert regions[C].code(revocation(Revocation.DROP_REPLICA, KEY, name=B, value="1e3")) == "ValidationException"
    regions[C].ok(revocation(Revocation.DROP_REPLICA, KEY, name=B, value=drop_id))
    assert regions.config(C).members == (A, C)
    regions[C].ok(ConfirmRestore())
    regions.confirm_links(C)
    regions.synchronise()
    assert regions.config(A).members == regions.config(C).members == (A, B, C)


def test_a_region_in_version_3_does_not_know_the_replay_of_a_drop():
    machine = IdentityMachine(version=3)
    restore(machine)
    assert machine.code(revocation(Revocation.DROP_REPLICA, KEY, name=B)) == "KMSInternalException"
