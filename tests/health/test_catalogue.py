"""The list of checks agrees with the alerts, the nodes' warnings, the commands and the manual."""

import re
import shlex
from dataclasses import replace
from types import SimpleNamespace

import pytest
from msgspec import structs

from keycluster import NodeAddress
from keycluster.cli.region.doctor import _is_ignored
from keycluster.cli.region.node_reports import RegionReports, _report_of
from keycluster.cli.tree import build_parser
from keycluster.cluster.versions import KNOWN, OLDEST_SERVED, UPGRADE_STEP
from keycluster.cluster.wire.admin import (
    AccessKeyEntry,
    ArchiveStatus,
    Authority,
    BackupExposure,
    DescribeRotationResponse,
    KeyStoreProtection,
    NodeWarning,
    OperatorBinding,
    PeerDial,
    RegionLink,
    SealStatus,
)
from keycluster.cluster.wire.custody import CustodyStatus
from keycluster.health import limits
from keycluster.health.catalogue import CHECKS, OTHER, run_checks
from keycluster.health.checks import machines
from keycluster.health.region import AddressTest, CaFile, Operators, assess
from tests.support.health.statuses import NAMES, NOW, backups, condition, member, status
from tests.support.shipped_monitoring import ROOT, RULES, RULES_FILE

DAY_S = 86_400
ARCHIVE = ArchiveStatus(place="s3://a", strict=False, archived_index=9, last_snapshot=NOW, waiting_keys=0)


def rotation(**changes):
    ca = Authority(**{"name": "client", "fingerprint": "", "expires": NOW + 999 * DAY_S, "nodes_behind": ()} | changes)
    return DescribeRotationResponse(
        domain_keys=(),
        domain_key_due=False,
        waits_for=(),
        resealed_percent=100,
        authorities=(ca,),
        authorities_due=False,
    )


def results(*statuses, **observed):
    """Returns the results that aren't ok."""
    health = replace(
        assess({}, statuses),
        **{"address": AddressTest("https://a", 6), "rotation": rotation(), "is_self_tested": True}
        | {"open_theft_items": {}}
        | observed,
    )
    return {result.check.name: result for result in run_checks(health) if result.outcome != "ok"}


def link(**fields):
    return (RegionLink(peer_region="west", accounts=(), fingerprint="", created=NOW, state="active", **fields),)


def seal(kind, state):
    return SealStatus(name=kind, kind=kind, state=state, reason="a reason")


def test_each_alert_of_a_region_belongs_to_one_check():
    annotated = {rule["alert"]: rule["annotations"].get("check") for rule in RULES}
    listed = [(f"Keycluster{alert}", check.name) for check in CHECKS for alert in check.alerts]
    assert sorted(listed) == sorted(pair for pair in annotated.items() if pair[1])
    assert all(alert.startswith("KeyclusterHsm") for alert, check in annotated.items() if not check)


@pytest.mark.parametrize(
    ("alert", "limit"),
    [
        ("MemberLags", f"> {limits.LAG_ENTRIES_MAX}"),
        ("ClockOff", f"> {limits.CLOCK_OFFSET_S_MAX}"),
        ("DiskFull", f"< {limits.DISK_FREE_BYTES_MIN >> 30} * 1024^3"),
        ("CertificateExpires", f"< {limits.CERTIFICATE_S_MIN // DAY_S} * 86400"),
        ("AuditStops", f"< {limits.SPOOL_CRITICAL_S // limits.HOUR_S} * 3600"),
        ("AuditUndelivered", f"> {limits.AUDIT_DELAY_S_MAX}"),
        ("AuditUnsigned", f"> {limits.UNSIGNED_S_MAX // 3600} * 3600"),
        ("BackupOld", f"> {limits.BACKUP_AGE_S_MAX // 3600} * 3600"),
        ("ArchiveSnapshotOverdue", f"> {limits.BACKUP_AGE_S_MAX // 3600} * 3600"),
        ("KeysUnprotected", f"> {limits.UNARCHIVED_S_MAX}"),
        ("LinkLagging", f"> {limits.LINK_LAG_S_MAX}"),
    ],
)
def test_checks_and_alerts_have_the_same_limits(alert, limit):
    [rule] = [rule for rule in RULES if rule["alert"] == f"Keycluster{alert}"]
    assert f"{limit} " in f"{' '.join(rule['expr'].split())} "


