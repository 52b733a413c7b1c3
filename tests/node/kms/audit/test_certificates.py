"""The audit trail names the certificate behind a session, and says why one was refused (rule M6)."""

import json
import re
from base64 import b64encode
from datetime import UTC, datetime
from itertools import count

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256

from keycluster.cli.main import main
from keycluster.cluster.wire.trail import LookupAttribute
from keycluster.node.kms.audit.copies import COPIES_MAX
from keycluster.node.kms.serving.api.unsigned import anonymous_caller
from keycluster.trail.reading.filters import caller_named
from keycluster.trail.reading.sources import DirectorySource
from tests.support.certificate_authority import Holder, key_usage, new_ca
from tests.support.identity_machine import trust_policy
from tests.support.node.kms.audit.audited_node import GUEST, OWNER, SOURCE, arns, audited_node
from tests.support.node.kms.audit.calls import CA, CERTIFICATE_LOGIN, AuditScene, certificate_request, signed_by
from tests.support.policy_region import allow, policy
from tests.support.trail.lookup.searches import all_pages, both_ways
from tests.support.trail.reading.plain_records import add_regions_trail, write_files

pytestmark = pytest.mark.slow

NAME, SPIFFE_ID = r"CN=db1,OU=Data\, Europe,O=Example", "spiffe://example.org/Queue"
HOLDER, STRANGER = CA.issue(NAME), new_ca("CN=Another Root").issue()
WORKLOAD = CA.issue("O=Example", x509.SubjectAlternativeName([x509.UniformResourceIdentifier(SPIFFE_ID)]))
SERIAL = HOLDER.certificate.serial_number.to_bytes(20)
FINGERPRINT = HOLDER.certificate.fingerprint(SHA256())


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with audited_node(tmp_path_factory.mktemp("region")) as node:
        yield node


@pytest.fixture
def request_fields(node):
    """A login that succeeds, to a role that may do anything."""
    node.begin_trail()
    return new_request(node)


def new_request(node):
    fields = certificate_request(AuditScene(node)).request
    role = {"RoleName": fields["RoleArn"].rpartition("/")[2], "PolicyName": "p"}
    AuditScene(node).ask("iam:PutRolePolicy", **role, PolicyDocument=policy(allow("*")))
    return fields


def log_in(node, fields, holder=HOLDER, **options):
    return node.call(anonymous_caller(SOURCE), CERTIFICATE_LOGIN, **signed_by(holder, node, fields, **options))


def session_of(node, call):
    return node.caller(call.response["Credentials"]["AccessKeyId"])


def id_in(fields, noun):
    return {f"{noun}Id": fields[f"{noun}Arn"].rpartition("/")[2]}


def origin_of(record):
    return record["additionalEventData"]["keycluster"].get("sessionOrigin", [])


def test_a_login_and_its_session_name_the_certificate(node, request_fields):
    fields = signed_by(HOLDER, node, request_fields)
    login = node.call(anonymous_caller(SOURCE), CERTIFICATE_LOGIN, **fields)
    record, who = login.records[OWNER], login.records[OWNER]["userIdentity"]
    assert int(who["serialNumber"], 16) == HOLDER.certificate.serial_number
    assert who == who | {"type": "CertificateUser", "principalId": FINGERPRINT.hex(), "userName": NAME}
    assert who["identityProvider"] == fields["TrustAnchorArn"]
    for field in ("userIdentity", "requestParameters", "responseElements", "resources", "eventID"):
        assert login.from_journal[OWNER][field] == record[field]
    signature, credentials = fields["CertificateProof"]["Signature"], login.response["Credentials"]
    for secret in (b64encode(signature).decode(), credentials["SecretAccessKey"], credentials["SessionToken"]):
        assert secret not in json.dumps([record, login.from_journal])
    created = node.call(session_of(node, login), "CreateKey")
    assert origin_of(created.records[OWNER]) == origin_of(created.from_journal[OWNER]) == [who]


def test_another_account_does_not_learn_the_certificate(node, request_fields):
    """It sees the session's name, which by default is the serial number."""
    session, guest = session_of(node, log_in(node, request_fields)), node.root(GUEST)
    role = node.ask(guest, "iam:CreateRole", RoleName="partner", AssumeRolePolicyDocument=trust_policy({"AWS": OWNER}))
    used = node.call(session, "Encrypt", KeyId=node.key(GUEST, OWNER), Plaintext=b"x")
    assumed = node.call(session, "sts:AssumeRole", RoleArn=role["Role"]["Arn"], RoleSessionName="job")
    chained = node.call(session_of(node, assumed), "sts:GetCallerIdentity")
    text = json.dumps([*(call.records[GUEST] for call in (used, assumed, chained)), assumed.from_journal[GUEST]])
    assert not [word for word in ("Certificate", "CN=db1", FINGERPRINT.hex(), "trust-anchor") if word in text]


