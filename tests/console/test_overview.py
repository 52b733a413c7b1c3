"""The overview's diagram and warnings."""

import pytest

from keycluster import Credentials
from keycluster.cluster.wire.admin import ArchiveStatus, BackupExposure, BackupStatus
from keycluster.console.app import sections
from keycluster.console.templating import templates
from keycluster.health.catalogue import problems
from keycluster.health.region import assess
from tests.support.health.statuses import NOW, status


def render(*statuses):
    health, template = assess({}, statuses), templates().get_template("overview/region.html")
    return template.render(health=health, problems=problems(health), static=str, page={"region": "r", "audited": ""})


def test_a_healthy_region_has_no_warning():
    assert "data-check" not in render(status("n1"), status("n2"), status("n3"))


def test_an_archive_takes_the_place_of_nightly_backups():
    archive = ArchiveStatus(place="/a", strict=True, archived_index=9, last_snapshot=NOW - 1, waiting_keys=0)
    exposure = BackupExposure(keys=1, materials=1, oldest=NOW - 1)
    page = render(
        status("n1", backups=BackupStatus(recovery_key="k", records_backups=True, archive=archive, exposure=exposure))
    )
    assert all(text in page for text in ("1 key material, the oldest for", "Entry 9", "HSMs"))
    assert "Last backup" not in page


def test_a_finding_is_shown_with_its_remedy():
    page = render(status("n1"), status("n2"))
    assert all(text in page for text in ("Needs attention", "n3 doesn&#39;t respond", "systemctl start keycluster"))
    assert "node remove" not in page


def test_a_dead_leader_is_not_shown_as_the_leader():
    assert assess({}, [status("n2"), status("n3")]).leader is None


def test_a_deposed_leader_is_not_shown_as_the_leader():
    statuses = [status("n1"), status("n2", leader="n2", term=3), status("n3", leader="n2", term=3)]
    assert assess({}, statuses).leader.id == "n2"


def test_full_disks_are_marked():
    health = assess({}, [status("n1", warnings=("disk nearly full on n1, n3: writes that add data are rejected",))])
    assert [node.is_disk_full for node in health.nodes] == [True, False, True]


@pytest.mark.slow
def test_only_operators_see_the_nodes(site):
    key = site.operator.client.create_scoped_access_key(account=site.operator.id, scope="read")
    for operator in (site.operator.root, Credentials(key.access_key_id, key.secret_access_key)):
        assert site.log_in(operator).get("/").dom.all(data_node="n1")
    page = site.log_in(site.operator.root).get("/")
    assert all(text in page.text for text in ("Not backed up", "Before production", "is on the data disk"))
    account = site.new_account()
    for credentials in (account.root, account.user("alice")):
        browser = site.log_in(credentials)
        assert "shown to operators" in browser.get("/").text
        assert browser.fragment("/overview/region").status == 403
    assert "You may not list them" in browser.fragment("/overview/account").text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scope", "usable"),
    [
        ("read", {"/", "/accounts", "/operators", "/theft"}),
        ("backup", {"/"}),
        ("daily", {"/", "/audit", "/accounts", "/operators", "/theft"}),
    ],
)
def test_a_limited_scope_gets_only_the_pages_that_it_can_use(site, scope, usable):
    key = site.operator.client.create_scoped_access_key(account=site.operator.id, scope=scope)
    browser = site.log_in(Credentials(key.access_key_id, key.secret_access_key))
    [navigation] = browser.get("/").dom.all(aria_label="Main")
    for section in filter(lambda one: one.icon, sections()):
        assert (section.title in navigation.text) == (section.path in usable)
        assert browser.get(section.path).status == (200 if section.path in usable else 403)
    assert f"the scope {scope} can't use this page" in browser.get("/keys/new").text
