"""The command and operation with which a certificate's holder starts a session."""

from typing import Any, ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import AfterRestore, Effect, Footprint, SentBy, write
from keycluster.cluster.schema.iam.credentials import LoginCertificate, NewCredential
from keycluster.cluster.schema.iam.identities import Tags
from keycluster.cluster.schema.operation import iam_operation
from keycluster.cluster.types import ClusterTime

CREATE_SESSION: Final = "rolesanywhere:CreateSession"


class CreateSession(Body, frozen=True, tag=257):
    """Starts a session for a certificate whose chain and signature the proposer has verified."""

    since: ClassVar[int] = features.CERTIFICATE_LOGINS.since
    is_deferrable: ClassVar[bool] = True

    profile_arn: str
    role_arn: str
    session: str  # Empty, and `seconds` 0, unless the caller has chosen them.
    seconds: int
    credential: NewCredential
    certificate: LoginCertificate
    tags: Tags  # The certificate's subject, issuer and alternative names.
    authority: str  # The key of the anchor's CA at which the chain ends.
    entries: tuple[bytes, ...]  # Those under which a CRL would list each certificate of the chain.
    chain_expires: ClusterTime


def _details(body: CreateSession) -> dict[str, Any]:
    return {"PrincipalTags": [{"Key": key, "Value": value} for key, value in body.tags]}


DECLARATIONS: Final = (
    write(
        CreateSession,
        iam_operation(
            CREATE_SESSION,
            "Assumes a role with a certificate, for machines that have no access key.",
            notes="""
            Machines and CAs need X.509 version 3, and RSA keys of 2,048 to 8,192 bits or P-256, P-384 or P-521 keys. If
            a machine's certificate limits its key's usage, it must allow `digitalSignature` and `clientAuth`.

            Trust policies and key policies can test a certificate's names as `aws:PrincipalTag/` followed by
            `x509Subject/CN`, `x509Subject/O` or another attribute, `x509Issuer/CN` and so on, `x509SAN/URI` for the
            first URI, or `x509SAN/DNS` for the first DNS name. Names are case-sensitive. The values of a repeated
            attribute are joined with `:`, in the certificate's order. A trust policy must name the anchor's ARN in a
            condition on `aws:SourceArn`.

            A refused login's audit record has the type `CertificateUser`, with the certificate's name and serial
            number. Anybody can provoke such records, so a flood of them is only counted.
            """,
        ),
        sent_by=SentBy.TOKEN,
        grows=True,
        cost=lambda body: Footprint(assumed_role=body.role_arn),
        recorded={
            "trust_anchor_arn": lambda body: body.certificate.anchor_arn,
            "profile_arn": lambda body: body.profile_arn,
            "role_arn": lambda body: body.role_arn,
            "duration_seconds": lambda body: body.seconds or None,
            "role_session_name": lambda body: body.session or None,
        },
        resources=("role_arn",),
        details=_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=False),
    ),
)