def test_each_subject_that_a_node_reports_belongs_to_one_check():
    member_source = (ROOT / "node/kms/member.py").read_text().partition("def warnings(")[2].partition("return {")[0]
    sources = [member_source, (ROOT / "node/kms/serving/handlers/region/status.py").read_text().partition("return ")[0]]
    sources.append((ROOT / "node/kms/run.py").read_text().partition("def _condition(")[2].partition("return ")[0])
    reported = {subject for source in sources for subject in re.findall(r'"([a-z-]+)"(?::|\] =)', source)}
    reported |= {"archive", "trust-anchor", OTHER}  # Other modules report the first two.
    assert sorted(subject for check in CHECKS for subject in check.subjects) == sorted(reported)


def test_each_kind_of_archive_warning_has_its_own_remedy():
    """A release that reports no kind gets none of them."""
    kinds = {None, *re.findall(r'yield \(?\s*"([a-z-]+)",', (ROOT / "node/kms/upkeep/archive/status.py").read_text())}
    warnings = tuple(NodeWarning(about="archive", kind=kind, text="a text") for kind in kinds)
    found = results(status("n1", condition=condition(warnings=warnings)), status("n2"), status("n3"))
    assert len({finding.remedy for finding in found["backups"].findings}) == len(kinds) > 2


def test_each_page_that_a_check_or_an_alert_names_has_that_heading():
    sources = [*(ROOT / "keycluster/health").rglob("*.py"), RULES_FILE]
    named = {link for path in sources for link in re.findall(r"\b[a-z]+/[\w-]+\.md(?:#[\w-]+)?", path.read_text())}
    assert named >= {check.page for check in CHECKS}
    for link in named:
        page, _, anchor = link.partition("#")
        headings = re.findall(r"^#+ (.*)", (ROOT / "docs" / page).read_text(), re.MULTILINE)
        assert anchor in ("", *(re.sub(r"[^\w -]", "", one.lower()).replace(" ", "-") for one in headings)), link


@pytest.mark.parametrize(
    ("key", "bound_scope", "threshold", "expected"),
    [
        ({"scope": "all", "last_used": NOW - 60}, "custody", 2, ["warning"]),
        ({"scope": "all", "last_used": NOW - 60}, "custody", 0, ["advice"]),  # Custody changes still need the key.
        ({"scope": "all", "last_used": NOW - 60}, "daily", 2, ["advice"]),
        ({"scope": "all", "last_used": NOW - 4.5 * DAY_S}, "custody", 2, ["advice"]),  # The binding's first day.
        ({"scope": "all", "last_used": NOW - 6 * DAY_S}, "custody", 2, []),
        ({"scope": "all", "last_used": NOW - 60}, None, 2, []),
        ({"scope": "all"}, "custody", 2, []),
        ({"scope": "daily", "last_used": NOW - 60}, "custody", 2, ["advice"]),
        ({"scope": "backup", "last_used": NOW - 60}, "custody", 2, []),
        ({"scope": "backup", "expires": NOW + 13 * DAY_S}, None, 0, ["warning"]),
        ({"scope": "backup", "expires": NOW + 15 * DAY_S}, None, 0, []),
        ({"scope": "daily", "expires": NOW - 1, "last_used": NOW - 60}, "daily", 0, []),
        ({"scope": "read", "expires": NOW + DAY_S, "created": NOW - DAY_S}, None, 0, []),
    ],
)
def test_a_permanent_key_is_named_if_it_is_still_used_or_expires_soon(key, bound_scope, threshold, expected):
    texts = dict.fromkeys(("name", "issuer", "audience", "claim_name", "claim_value", "account", "creator"), "x")
    bindings = [OperatorBinding(**texts, scope=bound_scope, created=NOW - 5 * DAY_S)] if bound_scope else []
    usual = {"access_key_id": "AKIA1", "account": "1", "operator": True, "active": True, "created": NOW - 99 * DAY_S}
    health = assess({}, [status(name, custody=CustodyStatus(threshold=threshold, valid_seconds=1)) for name in NAMES])
    checked = run_checks(replace(health, operators=Operators([AccessKeyEntry(**usual | key)], bindings)))
    [access] = (result for result in checked if result.check.name == "access")
    assert [one.severity for one in (*access.findings, *access.advice) if "AKIA1" in one.problem] == expected


def test_a_healthy_region_passes():
    assert results(*map(status, NAMES)) == {}


