"""The overview's diagram and warnings."""

import shlex

import pytest

from keycluster import Credentials
from keycluster.cli.tree import build_parser
from keycluster.cluster.wire.admin import (
    ArchiveStatus,
    BackupExposure,
    BackupStatus,
    MemberStatus,
    NodeStatusResponse,
    RegionLink,
)
from keycluster.console.region_health import assess
from keycluster.console.templating import templates

NAMES = ("n1", "n2", "n3")
MEMBERS = tuple(
    MemberStatus(node_id=name, az="a", role="voter", state="active", native_address="", aws_address="")
    for name in NAMES
)
NOW = 1_800_000_000.0


def status(node, **changes):
    fields = {"leader": "n1", "term": 2, "applied_index": 5_000, "serving": True, "cluster_time": NOW} | changes
    return NodeStatusResponse(region="r", node_id=node, az="a", settled_index=0, members=MEMBERS, **fields)


def titles(*statuses):
    problems = assess(dict.fromkeys(NAMES, "a"), statuses).problems()
    for problem in (problem for problem in problems if problem.command):
        build_parser().parse_args(shlex.split(problem.command)[1:])
    return [problem.title for problem in problems]


def link(name, **fields):
    return RegionLink(peer_region=name, accounts=(), fingerprint="", created=NOW, **fields)


def test_a_healthy_region_has_no_warning():
    assert titles(*map(status, NAMES)) == []


@pytest.mark.parametrize(
    ("age_s", "expected"),
    [
        (1, []),
        (2 * 86_400, ["Key material has waited 2 days for the archive", "The archive's last snapshot is 2 days old"]),
    ],
)
def test_an_archive_takes_the_place_of_nightly_backups(age_s, expected):
    archive = ArchiveStatus(place="/a", strict=False, archived_index=9, last_snapshot=NOW - age_s, waiting_keys=0)
    exposure = BackupExposure(keys=1, materials=1, oldest=NOW - age_s)
    backups = BackupStatus(recovery_key="k", records_backups=True, archive=archive, exposure=exposure)
    assert titles(*(status(name, backups=backups) for name in NAMES)) == expected
    health = assess({}, [status("n1", backups=backups)])
    page = templates().get_template("overview/region.html").render(health=health, static=str, page={"region": "r"})
    assert all(text in page for text in ("1 key material, the oldest for", "Entry 9", "not strict", "HSMs"))
    assert "Last backup" not in page


def test_a_dead_leader_is_not_shown_as_the_leader():
    assert titles(status("n2"), status("n3")) == ["The region has no leader", "n1 doesn't respond"]


def test_a_deposed_leader_is_not_shown_as_the_leader():
    statuses = [status("n1"), status("n2", leader="n2", term=3), status("n3", leader="n2", term=3)]
    assert assess({}, statuses).leader.id == "n2"


@pytest.mark.slow
def test_each_warning_names_its_cause_and_a_valid_command():
    assert titles() == ["No node responds"]
    assert titles(status("n1"))[0] == "The region has no quorum"
    backups = BackupStatus(recovery_key="k", records_backups=True, last_backup=NOW - 3 * 86_400)
    links = (
        link("a", state="held"),
        link("b", state="active", connected=False),
        link("c", state="active", lag_seconds=120),
    )
    behind = status("n2", serving=False, applied_index=0, audit_oldest=NOW - 7200)
    assert titles(status("n1", backups=backups, links=links), behind) == [
        "n3 doesn't respond",
        "The link to b is down",
        "One more failure would stop the region",
        "n2 has no lease",
        "n2 is 5,000 entries behind",
        "n2 has delivered no audit records for 2 hours",
        "The last backup is 3 days old",
        "The link to a is held",
        "The link to c is 2 minutes behind",
    ]


def test_full_disks_are_marked():
    health = assess({}, [status("n1", warnings=("disk nearly full on n1, n3: writes that add data are rejected",))])
    assert [node.is_disk_full for node in health.nodes] == [True, False, True]


@pytest.mark.slow
def test_only_operators_see_the_nodes(site):
    key = site.operator.client.create_scoped_access_key(account=site.operator.id, scope="read")
    for operator in (site.operator.root, Credentials(key.access_key_id, key.secret_access_key)):
        assert site.log_in(operator).get("/").dom.all(data_node="n1")
    assert "Not backed up" in site.log_in(site.operator.root).get("/").text
    account = site.new_account()
    for credentials in (account.root, account.user("alice")):
        browser = site.log_in(credentials)
        assert "shown to operators" in browser.get("/").text
        assert browser.fragment("/overview/region").status == 403
    assert "You may not list them" in browser.fragment("/overview/account").text
