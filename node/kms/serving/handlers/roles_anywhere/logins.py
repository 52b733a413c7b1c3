"""The request handler of CreateSession. It verifies the certificate, so a stranger's command never reaches the log."""

from functools import lru_cache
from typing import Final

from cryptography import x509

from keycluster.cluster.schema.commands import certificate_caller
from keycluster.cluster.schema.roles_anywhere.logins import CREATE_SESSION, CreateSession
from keycluster.cluster.schema.roles_anywhere.records import ANCHORS
from keycluster.cluster.state_machine.roles_anywhere.logins import UNTRUSTED_TEXT, authorise_certificate
from keycluster.cluster.types import SECOND, ClusterTime
from keycluster.cluster.wire import rolesanywhere as wire
from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    KMSInternalException,
    ValidationException,
)
from keycluster.node.kms.serving.certificates.chains import (
    Untrusted,
    check_holder,
    cluster_time,
    key_of,
    reading,
    verify_chain,
)
from keycluster.node.kms.serving.certificates.names import chain_entries, login_certificate, principal_tags
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.iam.credentials import new_credential
from keycluster.node.kms.serving.handlers.iam.sessions import caller_of, retryable_unless

SIGNATURE_SKEW_S: Final = 300
"""Rule M7. It is SigV4's."""


class HeaderProof(wire.CertificateProof, frozen=True, kw_only=True):
    """The proof in the headers of a request to the AWS API. No decoder returns this type."""

    string_to_sign: bytes


_intermediate: Final = lru_cache(maxsize=32)(x509.load_der_x509_certificate)
"""A fleet has few intermediates, and a loaded certificate keeps its parsed extensions and key."""


def known_time(call: Invocation) -> ClusterTime:
    if (now := call.node.consensus.cluster_time()) is None:
        raise KMSInternalException("This node doesn't know the time yet. Try another node of the region.")
    return now


def create_session(call: Invocation, request: wire.CreateSessionRequest) -> CreateSession:
    now = known_time(call)
    with retryable_unless(call.node.consensus.may_serve()):  # Rule L3: before the state is read.
        with reading("The certificate"):
            body = _verified(call, request, now)
        authorise_certificate(call.node.view, call.node.region_record, now, caller_of(body, call.caller), body)
    return body


def _verified(call: Invocation, request: wire.CreateSessionRequest, now: ClusterTime) -> CreateSession:
    proof, arn = request.certificate_proof, request.trust_anchor_arn
    if proof is None:
        raise ValidationException("The request has no certificate")
    certificate = x509.load_der_x509_certificate(proof.certificate)
    intermediates = list(map(_intermediate, proof.intermediates))
    tags, account = principal_tags(certificate), account_of(arn)
    presented = login_certificate(certificate, arn, tags)
    anchor = ANCHORS.load(call.node.view, account, ANCHORS.id_in(call.node.region_record, account, arn))
    if anchor is not None:  # Its account gets a record of a refusal.
        call.details.certificate_holder = certificate_caller(presented, call.caller.source)
    if abs(late := now // SECOND - proof.signed_at) > SIGNATURE_SKEW_S:
        raise AccessDeniedException(
            f"The request's time is {abs(late):,} s {'behind' if late > 0 else 'ahead of'} the region's, and at most "
            f"{SIGNATURE_SKEW_S} s are allowed: check the machine's clock"
        )
    if isinstance(proof, HeaderProof):
        signed = proof.string_to_sign
    else:
        signed = wire.signed_message(request, proof.certificate, proof.signed_at)
    check_holder(certificate, signed, proof.signature, now)
    if anchor is None:  # Rule M6: the same error as for a certificate from another CA.
        raise AccessDeniedException(UNTRUSTED_TEXT)
    try:
        chain = verify_chain(certificate, intermediates, anchor.bundle.pem, now)
    except Untrusted as why:
        call.details.cause = f"The trust anchor doesn't accept the certificate: {why}"
        raise AccessDeniedException(UNTRUSTED_TEXT) from None
    call.details.has_verified_chain = True
    return CreateSession(
        profile_arn=request.profile_arn,
        role_arn=request.role_arn,
        session=request.role_session_name or "",
        seconds=request.duration_seconds or 0,
        credential=new_credential(call, for_session=True),
        certificate=presented,
        tags=tags,
        authority=key_of(chain[-1]),
        entries=chain_entries(chain),
        chain_expires=min(cluster_time(one.not_valid_after_utc) for one in chain),
    )


HANDLERS: Final[dict[str, Handler]] = {CREATE_SESSION: create_session}