def test_without_a_response_no_check_passes():
    assert [result.outcome for result in results().values()] == ["critical", *["unknown"] * (len(CHECKS) - 1)]


def test_a_region_in_which_no_node_serves_accepts_no_writes():
    [finding] = results(*(status(name, serving=False) for name in NAMES))["quorum"].findings
    assert (finding.severity, finding.problem) == ("critical", "n1 leads, but no node serves")


def test_a_node_before_the_previous_release_is_named_as_too_old_and_passes_no_check():
    def health(version):
        members = tuple(
            structs.replace(member(name), version=version if name == "n3" else KNOWN.newest) for name in NAMES
        )
        nodes = tuple(NodeAddress(name, name, name, 7800) for name in NAMES)
        answers = {one.node: _report_of(status(one.node, members=members), one) for one in nodes}
        found = RegionReports(SimpleNamespace(nodes=nodes), answers, AddressTest("https://a", 6)).health
        checked = run_checks(replace(found, rotation=rotation(), open_theft_items={}, is_self_tested=True))
        return {result.check.name: result for result in checked if result.outcome != "ok"}

    assert not health(OLDEST_SERVED)
    for version in (None, OLDEST_SERVED - 1):
        found = health(version)
        assert f"its release is too old: {UPGRADE_STEP}" in found["nodes"].findings[0].problem
        assert {found[name].outcome for name in ("theft", "clocks", "certificates", "disks")} == {"unknown"}


def test_only_fresh_dials_count():
    dials = (PeerDial(node_id="n2"), PeerDial(node_id="n3", failure="refused"))
    statuses = status("n1", condition=condition(peer_dials=dials)), status("n2"), status("n3")
    assert results(*statuses)["restart"].outcome == "warning"
    assert results(*statuses, is_self_tested=False)["restart"].outcome == "unknown"


def test_corrected_clocks_fail_no_check():
    corrected = condition(warnings=(NodeWarning(about="time", kind="corrected", text="set back"),))
    assert results(*(status(name, condition=corrected) for name in NAMES)) == {}


@pytest.mark.parametrize("lost", [0, 1])
def test_accepting_hsm_keys_without_a_backup_doesnt_accept_lost_ones(lost):
    store = KeyStoreProtection(custom_key_store_id="cks", keys_without_backup=2, keys_missing=lost)
    result = results(*(status(name, backups=backups(key_stores=(store,))) for name in NAMES))["backups"]
    assert _is_ignored(result, ["backups:hsm"]) == (not lost)


def upgrade_result(*commits):
    statuses = [status(name, condition=condition(commit=commit)) for name, commit in zip(NAMES, commits, strict=True)]
    return next(result for result in run_checks(assess({}, statuses)) if result.check.name == "upgrade")


def test_commits_that_could_not_be_compared_are_reported():
    [finding] = upgrade_result("a1", "a1", None).findings
    assert (finding.severity, finding.nodes) == ("unknown", ("n3",))
    all_unknown = upgrade_result(None, None, None)
    assert (all_unknown.outcome, [advice.nodes for advice in all_unknown.advice]) == ("ok", [tuple(NAMES)])


def test_nodes_of_one_release_must_run_one_commit():
    same = upgrade_result("a1", "a1", "a1")
    assert (same.outcome, same.advice) == ("ok", ())
    [finding] = upgrade_result("a1", "a1", "b2").findings
    assert finding.problem == "the nodes run different commits of one release: n1 a1, n2 a1, n3 b2"


