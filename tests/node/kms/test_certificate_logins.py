"""The rules for logins with certificates (docs/internals/decisions/certificates.md), against real nodes."""

from contextlib import AsyncExitStack, asynccontextmanager
from datetime import UTC, datetime
from functools import partial

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID
from msgspec.structs import replace

from keycluster import errors
from keycluster.client.login import NO_ACCESS_KEY
from keycluster.cluster.policies import trust
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire import rolesanywhere as wire
from keycluster.cluster.wire.iam import Tag
from keycluster.console.policy_risks import identity_policy_risks
from keycluster.node.kms.serving.api.unsigned import CERTIFICATES
from keycluster.node.kms.serving.certificates.names import comparable, crl_entry
from keycluster.node.kms.serving.handlers.roles_anywhere import logins
from keycluster.node.kms.upkeep.consensus import command_cost
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from keycluster.reports.access_reports import key_access
from keycluster.review.findings import Thresholds
from keycluster.review.report import review_account
from keycluster.review.snapshot import read_snapshot
from tests.support.certificate_authority import (
    FAR_AHEAD,
    LONG_AGO,
    Holder,
    certificate_trust_policy,
    key_usage,
    make,
    new_ca,
)
from tests.support.identity_machine import trust_policy
from tests.support.node.kms.region_in_process import ACCOUNT, client_of, region_in_process
from tests.support.policy_region import allow, policy

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

ROOT = new_ca()
ISSUING = ROOT.issue("CN=Example Issuing", is_ca=True)
MACHINE, NEIGHBOUR = ISSUING.issue(), ROOT.issue("CN=db2,O=Example")
SPIFFE_ID = "spiffe://example.org/db"
DENIED = errors.AccessDeniedException


def deny(action, resource="*", **elements):
    return {"Effect": "Deny", "Action": action, "Resource": resource, **elements}


class Fleet:
    """An account with a trust anchor for `ROOT`, a profile, and a role that may do anything."""

    def __init__(self, region, stack):
        self.region, self.stack = region, stack

    async def client(self, credentials, node="n0"):
        key = AccessKeySecret(credentials.access_key_id, credentials.secret_access_key)
        return await self.stack.enter_async_context(client_of(self.region, node, key))

    async def set_up(self):
        self.root = await self.stack.enter_async_context(client_of(self.region, "n0"))
        self.anonymous, self.api = await self.client(NO_ACCESS_KEY), self.root.rolesanywhere
        self.anchor = (await self.api.create_trust_anchor(name="ca", source=ROOT.source, enabled=True)).trust_anchor
        self.role = await self.new_role("db", certificate_trust_policy(self.anchor.trust_anchor_arn))
        self.profile = (await self.api.create_profile(name="db", role_arns=[self.role], enabled=True)).profile

    async def new_role(self, name, trusted, root=None):
        iam = (root or self.root).iam
        role = (await iam.create_role(role_name=name, assume_role_policy_document=trusted)).role
        await iam.put_role_policy(role_name=name, policy_name="p", policy_document=policy(allow("*")))
        return role.arn

    async def user(self, *statements):
        name = f"user{len((await self.root.iam.list_users()).users)}"
        await self.root.iam.create_user(user_name=name)
        await self.root.iam.put_user_policy(user_name=name, policy_name="p", policy_document=policy(*statements))
        return (await self.client((await self.root.iam.create_access_key(user_name=name)).access_key)).rolesanywhere

    def request(self, holder=MACHINE, late=0, **changed):
        arns = {"trust_anchor_arn": self.anchor.trust_anchor_arn, "profile_arn": self.profile.profile_arn}
        fields = {**arns, "role_arn": self.role, **changed}
        now = self.region.node("n0").member.consensus.cluster_time() // SECOND
        return fields | {"certificate_proof": holder.proof(now - late, **fields)}

    async def log_in(self, holder=MACHINE, **options):
        return await self.anonymous.rolesanywhere.create_session(**self.request(holder, **options))

    async def session(self, holder=MACHINE, node="n0", **options):
        return await self.client((await self.log_in(holder, **options)).credentials, node)

    async def import_crl(self, data, **options):
        arn = self.anchor.trust_anchor_arn
        return (await self.api.import_crl(name="crl", trust_anchor_arn=arn, crl_data=data, **options)).crl