def revoke(node, fields):
    crl = {"Name": "crl", "TrustAnchorArn": fields["TrustAnchorArn"], "CrlData": CA.crl(HOLDER)}
    AuditScene(node).ask("rolesanywhere:ImportCrl", **crl)


def disable(noun):
    return lambda node, fields: AuditScene(node).ask(f"rolesanywhere:Disable{noun}", **id_in(fields, noun))


@pytest.mark.parametrize(
    ("cause", "holder", "change"),
    [
        ("has expired", CA.issue(end=datetime(2001, 1, 1, tzinfo=UTC)), None),
        ("isn't valid before", CA.issue(start=datetime(2099, 1, 1, tzinfo=UTC)), None),
        ("that of a CA", CA, None),
        ("digitalSignature", CA.issue("CN=db1", key_usage("key_agreement")), None),
        ("isn't signed by", Holder(HOLDER.certificate, STRANGER.key), None),
        ("check the machine's clock", HOLDER, None),
        ("doesn't accept the certificate: .*Another Root", STRANGER, None),
        ("doesn't accept the certificate: ", new_ca().issue(), None),
        ("trust policy", CA.issue("CN=db1,O=Other"), None),
        ("revoked by the CRL", HOLDER, revoke),
        ("anchor is disabled", HOLDER, disable("TrustAnchor")),
        ("no such profile", HOLDER, disable("Profile")),
    ],
)
def test_the_anchors_account_learns_why_a_login_was_refused(node, request_fields, cause, holder, change):
    if change:
        change(node, request_fields)
    call = log_in(node, request_fields, holder, late=400 * ("clock" in cause))
    [record] = call.records.values()
    assert (record["recipientAccountId"], record["errorCode"]) == (OWNER, "AccessDenied")
    assert re.search(cause, record["errorMessage"])
    assert record["userIdentity"]["principalId"] == holder.certificate.fingerprint(SHA256()).hex()
    assert arns(record) == [request_fields["RoleArn"]]
    assert [account for account, _ in call.charges] == [""]


def test_an_invalid_request_is_told_its_mistake_without_its_proof(node, request_fields):
    proof = request_fields["CertificateProof"] | {"Intermediates": 6 * [b"secret"], "Signature": 200 * b"secret"}
    for changed, field in (({"DurationSeconds": 1}, "durationSeconds"), ({"CertificateProof": proof}, "signature")):
        error = node.call(anonymous_caller(SOURCE), CERTIFICATE_LOGIN, **request_fields | changed).answer.error
        assert (error.code, field in error.message, "secret" in error.message) == ("ValidationException", True, False)


def test_a_refusal_names_no_role_of_another_account(node, request_fields):
    trust = trust_policy({"AWS": GUEST})
    role = node.ask(node.root(GUEST), "iam:CreateRole", RoleName="own", AssumeRolePolicyDocument=trust)["Role"]["Arn"]
    records = log_in(node, request_fields | {"RoleArn": role}).records
    assert (list(records), arns(records[OWNER])) == ([OWNER], [])


def test_a_flood_is_counted_and_hides_no_revoked_certificate(node, request_fields):
    revoke(node, request_fields)
    flood = signed_by(STRANGER, node, request_fields)
    calls = [node.call(anonymous_caller(SOURCE), CERTIFICATE_LOGIN, **flood) for _ in range(COPIES_MAX + 5)]
    assert sum(OWNER in call.records for call in calls) == COPIES_MAX
    assert "revoked" in log_in(node, request_fields).records[OWNER]["errorMessage"]
    node.trail.note_omitted_copies()
    counted = node.take()[OWNER]
    assert (counted["eventName"], counted["additionalEventData"]["count"]) == ("RefusedRequests", 5)


