"""Trust anchors, profiles and CRLs on the state machine. `apply` parses no X.509, so these commands have none."""

from uuid import UUID

from msgspec.structs import replace

from keycluster.cluster.schema.commands import TIME_MAX, certificate_caller
from keycluster.cluster.schema.iam.credentials import LoginCertificate
from keycluster.cluster.schema.roles_anywhere.logins import CreateSession
from keycluster.cluster.schema.roles_anywhere.records import (
    ANCHORS,
    ENTRY_BYTES,
    PROFILES,
    AuthorityRecord,
    Bundle,
    Revocations,
)
from keycluster.cluster.schema.roles_anywhere.resources import CreateProfile, CreateTrustAnchor, ImportCrl
from tests.support.certificate_authority import certificate_trust_policy
from tests.support.context_on_memory import ACCOUNT
from tests.support.identity_machine import IdentityMachine

ANCHOR, PROFILE, CRL, OTHER_ID = (str(UUID(int=number)) for number in range(4))
ROLE, OTHER_ROLE = (f"arn:aws:iam::{ACCOUNT}:role/{name}" for name in ("db", "web"))


def bundle(*keys):
    pem = "".join(f"-----BEGIN CERTIFICATE-----\n{key}\n-----END CERTIFICATE-----\n" for key in keys)
    return Bundle(pem, tuple(AuthorityRecord(key, f"CN={key}", TIME_MAX) for key in keys))


def revoking(*numbers):
    return Revocations("CN=old", 1, b"".join(number.to_bytes(ENTRY_BYTES) for number in sorted(numbers)))


def new_anchor(**fields):
    return replace(CreateTrustAnchor(ANCHOR, "ca", True, (), bundle("old", "new")), **fields)


def new_profile(**fields):
    return replace(CreateProfile(PROFILE, "hosts", True, (), (ROLE, OTHER_ROLE), 3600, True, "", ()), **fields)


class CertificateMachine(IdentityMachine):
    """It has an anchor with the CAs `old` and `new`, and a profile for the role `db`, which trusts that anchor."""

    def __init__(self):
        super().__init__()
        self.anchor_arn = ANCHORS.arn(self.region, ACCOUNT, ANCHOR)
        self.ok(new_anchor())
        self.create_role("db", trust_policy=certificate_trust_policy(self.anchor_arn))
        self.ok(new_profile())

    @property
    def anchor(self):
        return ANCHORS.load(self.state, ACCOUNT, ANCHOR)

    @property
    def profile(self):
        return PROFILES.load(self.state, ACCOUNT, PROFILE)

    def new_crl(self, *numbers, **fields):
        return replace(ImportCrl(CRL, "crl", True, (), self.anchor_arn, b"file", revoking(*numbers)), **fields)

    def new_login(self, number=1):
        """Returns the command and its caller, for the certificate that `revoking(number)` lists."""
        certificate = LoginCertificate(self.anchor_arn, f"{number:064x}", f"{number:02x}", "CN=db1", "CN=db1")
        body = CreateSession(
            profile_arn=PROFILES.arn(self.region, ACCOUNT, PROFILE),
            role_arn=ROLE,
            session="",
            seconds=0,
            credential=self.credential("ASIA"),
            certificate=certificate,
            tags=(("x509Subject/CN", "db1"),),
            authority="old",
            entries=tuple(revoking(number)),
            chain_expires=TIME_MAX,
        )
        return body, certificate_caller(certificate, "192.0.2.1")