@asynccontextmanager
async def fleet_in(folder, nodes=1):
    async with region_in_process(folder) as region, AsyncExitStack() as stack:
        await region.found("n0")
        for number in range(1, nodes):
            await region.join(f"n{number}", az="abc"[number])
        await region.all_serve(voters=nodes)
        fleet = Fleet(region, stack)
        await fleet.set_up()
        yield fleet


async def is_accepted(client):
    try:
        await client.list_keys()
    except errors.UnrecognizedClientException, errors.ExpiredTokenException:
        return False
    return True


async def test_policies_see_the_certificates_names(tmp_path):
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(SPIFFE_ID), x509.DNSName("db.example.org")])
    workload, with_rsa = ISSUING.issue("", names), ISSUING.issue(key=rsa.generate_private_key(65537, 2048))
    async with fleet_in(tmp_path) as fleet:
        trusted = certificate_trust_policy(
            fleet.anchor.trust_anchor_arn, x509SAN_URI=SPIFFE_ID, x509Issuer_CN="Example Issuing"
        )
        role = await fleet.new_role("workload", trusted)
        await fleet.api.update_profile(profile_id=fleet.profile.profile_id, role_arns=[fleet.role, role])
        started = await fleet.log_in(workload, role_arn=role)
        assert int(started.assumed_role_user.arn.rpartition("/")[2], 16) == workload.certificate.serial_number
        assert (started.seconds, started.source_identity[:3]) == (3600, "ID=")
        with pytest.raises(DENIED, match="no role trust policy allows"):
            await fleet.log_in(role_arn=role)
        tested = {"aws:PrincipalTag/x509Subject/O": "Example", "aws:SourceIdentity": "CN=db1"}
        others = [
            deny("kms:Encrypt", Principal="*", Condition={"StringNotEquals": dict([one])}) for one in tested.items()
        ]
        key = (await fleet.root.create_key(policy=policy(allow("kms:*", ACCOUNT), *others))).key_metadata.arn
        await (await fleet.session(with_rsa)).encrypt(key_id=key, plaintext=b"x")
        with pytest.raises(DENIED):
            await (await fleet.session(NEIGHBOUR)).encrypt(key_id=key, plaintext=b"x")


async def test_a_profile_limits_its_sessions(tmp_path):
    async with fleet_in(tmp_path) as fleet:
        with pytest.raises(DENIED, match="roleSessionName"):
            await fleet.log_in(role_session_name="chosen")
        limits = {"duration_seconds": 1000, "session_policy": policy(allow("kms:ListKeys"))}
        await fleet.api.update_profile(profile_id=fleet.profile.profile_id, accept_role_session_name=True, **limits)
        started = await fleet.log_in(role_session_name="chosen", duration_seconds=3600)
        assert (started.seconds, started.assumed_role_user.arn[-10:]) == (1000, "/db/chosen")
        session = await fleet.client(started.credentials)
        assert await is_accepted(session)
        with pytest.raises(DENIED, match="session policy"):
            await session.create_key()


def of_version_1():
    """`cryptography` writes only version 3, so this cuts the field out, and corrects the two lengths before it."""
    key, name = rsa.generate_private_key(65537, 2048), ROOT.certificate.subject
    built = x509.CertificateBuilder(name, name, key.public_key(), 1, LONG_AGO, FAR_AHEAD).sign(ROOT.key, SHA256())
    der = built.public_bytes(Encoding.DER)
    heads = b"".join((int.from_bytes(der[start : start + 4]) - 5).to_bytes(4) for start in (0, 4))
    return Holder(x509.load_der_x509_certificate(heads + der[13:]), key)