CASES = [
    ({"applied_index": 0}, "nodes", "warning", "50,000 log entries behind"),
    ({"serving": False}, "nodes", "warning", "n1 does not serve"),
    ({"condition": condition(peers_connected=("n2",))}, "nodes", "warning", "n1 isn't connected to n3"),
    ({"members": tuple(member(name, host="h") for name in NAMES)}, "zones", "warning", "all at h"),
    ({"seals": (seal("passphrase", "untested"),)}, "restart", "warning", "somebody enters its passphrase"),
    ({"seals": (seal("command", "untested"),)}, "restart", "unknown", "untested: a reason"),
    ({"condition": condition(is_testing=True)}, "restart", "unknown", "hasn't finished"),
    ({"condition": condition(inspection=None)}, "theft", "unknown", "couldn't inspect"),
    ({"backups": backups(last_backup=NOW - 4 * DAY_S)}, "backups", "warning", "4 days old"),
    ({"backups": backups(exposure=BackupExposure())}, "backups", "unknown", "still counting"),
    *(
        ({"backups": backups(key_stores=(KeyStoreProtection(custom_key_store_id="cks", **fields),))}, "backups", *found)
        for fields, *found in (
            ({}, "unknown", "keys in custom key store cks"),
            ({"keys_without_backup": 2, "keys_missing": 0}, "warning", "2 keys without a backup"),
            ({"keys_without_backup": 0, "keys_missing": 1, "missing_key_ids": ("k1",)}, "critical", "1 KMS key: k1"),
        )
    ),
    (
        {"backups": backups(archive=ARCHIVE, exposure=BackupExposure(keys=1, oldest=NOW - 600))},
        *("backups", "critical", "waited 10 min for the archive"),
    ),
    ({"audit_oldest": NOW - 7200}, "trail", "warning", "no audit records for 2 hours"),
    ({"condition": condition(audit_unsigned_since=NOW - DAY_S)}, "trail", "warning", "for a signed digest"),
    ({"condition": condition(clock_offset_seconds=None)}, "clocks", "unknown", "can't be compared"),
    ({"condition": condition(certificate_remaining_seconds=-60)}, "certificates", "critical", "expired 1 min ago"),
    ({"links": link(connected=True, lag_seconds=600)}, "links", "warning", "10 min behind"),
    ({"links": link()}, "links", "unknown", "no result yet"),
    ({"condition": condition(warnings=(NodeWarning(about="newer", text="a text"),))}, "state", "warning", "a text"),
]


@pytest.mark.parametrize(("changes", "check", "outcome", "text"), CASES)
def test_states_that_take_long_to_reach(changes, check, outcome, text):
    result = results(status("n1", **changes), status("n2"), status("n3"))[check]
    assert (result.outcome, text in result.findings[0].problem) == (outcome, True)


def test_certificates_that_only_doctor_sees():
    observed = {
        "address": AddressTest("https://a", 6, (), 3600),
        "rotation": rotation(expires=NOW + 60, nodes_behind=("n3",)),
    }
    assert [finding.problem for finding in results(*map(status, NAMES), **observed)["certificates"].findings] == [
        "the certificate at https://a expires in 60 min",
        "the region's client CA expires in 1 min",
        "the certificate is from a key of the client CA that has been replaced",
    ]


@pytest.mark.parametrize(
    ("file_days", "ca_days", "severities"),
    [(366, 999, []), (364, 999, ["advice"]), (6, 999, ["warning"]), (100, 100, [])],
)
def test_a_ca_file_that_expires_before_the_region_s_ca(file_days, ca_days, severities):
    file, cas = CaFile("ca.pem", NOW + file_days * DAY_S), rotation(expires=NOW + ca_days * DAY_S)
    health = replace(assess({}, [*map(status, NAMES)]), rotation=cas, ca_file=file)
    [result] = [result for result in run_checks(health) if result.check.name == "certificates"]
    assert [finding.severity for finding in (*result.findings, *result.advice)] == severities


@pytest.mark.slow
def test_every_command_in_a_remedy_exists():
    subjects = [advice for check in CHECKS for advice in check.subjects.values()]
    commands = {one.command for advice in subjects for one in (advice, *advice.kinds.values())}
    for source in (ROOT / "keycluster/health/checks").glob("*.py"):
        calls = re.findall(r"\bcli\((.*?)\)", source.read_text())
        commands |= {"keycluster " + re.sub(r'[",]', "", call) for call in calls}
    parser = build_parser()
    for command in commands - {""}:
        parser.parse_args(shlex.split(command)[1:])


@pytest.mark.parametrize(("installed", "advice"), [("0.5.0", "Install 0.6.0 again"), ("0.10.0", "Restart one node")])
def test_a_downgraded_node_is_not_to_be_restarted(installed, advice):
    inspection = structs.replace(condition().inspection, installed_release=installed)
    [finding] = machines.releases(assess({}, [status("n1", condition=condition(inspection=inspection))]))
    assert finding.remedy.startswith(advice)


def test_a_void_restriction_leads_to_the_page_on_policies():
    [advice] = [check.subjects["policy"] for check in CHECKS if "policy" in check.subjects]
    assert advice.page == "reference/policies.md#restrictions-that-can-never-apply"