def test_a_missing_anchor_or_an_erased_account_gets_no_record(node, request_fields, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(node.trail, "_is_erased", OWNER.__eq__)
        assert not log_in(node, request_fields, STRANGER).records
    AuditScene(node).ask("rolesanywhere:DeleteTrustAnchor", **id_in(request_fields, "TrustAnchor"))
    assert not log_in(node, request_fields).records


@pytest.fixture(scope="module")
def trail(node, tmp_path_factory):
    """A machine logs in, reads, and changes its role. A workload has the same anchor, and a third machine another."""
    folder, fields = tmp_path_factory.mktemp("trail"), new_request(node)
    login, of_workload = log_in(node, fields), log_in(node, fields, WORKLOAD)
    role = {"RoleArn": AuditScene(node).role()[1], "RoleSessionName": "job"}
    assumed = node.call(session_of(node, login), "sts:AssumeRole", **role)
    calls = [
        login,
        node.call(session_of(node, login), "ListKeys"),
        assumed,
        node.call(session_of(node, assumed), "sts:GetCallerIdentity"),
        of_workload,
        node.call(session_of(node, of_workload), "ListAliases"),
        node.call(session_of(node, log_in(node, new_request(node), CA.issue("CN=db2,O=Example"))), "iam:ListUsers"),
    ]
    write_files(folder, *(call.records[OWNER] for call in calls))
    add_regions_trail(folder)
    return folder, fields["TrustAnchorArn"]


def search(folder, **fields):
    """Returns the pages of a search without summaries, and those of one with them."""
    return [list(all_pages(DirectorySource(folder), own=OWNER, **way, **fields)) for way in both_ways(folder)]


OF_HOLDER, OF_WORKLOAD = (
    ["AssumeRole", "CreateSession", "GetCallerIdentity", "ListKeys"],
    ["CreateSession", "ListAliases"],
)
HOLDERS_NAMES = [
    *(f"certificate/{name}" for name in (NAME, "CN=db1", "db1", SERIAL.hex(), FINGERPRINT.hex())),
    'subject=O=Example, OU="Data, Europe", CN=db1',
    'subject=O = Example, OU = "Data, Europe", CN = db1',
    f"subject={NAME}",
    f"serial={SERIAL.hex().upper()}",
    SERIAL.hex(":"),
    SERIAL.lstrip(b"\0").hex(),
    f"sha256 Fingerprint={FINGERPRINT.hex(':').upper()}",
    FINGERPRINT.hex(),
    f"certificate {SERIAL.hex()} of {NAME}",
    "CN=db1",
]


@pytest.mark.parametrize(
    ("caller", "expected"),
    [
        *((name, OF_HOLDER) for name in HOLDERS_NAMES),
        *((name, OF_WORKLOAD) for name in (SPIFFE_ID, f"URI:{SPIFFE_ID}", f"certificate/{SPIFFE_ID}")),
        *((name, sorted(OF_HOLDER + OF_WORKLOAD)) for name in ("{anchor}", "trust-anchor/{id}")),
        *((name, []) for name in ("certificate/CN=db", "certificate/O=Example", "web-identity/db1", "user/db1")),
    ],
    ids=count(),
)
def test_a_search_follows_a_certificate(trail, capsys, caller, expected):
    folder, anchor = trail
    caller = caller.format(anchor=anchor, id=anchor.rpartition("/")[2])
    for pages in search(folder, principal=caller):
        assert sorted(event.event_name for page in pages for event in page.events) == expected
    main(["audit", "query", str(folder), f"--caller={caller}", "--json"])
    assert sorted(json.loads(line)["eventName"] for line in capsys.readouterr().out.splitlines()) == expected


def test_searches_and_totals_show_the_certificates_name(trail, capsys):
    folder, _ = trail
    names = {f"certificate/{NAME}", f"certificate/{SPIFFE_ID}"}
    for pages in search(folder, operation="CreateSession"):
        assert {event.principal for page in pages for event in page.events} == names
    for pages in search(folder, lookup_attributes=(LookupAttribute(attribute_key="Username", attribute_value=NAME),)):
        assert [event.event_name for page in pages for event in page.events] == ["CreateSession"]
    for pages in search(folder, operation="kms:List*", group_by_caller=True, group_by_role=True):
        assert {group.latest.session_origin[0] for page in pages for group in page.callers} == names
    for options in ((), ("--by-role",)):
        assert main(["audit", "query", str(folder), "--operation=ListAliases", *options]) == 0
        assert f"certificate/{SPIFFE_ID}" in capsys.readouterr().out


@pytest.mark.parametrize(
    "printed",
    [
        r'subject=O = "M\C3\9Cller, GmbH", serialNumber = 7, emailAddress = db@example.org',
        r"subject=emailAddress=db@example.org,serialNumber=7,O=M\C3\9Cller\, GmbH",
    ],
)
def test_a_search_reads_the_escapes_and_labels_of_openssl(printed):
    name = r"1.2.840.113549.1.9.1=db@example.org,2.5.4.5=7,O=MÜller\, GmbH"
    assert f"certificate/{name}".lower() in caller_named(printed).principals