async def test_m1_m2_an_unfit_certificate_is_refused(tmp_path):
    def constrained(name, **subtrees):
        limits = {"permitted_subtrees": None, "excluded_subtrees": None} | subtrees
        return ROOT.issue(name, x509.NameConstraints(**limits), is_ca=True)

    def named(*hosts):
        return x509.SubjectAlternativeName(list(map(x509.DNSName, hosts)))

    by_host = constrained("CN=Hosts", permitted_subtrees=[x509.DNSName("example.org")])
    by_many = constrained("CN=Many", excluded_subtrees=[x509.DNSName("web")] * 100)
    by_subject = constrained(
        "CN=Units", permitted_subtrees=[x509.DirectoryName(x509.Name.from_rfc4514_string("O=Example"))]
    )
    impostor = new_ca().issue("CN=Example Issuing", is_ca=True)
    untrusted = "doesn't accept the certificate"
    refused = [
        ("has expired", ISSUING.issue(end=datetime(2001, 1, 1, tzinfo=UTC))),
        ("isn't valid before", ISSUING.issue(start=FAR_AHEAD.replace(year=2099))),
        ("that of a CA", ISSUING),
        ("X.509 version 1", of_version_1()),
        ("digitalSignature", ISSUING.issue("CN=db1", key_usage("key_agreement"))),
        ("clientAuth", ISSUING.issue("CN=db1", x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]))),
        ("key must be", ISSUING.issue(key=ec.generate_private_key(ec.SECP256K1()))),
        ("isn't signed by", Holder(MACHINE.certificate, NEIGHBOUR.key, MACHINE.intermediates)),
        (untrusted, make("CN=db1")),
        (untrusted, impostor.issue()),
        (untrusted, Holder(MACHINE.certificate, MACHINE.key)),
        (untrusted, NEIGHBOUR.issue()),
        (untrusted, ROOT.issue("CN=Old", is_ca=True, end=datetime(2001, 1, 1, tzinfo=UTC)).issue()),
        (untrusted, ROOT.issue("CN=Signs CRLs", key_usage("crl_sign"), is_ca=True).issue()),
        (untrusted, by_host.issue("CN=db1", named("db.example.com"))),
        (untrusted, by_subject.issue("CN=db1,O=Other")),
        (untrusted, by_many.issue("CN=db1", named(*["db"] * 101))),  # Rule M6.
    ]
    async with fleet_in(tmp_path) as fleet:
        for message, holder in refused:
            with pytest.raises(DENIED, match=message):
                await fleet.log_in(holder)
        await fleet.log_in(by_host.issue("CN=db1", named("db.example.org")))
        await fleet.log_in(by_subject.issue("CN=db1,O=example"))
        await fleet.log_in(by_many.issue("CN=db1", named(*["db"] * 100)))


async def test_m3_a_trust_policy_must_name_its_anchor(tmp_path, monkeypatch):
    async with fleet_in(tmp_path) as fleet:
        arn = fleet.anchor.trust_anchor_arn
        named = certificate_trust_policy(arn)
        for unsafe in (
            certificate_trust_policy(""),
            certificate_trust_policy(arn[:-36] + "*"),
            named.replace("ArnEquals", "ArnEqualsIfExists"),
            named.replace("ArnEquals", "ArnNotEquals"),
        ):
            with pytest.raises(errors.MalformedPolicyDocumentException, match="any trust anchor"):
                await fleet.new_role("unsafe", unsafe)
        with monkeypatch.context() as as_before_version_8:
            as_before_version_8.setattr(trust, "anchor_problem", lambda _: "")
            stored = await fleet.new_role("stored", certificate_trust_policy(""))
        roles = [
            stored,
            await fleet.new_role("public", trust_policy({"AWS": "*"})),
            await fleet.new_role("own", trust_policy({"AWS": ACCOUNT})),
            await fleet.new_role("untagged", named.replace('"sts:TagSession", ', "")),
            await fleet.new_role("unnamed", named.replace(', "sts:SetSourceIdentity"', "")),
        ]
        await fleet.api.update_profile(profile_id=fleet.profile.profile_id, role_arns=[fleet.role, *roles])
        for role in roles:
            with pytest.raises(DENIED):
                await fleet.log_in(role_arn=role)
        second = (await fleet.api.create_trust_anchor(name="ca2", source=ROOT.source, enabled=True)).trust_anchor
        with pytest.raises(DENIED, match="trust policy"):
            await fleet.log_in(trust_anchor_arn=second.trust_anchor_arn)


