"""A revocation is replayed unless a signed write certainly superseded it."""

import gzip
from hashlib import sha256

import pytest

from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.trail.checking.coverage import Coverage
from keycluster.trail.reading.files import list_files
from keycluster.trail.reading.sources import DirectorySource
from keycluster.trail.replay.lost_material import find_lost_material
from keycluster.trail.replay.plan import MARGIN, Status, plan_replay
from keycluster.trail.replay.writes import earliest_date, read_writes
from tests.support.trail.reading.delivered import OTHER, Heard, arn, moment
from tests.support.trail.reading.plain_records import event, on_key, write_files

BACKUP, RESTORE = moment("2025-12-01T10:00:00.5"), moment("2025-12-01T12:00")
KEY = {"keyId": arn("k")}
UNSIGNED = {"unsigned": True}


def write(seconds, operation, parameters=KEY, node="a", **fields):
    """A record of a region in version 2, this many seconds after 10:00."""
    time = f"2025-12-01T10:{seconds // 60:02}:{seconds % 60:02}" if seconds >= 0 else f"2025-12-01T09:59:{60 + seconds}"
    chain = {"incarnation": node, **fields.pop("chain", {})}
    return event(time, operation, parameters, chain=chain, userAgent="test", **fields)


def applied(fraction, operation, node):
    return write(5, operation, node=node, chain={"appliedAt": f"2025-12-01T10:00:05.{fraction}Z"})


def tag(value):
    return KEY | {"tags": [{"tagKey": "team", "tagValue": value}]}


@pytest.fixture
def plan(tmp_path):
    def planned(*records, restored_era=0, **options):
        write_files(tmp_path, *records)
        files, coverage, heard = list_files([DirectorySource(tmp_path)]), Coverage(), Heard()
        for file in files:
            content = gzip.decompress((tmp_path / file.name).read_bytes())
            if b'"unsigned"' in content:
                coverage.unsigned.append(file.name)
            else:
                coverage.verified[file.name] = sha256(content).hexdigest()
        found = read_writes(files, coverage, since=BACKUP - MARGIN, reporter=heard, restored_era=restored_era)
        writes = plan_replay(found, backup_time=BACKUP, restore_time=RESTORE, **options)
        assert heard.unreadable == {}
        return writes

    return planned


def replayed(writes):
    tasks = (task for one in writes for task in one.tasks if task.status is Status.TO_REPLAY)
    return [" ".join(filter(None, (task.step.kind, task.step.value))) for task in tasks]


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ([write(1, "DisableKey")], ["DisableKey"]),
        ([write(1, "DisableKey", errorCode="AccessDenied")], []),
        ([write(1, "DisableKey"), write(2, "EnableKey")], []),
        ([write(1, "EnableKey"), write(2, "DisableKey")], ["DisableKey"]),
        ([write(1, "DisableKey"), write(2, "EnableKey", {"keyId": "another"})], ["DisableKey"]),
        ([write(1, "DisableKey"), write(2, "EnableKey", errorCode="AccessDenied")], ["DisableKey"]),
        ([write(1, "DisableKey"), write(2, "EnableKey", **UNSIGNED)], ["DisableKey"]),
        ([write(1, "DisableKey", **UNSIGNED)], []),
        # Within a second, only one node's chain or the time in the log tells the order.
        ([write(1, "DisableKey"), write(1, "EnableKey")], []),
        ([write(1, "DisableKey"), write(1, "EnableKey", node="b")], ["DisableKey"]),
        ([applied("1", "DisableKey", "b"), applied("2", "EnableKey", "a")], []),
        ([applied("2", "DisableKey", "a"), applied("1", "EnableKey", "a")], ["DisableKey"]),
        # Repeating the request of an earlier EnableKey succeeds, and enables nothing.
        (
            [write(1, "EnableKey", eventID="e"), write(2, "DisableKey"), write(3, "EnableKey", eventID="e")],
            ["DisableKey"],
        ),
        ([write(2, "DisableKey"), write(3, "EnableKey", chain={"repeatOf": "e"})], ["DisableKey"]),
        (
            [write(1, "DisableKey", eventID="e"), write(2, "EnableKey"), write(700, "DisableKey", eventID="e")],
            ["DisableKey"],
        ),
        ([write(1, "ScheduleKeyDeletion"), write(2, "CancelKeyDeletion")], ["CancelKeyDeletion", "DisableKey"]),
        (
            [write(1, "CancelKeyDeletion"), write(1, "ScheduleKeyDeletion", node="b")],
            ["CancelKeyDeletion", "DisableKey"],
        ),
        ([write(1, "DeleteImportedKeyMaterial"), write(2, "ImportKeyMaterial")], []),
        ([write(1, "TagResource", tag("red")), write(2, "TagResource", tag("blue"))], ["SetTag blue"]),
        (
            [
                write(1, "PutKeyPolicy", KEY | {"policy": "1"}),
                write(1, "PutKeyPolicy", KEY | {"policy": "2"}, node="b"),
            ],
            ["NarrowKeyPolicy 1", "NarrowKeyPolicy 2"],
        ),
        (
            [
                write(1, "RevokeGrant", KEY | {"grantId": "g"}),
                write(2, "CreateGrant", responseElements={"grantId": "g"}),
                write(3, "RevokeGrant", KEY | {"grantId": "h"}, userIdentity={"type": "AWSAccount"}),
            ],
            [],
        ),
        (
            [
                write(1, "iam:DeleteUser", {"userName": "Alice"}),
                write(2, "iam:CreateUser", {"userName": "alice"}, responseElements={"user": {"userId": "NEW"}}),
                write(
                    3,
                    "iam:CreateUser",
                    {"userName": "alice"},
                    responseElements={"user": {"userId": "X"}},
                    account=OTHER,
                ),
            ],
            ["DeleteUser NEW"],
        ),
        ([write(1, "RemoveNode", {"nodeId": "n1"}), write(2, "RemoveNode", {"stolen": True})], ["ReplaceAuthorities"]),
        ([write(1, "ReplayRevocation", {"kind": "DisableKey", "target": "k", "dryRun": True})], []),
        ([write(1, "ReplayRevocation", {"kind": "DisableKey", "target": "k"})], ["DisableKey"]),
        ([write(-1, "DisableKey")], ["DisableKey"]),
    ],
)
def test_revocations_to_replay(plan, records, expected):
    assert replayed(plan(*records)) == expected


