"""A replay reaches the user or group that a write was about, whatever its name was at the time."""

import json
from types import SimpleNamespace

from keycluster.trail.reading.events import Chain, UniqueId
from keycluster.trail.replay.effects import RULES
from keycluster.trail.replay.renames import Ambiguous, Entry, follow_renames
from tests.support.policy_region import allow, policy

ACCOUNT = "123456789012"
USER = f"arn:aws:iam::{ACCOUNT}:user"


def entry(operation, parameters, response=None, *, is_trusted=True, is_ignored=False):
    event = SimpleNamespace(operation=operation, recipient_account_id=ACCOUNT, key="", chain=Chain())
    record = SimpleNamespace(event=event, parameters=parameters, response=response or {})
    return Entry(record, tuple(RULES[operation].steps(record)), is_trusted, is_ignored)


def rename(old, new, unique_id="AIDA1", **how):
    return entry("iam:UpdateUser", {"userName": old, "newUserName": new}, {"userId": unique_id}, **how)


def create(name, unique_id):
    return entry("iam:CreateUser", {"userName": name}, {"user": {"userId": unique_id}})


def untag(name):
    return entry("iam:UntagUser", {"userName": name, "tagKeys": ["team"]})


def delete(name):
    return entry("iam:DeleteUser", {"userName": name})


def restored(entry):
    return entry._replace(is_after_restore=True)


def with_id(entry, unique_id):
    """Makes it a record of region version 4."""
    entry.record.event.chain = Chain(unique_ids=(UniqueId(f"{USER}/{entry.record.parameters['userName']}", unique_id),))
    return entry


def targets(*entries):
    steps = (step for steps in follow_renames(entries) for step in steps)
    return [
        (step.target, step.value) for step in steps if step.kind in ("SetIamTag", "DeleteUser") and not step.is_undo
    ]


def test_writes_before_and_after_a_rename_reach_the_same_user():
    found = targets(
        untag("ann"), rename("Ann", "bob"), create("ann", "AIDA2"), untag("ann"), untag("cat"), delete("BOB")
    )
    assert found == [("user/id:AIDA1", None), ("user/id:AIDA2", None), ("user/cat", None), ("id:AIDA1", None)]


def test_a_user_that_takes_a_deleted_users_name_is_spared():
    """A second run of the replay finds the renamed user under that name."""
    assert targets(untag("bob"), delete("bob"), rename("ann", "bob")) == [("bob", "AIDA1")]


def test_an_unproven_rename_redirects_nothing():
    assert targets(rename("ann", "bob", is_trusted=False), delete("bob")) == [("bob", None)]


def test_the_deletion_of_an_unproven_namesake_spares_the_renamed_user():
    unproven = create("ann", "AIDA2")._replace(is_trusted=False)
    assert targets(rename("ann", "bob"), unproven, delete("ann")) == [("id:deleted", None)]


def test_a_reused_name_is_not_guessed_after_the_restore():
    """Either region may have made the write, and the name means another user in each."""
    for freeing in (rename("ann", "old", "AIDA2"), delete("ann")):
        late = map(restored, (untag("ann"), delete("ann")))
        assert follow_renames([freeing, rename("bob", "ann"), *late])[2:] == [Ambiguous("user/ann")] * 2


def test_a_policy_names_its_principals_by_the_ids_that_they_had():
    def put(name):
        return entry("PutKeyPolicy", {"keyId": "k", "policy": policy(allow("kms:*", f"{USER}/team/{name}"))})

    def principals(*entries):
        documents = (
            step.value for steps in follow_renames(entries) for step in steps if step.kind == "NarrowKeyPolicy"
        )
        named = (str(json.loads(document)["Statement"][0]["Principal"]["AWS"]).strip("[']") for document in documents)
        return [principal.rpartition(" id:")[2] for principal in named]

    move = entry("iam:UpdateUser", {"userName": "bob", "newPath": "/x/"}, {"userId": "AIDA1"})
    first, second = "AIDA1", "AIDA2"
    found = principals(
        put("ann"), rename("ann", "bob"), put("bob"), move, create("ann", "AIDA2"), put("ann"), put("cat")
    )
    assert found == [first, first, second, f"{USER}/team/cat"]
    assert principals(rename("ann", "bob", is_ignored=True), put("bob")) == [first]
    assert principals(put("ann"), rename("ann", "bob", is_trusted=False)) == [f"{USER}/team/ann"]
    assert principals(put("ann"), delete("ann"), rename("bob", "ann")) == ["deleted"]
    undone = delete("ann")._replace(is_ignored=True), rename("bob", "ann", is_ignored=True)
    assert principals(put("ann"), *undone) == [f"{USER}/team/ann"]
    kept = put("ann"), undone[0], rename("bob", "ann")
    assert follow_renames(kept)[0] == Ambiguous("user/ann")
    assert principals(*kept, restored(rename("ann", "kept", "AIDA2"))) == [second]
    kept = put("ann"), undone[0]._replace(is_trusted=False), rename("bob", "ann")
    assert principals(*kept, restored(rename("ann", "kept", "AIDA2"))) == [second]
    assert principals(rename("ann", "bob"), put("ann"), restored(put("ann"))) == ["deleted", first]
    assert follow_renames([rename("ann", "bob"), create("ann", "AIDA2"), restored(put("ann"))])[-1] == Ambiguous(
        "user/ann"
    )
    swap = rename("x", "t"), rename("y", "x", "AIDA2"), rename("t", "y")
    assert principals(put("x"), *swap, put("x"), *map(restored, swap)) == [first, second]


def test_a_recorded_id_needs_no_history():
    late = with_id(untag("bob"), "AIDA1")
    assert targets(rename("ann", "bob", is_trusted=False, is_ignored=True), late) == [("user/id:AIDA1", None)]
    reused = rename("bob", "old"), rename("ann", "bob", "AIDA2")
    assert targets(*reused, restored(late)) == [("user/id:AIDA1", None)]


def test_records_from_before_and_after_an_upgrade_have_one_target():
    """Otherwise the later write wouldn't supersede the earlier one."""
    late = with_id(untag("ann"), "AIDA1")
    assert targets(untag("ann"), late) == targets(untag("ann"), restored(late)) == [("user/id:AIDA1", None)] * 2
    assert targets(untag("ann"), late._replace(is_trusted=False)) == [("user/ann", None)] * 2
    namesake = restored(create("ann", "AIDA1")), restored(late)
    assert targets(delete("ann"), *namesake)[0] == ("ann", None)


def test_a_deleted_users_writes_reach_no_namesake():
    assert targets(untag("ann"), delete("ann")) == [("ann", None)]