async def test_m3_an_anchor_admits_nobody_to_another_accounts_role(tmp_path):
    async with fleet_in(tmp_path) as fleet:
        other = await fleet.client(await fleet.root.create_account(name="other"))
        role = await fleet.new_role("db", certificate_trust_policy(fleet.anchor.trust_anchor_arn), other)
        with pytest.raises(errors.ValidationException, match="role in this account"):
            await fleet.api.update_profile(profile_id=fleet.profile.profile_id, role_arns=[role])
        profile = (await other.rolesanywhere.create_profile(name="db", role_arns=[role], enabled=True)).profile
        with pytest.raises(DENIED, match="no such profile"):
            await fleet.log_in(role_arn=role, profile_arn=profile.profile_arn)
        with pytest.raises(errors.ResourceNotFoundException):
            await other.rolesanywhere.disable_trust_anchor(trust_anchor_id=fleet.anchor.trust_anchor_id)


def revocations(fleet):
    """Returns each step that ends `MACHINE`'s sessions, and whether `NEIGHBOUR`'s go on."""
    api, anchor = fleet.api, {"trust_anchor_id": fleet.anchor.trust_anchor_id}
    profile, by_issuing = {"profile_id": fleet.profile.profile_id}, ISSUING.crl(MACHINE) + ISSUING.pem.encode()

    async def update_crl():
        crl = await fleet.import_crl(ROOT.crl())
        await api.update_crl(crl_id=crl.crl_id, crl_data=ROOT.crl(ISSUING))

    async def enable_crl():
        await api.enable_crl(crl_id=(await fleet.import_crl(by_issuing, enabled=False)).crl_id)

    return {
        "disable anchor": (partial(api.disable_trust_anchor, **anchor), False),
        "delete anchor": (partial(api.delete_trust_anchor, **anchor), False),
        "replace CA": (partial(api.update_trust_anchor, **anchor, source=new_ca().source), False),
        "disable profile": (partial(api.disable_profile, **profile), False),
        "delete profile": (partial(api.delete_profile, **profile), False),
        "remove role": (partial(api.update_profile, **profile, role_arns=[]), False),
        "import CRL": (partial(fleet.import_crl, by_issuing), True),
        "update CRL": (update_crl, True),
        "enable CRL": (enable_crl, True),
    }


STEPS = [
    *("disable anchor", "delete anchor", "replace CA", "disable profile", "delete profile", "remove role"),
    *("import CRL", "update CRL", "enable CRL"),
]


@pytest.mark.parametrize("step", STEPS)
async def test_m4_a_revocation_ends_its_sessions_at_every_node(tmp_path, monkeypatch, step):
    async with fleet_in(tmp_path, nodes=3) as fleet:
        revoke, spares_neighbour = revocations(fleet)[step]
        sessions = [await fleet.session(node=node) for node in ("n0", "n1", "n2")]
        next_role = await fleet.new_role("next", trust_policy({"AWS": ACCOUNT}))
        chained = await sessions[0].sts.assume_role(role_arn=next_role, role_session_name="chained")
        sessions.append(await fleet.client(chained.credentials))
        neighbour = await fleet.session(NEIGHBOUR)
        assert all([await is_accepted(one) for one in sessions])
        await revoke()
        assert not any([await is_accepted(one) for one in sessions])
        assert await is_accepted(neighbour) == spares_neighbour
        with pytest.raises(DENIED):
            await fleet.log_in()
        if step not in ("delete anchor", "replace CA"):  # Without the node's check, as if its state were older.
            monkeypatch.setattr(logins, "authorise_certificate", lambda *_: None)
            with pytest.raises(DENIED):
                await fleet.log_in()