def test_an_operator_judges_unsigned_records_and_an_attackers_writes(plan):
    records = write(1, "DisableKey", **UNSIGNED), write(2, "EnableKey", eventID="attack")
    assert replayed(plan(*records, accepts_unsigned=True, ignored={"attack"})) == ["DisableKey"]


def test_an_unsigned_cancellation_of_a_signed_deletion_is_left_open(plan):
    """The backup has no deletion to cancel. But after the replay it has, and the key would be destroyed."""
    _, cancellation = plan(write(1, "ScheduleKeyDeletion"), write(2, "CancelKeyDeletion", **UNSIGNED))
    assert cancellation.status is Status.UNSIGNED
    assert any(task.contradicts for task in cancellation.tasks)


@pytest.mark.parametrize(
    "record",
    [
        write(1, "RetireGrant", None),  # By its token, in release 0.2.0.
        write(1, "RegisterIssuer", {"url": "https://issuer.example.net", "audiences": ["a"]}),
        write(1, "TagResource", KEY | {"tags": [7]}),
        write(1, "ScheduleKeyDeletion", KEY | {"pendingWindowInDays": "soon"}),
        write(1, "OperationOfALaterRelease"),
    ],
)
def test_a_record_that_cannot_be_replayed_is_left_open(plan, record):
    assert [one.status for one in plan(record)] == [Status.INCOMPLETE]


def on_material(seconds, operation, material, **parameters):
    return write(seconds, operation, KEY | parameters, responseElements={"keyMaterialId": material})


def material_steps(writes):
    return [
        (task.step.name, task.step.value) for one in writes for task in one.tasks if task.status is Status.TO_REPLAY
    ]


def test_an_import_supersedes_only_the_deletion_of_the_same_material(plan):
    deletions = on_material(1, "DeleteImportedKeyMaterial", "a"), on_material(2, "DeleteImportedKeyMaterial", "b")
    assert material_steps(plan(*deletions, on_material(3, "ImportKeyMaterial", "a"))) == [("b", None)]


def test_a_record_without_a_material_id_is_about_the_first_material(plan):
    records = write(1, "DeleteExpiredKeyMaterial"), on_material(2, "ImportKeyMaterial", "a")
    new = on_material(3, "ImportKeyMaterial", "b", importType="NEW_KEY_MATERIAL")
    assert material_steps(plan(*records, new, on_material(4, "DeleteImportedKeyMaterial", "b"))) == [("b", None)]


