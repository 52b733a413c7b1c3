"""Signs and verifies the officers' approvals of a command, for a region or an HSM cluster."""

import hashlib
from collections.abc import Sequence
from typing import Final

import msgspec
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_der_public_key

from keycluster.cluster.wire.approvals import Approval, ApprovalRequest, Quorum

SIGNED_LABEL: Final = b"keycluster/hsm/approval/1"
FINGERPRINT_BYTES: Final = 16


class ApprovalFailed(Exception):
    """An approval or a quorum is invalid, or a command wasn't approved. The message is one line for the officer."""


def fingerprint(content: bytes) -> str:
    """Returns 32 hexadecimal digits by which people compare keys and files."""
    return hashlib.sha256(content).digest()[:FINGERPRINT_BYTES].hex()


def public_der(key: ec.EllipticCurvePublicKey) -> bytes:
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def request_digest(request: ApprovalRequest) -> bytes:
    return hashlib.sha256(msgspec.msgpack.encode(request)).digest()


def request_id(request: ApprovalRequest) -> str:
    return request_digest(request)[:6].hex()


def sign_approval(request: ApprovalRequest, key: ec.EllipticCurvePrivateKey) -> Approval:
    digest = request_digest(request)
    signature = key.sign(SIGNED_LABEL + digest, ec.ECDSA(SHA256(), deterministic_signing=True))
    return Approval(public_der(key.public_key()), digest, signature)


def quorums_of(request: ApprovalRequest) -> list[Quorum]:
    """Returns the distinct quorums that must approve a request."""
    return list(dict.fromkeys(quorum for challenge in request.challenges for quorum in challenge.quorums))


def officer_name(public_key: bytes, request: ApprovalRequest) -> str:
    """Returns the name of the officer who has this key. Raises `ApprovalFailed` if the key may not approve."""
    names = (each.name for quorum in quorums_of(request) for each in quorum.officers if each.public_key == public_key)
    name = next(names, None)
    if name is None:
        raise ApprovalFailed(f"the key {fingerprint(public_key)} belongs to no officer of {request.cluster_id}")
    return name


def check_approval(approval: Approval, request: ApprovalRequest) -> str:
    """Verifies one approval, and returns the officer's name. Raises `ApprovalFailed`."""
    name = officer_name(approval.public_key, request)
    if approval.request_digest != request_digest(request):
        raise ApprovalFailed(f"the approval by {name} is for another command, or for an earlier run of this one")
    try:
        _load(approval.public_key).verify(
            approval.signature, SIGNED_LABEL + approval.request_digest, ec.ECDSA(SHA256())
        )
    except InvalidSignature:
        raise ApprovalFailed(f"the approval by {name} has an invalid signature") from None
    return name


def shortfall(quorums: Sequence[Quorum], approvals: Sequence[Approval]) -> str:
    """Describes the approvals that are missing besides these verified ones, or returns "" if none is."""
    signed = {approval.public_key for approval in approvals}
    parts = []
    for quorum in quorums:
        waiting = [each.name for each in quorum.officers if each.public_key not in signed]
        if (count := quorum.threshold - (len(quorum.officers) - len(waiting))) > 0:
            parts.append(f"{count} of {', '.join(waiting)}")
    return ", and ".join(dict.fromkeys(parts))


def check_quorum(quorum: Quorum) -> None:
    """Raises `ApprovalFailed` unless the quorum is off, or can be met only by `threshold` different keys."""
    if not quorum.threshold and not quorum.officers:
        return
    if not 1 <= quorum.threshold <= len(quorum.officers):
        raise ApprovalFailed(f"the threshold must be between 1 and the number of officers, {len(quorum.officers)}")
    if len({each.name for each in quorum.officers}) < len(quorum.officers):
        raise ApprovalFailed("two officers have the same name")
    for each in quorum.officers:
        if public_der(_load(each.public_key)) != each.public_key:  # Or one key could be listed in two encodings.
            raise ApprovalFailed(f"the key of {each.name} must be encoded as an uncompressed point")
    if len({each.public_key for each in quorum.officers}) < len(quorum.officers):
        raise ApprovalFailed("two officers have the same key")


def _load(public_key: bytes) -> ec.EllipticCurvePublicKey:
    try:
        key = load_der_public_key(public_key)
    except ValueError, UnsupportedAlgorithm:
        key = None
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise ApprovalFailed("an officer's key must be an EC P-256 key")
    return key