async def test_m4_other_changes_leave_sessions_alone(tmp_path):
    async with fleet_in(tmp_path) as fleet:
        session, api = await fleet.session(), fleet.api
        renewed = new_ca(key=ROOT.key)
        await api.update_trust_anchor(trust_anchor_id=fleet.anchor.trust_anchor_id, source=renewed.source)
        await api.update_profile(profile_id=fleet.profile.profile_id, name="renamed")
        await api.tag_resource(resource_arn=fleet.anchor.trust_anchor_arn, tags=[Tag(key="a", value="b")])
        # A serial number counts only with its issuer.
        await fleet.import_crl(ROOT.crl(NEIGHBOUR, serials=[MACHINE.certificate.serial_number, *range(1, 3000)]))
        assert await is_accepted(session)
        await fleet.log_in()


async def test_m5_only_a_ca_of_the_anchor_can_revoke(tmp_path):
    async with fleet_in(tmp_path) as fleet:
        impostor = new_ca().issue("CN=Example Issuing", is_ca=True)
        for message, data in (
            ("No CA of the trust anchor", new_ca().crl(NEIGHBOUR)),
            ("intermediates' certificates", ISSUING.crl(MACHINE)),
            ("No CA of the trust anchor", NEIGHBOUR.crl(MACHINE) + NEIGHBOUR.pem.encode()),
            ("doesn't accept the CRL's signer", impostor.crl(MACHINE) + impostor.pem.encode()),
            ("several CRLs", ROOT.crl() + ROOT.crl(NEIGHBOUR)),
            ("can't be read", b"text"),
        ):
            with pytest.raises(errors.ValidationException, match=message):
                await fleet.import_crl(data)
        data = ROOT.crl(NEIGHBOUR, issued=datetime(2002, 1, 1, tzinfo=UTC))
        crl = await fleet.import_crl(data)
        for message, wrong in (("older", ROOT.crl()), ("import it", ISSUING.crl() + ISSUING.pem.encode())):
            with pytest.raises(errors.ValidationException, match=message):
                await fleet.api.update_crl(crl_id=crl.crl_id, crl_data=wrong)
        rekeyed = ROOT.issue("CN=Example Issuing", is_ca=True)
        of_issuing = await fleet.import_crl(ISSUING.crl(MACHINE) + ISSUING.pem.encode())
        with pytest.raises(errors.ValidationException, match="another key"):
            await fleet.api.update_crl(crl_id=of_issuing.crl_id, crl_data=rekeyed.crl() + rekeyed.pem.encode())
        assert (await fleet.api.get_crl(crl_id=crl.crl_id)).crl == replace(crl, crl_data=data)
        await fleet.api.delete_crl(crl_id=crl.crl_id)
        await fleet.log_in(NEIGHBOUR)


def test_m5_the_entry_of_a_certificate_never_changes():
    """If a new parser changed it, stored CRLs would let their certificates in again."""
    name = x509.Name.from_rfc4514_string(r"1.2.840.113549.1.9.1=CA@example.org,CN=Stra\C3\9Fe  Root,O=A\, B+C=DE")
    assert crl_entry(comparable(name), 4711).hex() == "bd6743e017b6a21f"