def test_a_deletion_after_a_rotation_is_marked_unless_the_material_is_pending(plan):
    records = (
        on_material(1, "ImportKeyMaterial", "b", importType="NEW_KEY_MATERIAL"),
        write(2, "RotateKeyOnDemand"),
        on_material(3, "ImportKeyMaterial", "c", importType="NEW_KEY_MATERIAL"),
        on_material(4, "DeleteImportedKeyMaterial", "c"),
        on_material(5, "DeleteImportedKeyMaterial", "b"),
    )
    assert material_steps(plan(*records)) == [("c", None), ("b", "rotated-to")]


def test_an_ambiguous_write_after_the_restore_cannot_be_ignored(plan):
    """The replay would set the old region's value again, and then confirm the restore."""

    def rename(seconds, old, new, unique_id):
        names = {"userName": old, "newUserName": new}
        return write(seconds, "iam:UpdateUser", names, responseElements={"userId": unique_id})

    late = event("2025-12-01T12:01:00", "iam:UntagUser", {"userName": "ann", "tagKeys": ["team"]}, eventID="late")
    writes = plan(rename(1, "ann", "old", "AIDA1"), rename(2, "bob", "ann", "AIDA2"), late, ignored={"late"})
    assert [one.status for one in writes] == [Status.TO_REPLAY, Status.TO_REPLAY, Status.INCOMPLETE]


def test_an_ignored_handover_does_not_let_a_deletion_orphan_the_key(plan):
    handover = write(1, "PutKeyPolicy", KEY | {"policy": "{}"}, resources=[{"ARN": arn("k")}])
    ignored, _ = plan(handover, write(2, "iam:DeleteUser", {"userName": "ann"}), ignored={handover["eventID"]})
    assert [(task.step[:4], task.is_dependent) for task in ignored.tasks] == [
        (("NarrowKeyPolicy", "k", "check-administrator", None), True)
    ]
    ignored.tasks[0].status = Status.FAILED
    assert ignored.status is Status.FAILED


def test_a_key_whose_tags_are_replayed_can_be_given_to_the_root(plan):
    """A policy may name its administrator through a tag."""
    [tagging] = plan(write(1, "TagResource", tag("AIDALOST")), root_manages={"k"})
    assert tagging.tasks[-1].step[:3] == ("NarrowKeyPolicy", "k", "root-manages")


def in_era(era, time, operation, **fields):
    return event(time, operation, KEY, chain={"appliedAt": f"{time}Z", "era": era}, **fields)


def test_a_revocation_after_a_time_correction_follows_the_backup_and_later_dates(plan):
    writes = plan(in_era(0, "2025-12-01T11:00:00", "EnableKey"), in_era(8, "2025-12-01T09:59:50", "DisableKey"))
    assert replayed(writes) == ["DisableKey"]


@pytest.mark.parametrize(("era", "expected"), [(0, moment("2025-09-01T00:00")), (8, BACKUP)])
def test_the_replay_reaches_back_through_all_corrections_since_the_backup(tmp_path, era, expected):
    corrections = (0, "2025-12-01T11:00:00", "2025-10-01"), (7, "2025-10-02T00:00:00", "2025-09-01")
    for number, time, day in corrections:
        shown = {"correctedTime": f"{day}T00:00:00.000000000Z"}
        record = in_era(number, time, "CorrectTime", responseElements=shown, recipientAccountId=REGION_ACCOUNT)
        write_files(tmp_path, record)
    sources = [DirectorySource(tmp_path)]
    assert earliest_date(sources, region=record["awsRegion"], era=era, time=BACKUP, reporter=Heard()) == expected


@pytest.mark.parametrize(("era", "time"), [(8, "2025-12-01T11:00:00"), (0, "2026-01-10T11:00:00")])
def test_the_restored_regions_writes_follow_corrected_and_future_ones(plan, era, time):
    own = int(RESTORE.timestamp()) + 1
    assert replayed(plan(in_era(era, time, "DisableKey"), restored_era=own)) == ["DisableKey"]
    assert replayed(plan(in_era(own, "2025-12-01T12:05:00", "EnableKey"), restored_era=own)) == []


OWN = int(RESTORE.timestamp()) + 1


@pytest.mark.parametrize(
    ("enabled", "disabled"),
    [
        pytest.param((9, "2025-12-01T10:30:00"), (0, "2025-12-01T11:00:00"), id="a rehearsal"),
        pytest.param((9, "2025-12-01T10:30:00"), (8, "2025-12-01T11:00:00"), id="a rehearsal after a correction"),
        pytest.param((0, "2026-01-10T10:30:00"), (9, "2025-12-01T11:00:00"), id="lost with fast clocks"),
        pytest.param((OWN + 864_000, "2026-01-10T10:30:00"), (0, "2025-12-01T11:00:00"), id="a restore with them"),
    ],
)
def test_the_operator_orders_conflicting_writes_of_two_copies(plan, enabled, disabled):
    enabling = in_era(*enabled, "EnableKey")
    writes = plan(enabling, in_era(*disabled, "DisableKey"), restored_era=OWN)
    assert [one.status for one in writes] == 2 * [Status.INCOMPLETE]
    assert replayed(plan(restored_era=OWN, ignored={enabling["eventID"]})) == ["DisableKey"]