async def test_m6_a_stranger_cannot_tell_whether_an_anchor_exists(tmp_path):
    async with fleet_in(tmp_path) as fleet:
        await fleet.api.disable_trust_anchor(trust_anchor_id=fleet.anchor.trust_anchor_id)
        messages = set()
        for arn in (fleet.anchor.trust_anchor_arn, fleet.anchor.trust_anchor_arn[:-12] + 12 * "0", "nonsense"):
            with pytest.raises(DENIED) as raised:
                await fleet.log_in(make("CN=stranger"), trust_anchor_arn=arn)
            messages.add(raised.value.message)
        assert len(messages) == 1


async def test_m6_only_refused_logins_run_up_a_debt_and_it_delays_no_token(tmp_path, monkeypatch):
    async with fleet_in(tmp_path) as fleet:
        scheduler, costs = fleet.region.node("n0").request_server.dispatch.scheduler, []
        timed, cost_of = scheduler._timed, command_cost._estimate

        def note_line(line, work):
            try:
                return timed(line, work)
            finally:
                lines.append((line, scheduler.free_seconds > 0))

        lines = []
        monkeypatch.setattr(scheduler, "_timed", note_line)
        monkeypatch.setattr(command_cost, "_estimate", lambda *given: costs.append(cost_of(*given)) or costs[-1])
        await fleet.log_in()
        with pytest.raises(DENIED):
            await fleet.log_in(make("CN=stranger"))
        assert [is_free for line, is_free in lines if line == CERTIFICATES] == [True, False]
        assert {cost.units for cost in costs} == {1}


async def test_m7_a_proof_holds_for_five_minutes_and_for_its_own_request(tmp_path):
    async with fleet_in(tmp_path) as fleet:
        await fleet.log_in(late=290)
        for late in (310, -310):
            with pytest.raises(DENIED, match="check the machine's clock"):
                await fleet.log_in(late=late)
        for changed in ({"role_arn": fleet.role + "2"}, {"duration_seconds": 900}, {"role_session_name": "other"}):
            with pytest.raises(DENIED, match="isn't signed by"):
                await fleet.anonymous.rolesanywhere.create_session(**fleet.request() | changed)


async def test_the_guardrail_and_a_suspension_decide_logins(tmp_path):
    async with fleet_in(tmp_path) as fleet:
        of_machine = {"StringEquals": {"aws:PrincipalTag/x509Subject/CN": "db1", "aws:PrincipalAccount": ACCOUNT}}
        for action in ("sts:AssumeRole", "rolesanywhere:CreateSession", "rolesanywhere:*", "*"):
            await fleet.root.set_guardrail(policy=policy(deny(action, Condition=of_machine)))
            with pytest.raises(DENIED, match="guardrail"):
                await fleet.log_in()
            await fleet.log_in(NEIGHBOUR)
        await fleet.root.suspend_account(account=ACCOUNT)
        with pytest.raises(DENIED, match="suspended"):
            await fleet.log_in(NEIGHBOUR)


async def test_identity_policies_decide_the_services_actions(tmp_path):
    async with fleet_in(tmp_path) as fleet:
        arn, anchor = fleet.anchor.trust_anchor_arn, {"trust_anchor_id": fleet.anchor.trust_anchor_id}
        await fleet.api.tag_resource(resource_arn=arn, tags=[Tag(key="team", value="red")])
        red, blue = ({"StringEquals": {"aws:ResourceTag/team": team}} for team in ("red", "blue"))
        everything = {"Effect": "Allow", "Action": "*", "Resource": "*"}
        for is_allowed, *statements in (
            (True, everything),
            (True, everything | {"Action": ["s3:*", "RolesAnywhere:Get*"], "Resource": arn, "Condition": red}),
            (True, everything | {"Resource": "arn:aws:rolesanywhere:*:*:trust-anchor/*"}),
            (False, everything | {"Action": "rolesanywhere:List*"}),
            (False, everything | {"Action": "rolesanywhere:*", "Condition": blue}),
            (False, everything | {"Action": "rolesanywhere:*", "Resource": arn + "0"}),
            (False, everything, deny("rolesanywhere:*")),
            (False, everything, deny("*", arn)),
            (False, {"Effect": "Allow", "NotAction": "rolesanywhere:*", "Resource": "*"}),
            (False, {"Effect": "Allow", "Action": "*", "NotResource": arn}),
        ):
            api = await fleet.user(*statements)
            if is_allowed:
                assert (await api.get_trust_anchor(**anchor)).trust_anchor.name == "ca"
            else:
                with pytest.raises(DENIED):
                    await api.get_trust_anchor(**anchor)
        api = await fleet.user(everything | {"Action": "rolesanywhere:*"})
        with pytest.raises(DENIED, match="iam:PassRole"):
            await api.create_profile(name="mine", role_arns=[fleet.role])


async def test_a_deny_on_the_wrong_type_of_resource_is_refused(tmp_path):
    async with fleet_in(tmp_path) as fleet:
        anchor, profile = fleet.anchor.trust_anchor_arn, fleet.profile.profile_arn
        for action, resource in (
            ("CreateSession", anchor),
            ("CreateSession", profile),
            ("ImportCrl", anchor),
            ("Update*", anchor.replace("trust-anchor", "trustanchor")),
        ):
            with pytest.raises(errors.MalformedPolicyDocumentException, match="none of its actions"):
                await fleet.root.set_guardrail(policy=policy(deny(f"rolesanywhere:{action}", resource)))
        fitting = (("CreateSession", fleet.role), ("*", profile), ("TagResource", anchor), ("GetSubject", anchor))
        await fleet.user(*(deny(f"rolesanywhere:{action}", resource) for action, resource in fitting))


async def test_reports_show_who_can_give_an_anchor_another_ca(tmp_path):
    async with fleet_in(tmp_path) as fleet:
        action, anchor = "rolesanywhere:UpdateTrustAnchor", fleet.anchor.trust_anchor_arn
        everything = {"Effect": "Allow", "Action": "rolesanywhere:*", "Resource": "*"}
        invalid = {"Condition": {"StringNotEquals": {"aws:Unknown": "x"}}}
        cases = [
            ("allowed", everything),
            ("allowed", {"Effect": "Allow", "NotAction": "iam:*", "Resource": "*"}),
            ("conditional", everything | {"Resource": anchor}),
            ("conditional", everything | {"Condition": {"StringEquals": {"aws:ResourceTag/team": "red"}}}),
            ("conditional", everything, deny(action, anchor)),
            ("denied", everything | {"Resource": fleet.role}),
            ("denied", everything | {"Action": "rolesanywhere:Get*"}),
            ("denied", everything | invalid),
            ("denied", everything, deny(action)),
            ("denied", everything, deny(action, **invalid)),
        ]
        for _, *statements in cases:
            await fleet.user(*statements)
        rows = [row async for page in fleet.root.paginate(fleet.root.get_identity_access) for row in page.principals]
        found = {row.principal[-5:]: one.decision.access for row in rows for one in row.access if action in one.actions}
        assert [found.get(f"user{place}", "denied") for place in range(len(cases))] == [one[0] for one in cases]
        assert "any other permission" in "".join(identity_policy_risks(policy(everything)))


async def test_an_anchor_takes_only_the_certificates_of_cas(tmp_path):
    async with fleet_in(tmp_path) as fleet:
        for message, text in (
            ("isn't that of a CA", MACHINE.pem),
            ("has expired", new_ca(end=datetime(2001, 1, 1, tzinfo=UTC)).pem),
            ("key must be", ROOT.pem + new_ca(key=rsa.generate_private_key(65537, 1024)).pem),
            ("key must be", ROOT.issue(is_ca=True, key=ed25519.Ed25519PrivateKey.generate()).pem),
            ("private key", ROOT.pem + "-----BEGIN PRIVATE KEY-----"),
            ("must be PEM", "text"),
        ):
            source = wire.AnchorSource(source_data=wire.SourceData(x509_certificate_data=text))
            with pytest.raises(errors.ValidationException, match=message):
                await fleet.api.create_trust_anchor(name="ca", source=source)