def test_successive_copies_need_no_operator(plan):
    first, second = in_era(0, "2025-12-01T10:30:00", "EnableKey"), in_era(9, "2025-12-01T11:00:00", "DisableKey")
    assert replayed(plan(first, second, restored_era=OWN)) == ["DisableKey"]


REPLICA = KEY | {"replicaRegion": "frankfurt"}


@pytest.mark.parametrize("undo", ["ReplicateKey", "ReadmitReplica"])
@pytest.mark.parametrize(
    ("seconds", "fields", "expected"),
    [
        (3, {}, []),
        (1, {}, ["DropReplica"]),
        (3, UNSIGNED, ["DropReplica"]),
        (3, {"errorCode": "AccessDenied"}, ["DropReplica"]),
        (3, {"parameters": KEY | {"replicaRegion": "paris"}}, ["DropReplica"]),
    ],
)
def test_a_drop_is_replayed_unless_the_region_was_admitted_again(plan, undo, seconds, fields, expected):
    drop = write(2, "DropReplica", REPLICA | {"keyId": "k"})
    assert replayed(plan(drop, write(seconds, undo, **{"parameters": REPLICA} | fields))) == expected


def by_region(seconds, operation, parameters=None, **fields):
    return write(seconds, operation, parameters, eventType="AwsServiceEvent", resources=on_key(arn("k")), **fields)


RECREATED = [by_region(2, "DeleteKey"), by_region(3, "CreateKey", {"policy": "new", "tags": tag("red")["tags"]})]
RESTRICTED = ["DisableKey", "NarrowKeyPolicy new", "SetTag red"]


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        (RECREATED, ["CancelKeyDeletion", *RESTRICTED]),
        ([write(1, "ScheduleKeyDeletion"), *RECREATED, write(4, "EnableKey")], ["CancelKeyDeletion", *RESTRICTED]),
        ([*RECREATED, write(4, "ScheduleKeyDeletion")], [*RESTRICTED, "ScheduleKeyDeletion"]),
        ([RECREATED[0], by_region(3, "CreateKey", **UNSIGNED)], ["ScheduleKeyDeletion"]),
    ],
)
def test_a_recreated_replica_is_kept_without_the_access_of_the_deleted_one(plan, records, expected):
    writes = plan(*records)
    assert replayed(writes) == expected
    assert find_lost_material(writes, restore_time=RESTORE) == {}


ANN = {"issuer": "https://id.example.net", "subject": "ann"}
TERMS = {"issuer": ANN["issuer"], "audience": "kms", "claimName": "groups", "claimValue": "sre", "scope": "daily"}
OPS = {"name": "ops", **TERMS}
BOUND = {"responseElements": {"account": OTHER}}
RECOVERY = {"deactivatedCount": 0, "deactivatedAccessKeyIds": [], "removedBindings": ["ops", "jobs"]}


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ([write(1, "UnbindOperator", OPS)], ["UnbindOperator ops"]),
        ([write(1, "UnbindOperator", OPS), write(2, "BindOperator", OPS, **BOUND)], ["NarrowBinding ops"]),
        ([write(1, "UnbindOperator", OPS), write(2, "BindOperator", OPS, **BOUND, **UNSIGNED)], ["UnbindOperator ops"]),
        ([write(1, "BindOperator", OPS, **BOUND), write(2, "UnbindOperator", OPS)], ["UnbindOperator ops"]),
        ([write(1, "RecoverAccessKey", {}, responseElements=RECOVERY)], ["UnbindOperator ops", "UnbindOperator jobs"]),
        (
            [write(1, "RecoverAccessKey", {}, responseElements=RECOVERY), write(2, "BindOperator", OPS, **BOUND)],
            ["UnbindOperator jobs", "NarrowBinding ops"],
        ),
        ([write(1, "RevokePerson", ANN), write(2, "ReinstatePerson", ANN)], []),
        ([write(1, "ReinstatePerson", ANN), write(2, "RevokePerson", ANN)], ["RevokePerson ann"]),
        ([write(1, "RevokePerson", ANN), write(2, "ReinstatePerson", ANN, **UNSIGNED)], ["RevokePerson ann"]),
        ([write(1, "RevokePerson", ANN), write(2, "ReinstatePerson", ANN | {"subject": "Ann"})], ["RevokePerson ann"]),
    ],
)
def test_bindings_and_people_to_replay(plan, records, expected):
    tasks = (task for one in plan(*records) for task in one.tasks if task.status is Status.TO_REPLAY)
    assert [f"{task.step.kind} {task.step.name or task.step.target}" for task in tasks] == expected