async def test_reports_show_the_anchor_as_a_way_to_a_key(tmp_path):
    async with fleet_in(tmp_path) as fleet:
        anchor, key = fleet.anchor.trust_anchor_arn, (await fleet.root.create_key()).key_metadata.arn
        named = await fleet.new_role("named", certificate_trust_policy(anchor, x509Subject_CN="db1"))
        await fleet.user(allow("kms:ListKeys"))
        await fleet.log_in()
        paths = {one.type: one for one in (await key_access(fleet.root, key, action_names=["kms:Decrypt"])).paths}
        assert (paths.keys(), paths["anchor"].principal) == ({"anchor", "certificate"}, anchor)
        assert {paths["anchor"].steps[0].role, *paths["anchor"].other_roles} == {fleet.role, named}
        assert paths["certificate"].principal.endswith(" of CN=db1,O=Example")
        review = review_account(await read_snapshot(fleet.root, lambda _: None), Thresholds(), lambda _: None)
        found = {(one.kind, one.subject): one.detail for one in review.findings if one.subject != key}
        user = f"arn:aws:iam::{ACCOUNT}:user/user0"
        assert found.keys() == {("open-trust", fleet.role), ("outside-trust", named), ("permanent-credential", user)}
        assert found["outside-trust", named].startswith(
            f"Certificates from {anchor} can assume it, if aws:PrincipalTag"
        )
        for action in ("rolesanywhere:CreateSession", "sts:SetSourceIdentity"):
            guardrail = policy(deny(action, Condition={"StringEquals": {"aws:PrincipalAccount": ACCOUNT}}))
            [loss] = (await fleet.root.preview_guardrail(policy=guardrail)).losses
            assert (loss.principal, loss.actions, loss.is_certain, loss.count) == (anchor, (action,), True, 2)


async def test_a_simulation_agrees_with_the_login_and_names_the_cause(tmp_path):
    async with fleet_in(tmp_path) as fleet:
        arn = fleet.anchor.trust_anchor_arn
        trusted = certificate_trust_policy(arn, x509Subject_CN="db1")
        await fleet.root.iam.update_assume_role_policy(role_name="db", policy_document=trusted)
        await fleet.api.create_trust_anchor(name="same CA", source=ROOT.source, enabled=True)

        def simulate(pem):
            return fleet.root.simulate_access(certificate=pem, action_name="sts:AssumeRole", resource="role/db")

        allowed, denied = await simulate(MACHINE.pem + ISSUING.pem), await simulate(NEIGHBOUR.pem)
        assert (allowed.allowed, allowed.principal, allowed.subject) == (True, arn, "CN=db1,O=Example")
        assert (denied.allowed, denied.missing, len(denied.near_misses)) == (False, "trust policy", 1)
        weak = ROOT.issue("CN=Weak", is_ca=True, key=rsa.generate_private_key(65537, 1024))
        for cause, pem in (
            ("neither in the trust anchor nor", MACHINE.pem),
            ("that of a CA", ISSUING.pem),
            ("intermediate CN=Weak must be RSA", weak.issue().pem + weak.pem),
        ):
            with pytest.raises(errors.ValidationException, match=cause):
                await simulate(pem)
        await fleet.user({"Effect": "Allow", "Action": "rolesanywhere:Get*", "Resource": arn})
        for resource in (arn, arn[:-12] + 12 * "0"):
            asked = {"principal": "user/user0", "action_name": "rolesanywhere:GetTrustAnchor", "resource": resource}
            assert (await fleet.root.simulate_access(**asked)).allowed == (resource == arn)