def test_a_lost_binding_or_reinstatement_is_left_to_the_operator(plan):
    writes = plan(write(1, "BindOperator", OPS, **BOUND), write(2, "ReinstatePerson", ANN))
    assert all(one.rule.advice for one in writes)
    assert writes[1].status is Status.NOT_REPLAYED


ANCHOR, PROFILE = {"trustAnchorId": "a"}, {"profileId": "p"}


def of_crl(seconds, verb, digest="one", crl_id="c", *, is_new=True, **fields):
    crl = {"crlId": crl_id, "trustAnchorArn": "trust-anchor/a", "enabled": verb != "Disable", "revokedDigest": digest}
    shown = {"crl": crl | {"revokedCount": len(digest)}, "hasNewContent": is_new}
    return write(seconds, f"rolesanywhere:{verb}Crl", {}, responseElements=shown, **fields)


def of_profile(seconds, **asked):
    return write(seconds, "rolesanywhere:UpdateProfile", PROFILE | asked, responseElements={"profile": asked})


def of_anchor(seconds, verb, **shown):
    return write(seconds, f"rolesanywhere:{verb}TrustAnchor", ANCHOR, responseElements=shown)


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ([of_anchor(1, "Disable"), of_anchor(2, "Enable")], []),
        ([of_anchor(1, "Enable"), of_anchor(2, "Disable")], ["DisableTrustAnchor"]),
        ([of_anchor(1, "Update", authorityKeys=["k"]), of_anchor(2, "Update")], ["NarrowTrustAnchor k"]),
        ([of_anchor(1, "Disable"), of_crl(2, "Import"), of_anchor(3, "Enable")], ["RequireCrl one"]),
        ([of_crl(1, "Import"), of_crl(2, "Update", "two")], ["RequireCrl two"]),
        ([of_crl(1, "Update", "two"), of_crl(2, "Update", is_new=False)], ["RequireCrl two"]),
        ([of_crl(1, "Import"), of_crl(2, "Update", "")], []),
        ([of_crl(1, "Import"), of_crl(2, "Delete")], []),
        ([of_crl(1, "Import"), of_crl(2, "Delete", **UNSIGNED)], ["RequireCrl one"]),
        ([of_crl(1, "Import"), of_crl(2, "Delete", crl_id="another")], ["RequireCrl one"]),
        ([of_crl(1, "Import"), of_crl(2, "Disable")], []),
        ([of_crl(1, "Disable"), of_crl(2, "Enable")], ["RequireCrl one"]),
        (
            [of_profile(1, roleArns=[]), of_profile(2, roleArns=["r"]), of_profile(3, name="n")],
            ["NarrowProfileRoles r"],
        ),
        ([of_profile(1, sessionPolicy="{}"), of_profile(2, acceptRoleSessionName=True)], ["LimitProfilePolicies \n{}"]),
        ([of_profile(1, sessionPolicy="{}"), of_profile(2, sessionPolicy="")], []),
    ],
)
def test_anchors_profiles_and_crls_to_replay(plan, records, expected):
    assert replayed(plan(*records)) == expected


def test_a_crl_whose_record_lacks_its_digest_blocks_the_confirmation(plan):
    assert [one.status for one in plan(write(1, "rolesanywhere:ImportCrl", {}))] == [Status.INCOMPLETE]


@pytest.mark.parametrize(("enabled", "replayed"), [("a", ["b"]), ("c", ["a", "b"])])
def test_enabling_a_material_supersedes_only_its_own_disabling(plan, enabled, replayed):
    calls = [("Disable", "a"), ("Disable", "b"), ("Enable", enabled)]
    records = (
        write(second, f"{verb}KeyMaterial", KEY | {"keyMaterialId": material})
        for second, (verb, material) in enumerate(calls, start=1)
    )
    steps = [task.step for one in plan(*records) for task in one.tasks if task.status is Status.TO_REPLAY]
    assert [step[:4] for step in steps] == [("DisableKeyMaterial", "k", material, None) for material in replayed]
