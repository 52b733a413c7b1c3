"""Requests and responses of IAM Roles Anywhere (API version 2018-05-10).

Like all others, they have PascalCase names and Unix times in the native API. The AWS API converts those
(`node/kms/serving/api/rest_protocol.py`). `cluster/schema/roles_anywhere/` lists the fields that are rejected.
"""

from typing import Annotated, Final

import msgspec

from keycluster.cluster.wire import sts
from keycluster.cluster.wire.constraints import Length, OneOf, Pattern, Range
from keycluster.cluster.wire.iam import Tag
from keycluster.cluster.wire.shape import Shape, UnixSeconds

BUNDLE: Final = "CERTIFICATE_BUNDLE"
BUNDLE_CHARACTERS_MAX: Final = 32_768
CERTIFICATE_BYTES_MAX: Final = 4_096
INTERMEDIATES_MAX: Final = 5
CRL_BYTES_MAX: Final = 180_000
"""As Base64, it still fits into a request."""
PROFILE_ROLES_MAX: Final = 50
PAGE_MAX: Final = 10
OTHER_SCOPE_TEXT: Final = "The stored CRL is for another key or distribution point of this CA: import this one"
_PROOF_LABEL: Final = "keycluster/native/create-session/1"

Name = Annotated[str, Length(1, 255), Pattern(r"[ a-zA-Z0-9_-]*")]
ResourceId = Annotated[str, Length(1, 64)]
ArnText = Annotated[str, Length(1, 1011)]
Seconds = Annotated[int, Range(900, 43_200)]
Tags = Annotated[tuple[Tag, ...], Length(0, 50)]
RoleArns = Annotated[tuple[ArnText, ...], Length(0, PROFILE_ROLES_MAX)]
PolicyArns = Annotated[tuple[ArnText, ...], Length(0, 10)]
PolicyText = Annotated[str, Length(0, 8_192)]
CrlData = Annotated[bytes, Length(1, CRL_BYTES_MAX)]
CertificateData = Annotated[bytes, Length(1, CERTIFICATE_BYTES_MAX)]
PageToken = Annotated[str, Length(1, 64)]


class Unsupported(Shape, frozen=True):
    """The content of a field that is rejected."""


# Trust anchors.


class SourceData(Shape, frozen=True, kw_only=True):
    x509_certificate_data: Annotated[str, Length(1, BUNDLE_CHARACTERS_MAX)] | None = None
    """The CAs' certificates, in PEM."""


class AnchorSource(Shape, frozen=True, kw_only=True):
    source_type: Annotated[str, OneOf(BUNDLE)] | None = None
    source_data: SourceData


class Authority(Shape, frozen=True, kw_only=True):
    subject: str
    expires_at: UnixSeconds


class TrustAnchor(Shape, frozen=True, kw_only=True):
    trust_anchor_id: str
    trust_anchor_arn: str
    name: str
    enabled: bool
    created_at: UnixSeconds
    updated_at: UnixSeconds
    source: AnchorSource
    authorities: tuple[Authority, ...]
    """The certificates in `source`. AWS lacks this field."""


class TrustAnchorResponse(Shape, frozen=True, kw_only=True):
    trust_anchor: TrustAnchor


class CreateTrustAnchorRequest(Shape, frozen=True, kw_only=True):
    name: Name
    source: AnchorSource
    enabled: bool | None = None
    """As at AWS, the default is false."""
    tags: Tags | None = None
    alias_name: str | None = None
    crl_dp_revocation_enabled: bool | None = None
    notification_settings: tuple[Unsupported, ...] | None = None


class UpdateTrustAnchorRequest(Shape, frozen=True, kw_only=True):
    trust_anchor_id: ResourceId
    name: Name | None = None
    source: AnchorSource | None = None
    alias_name: str | None = None
    crl_dp_revocation_enabled: bool | None = None


class TrustAnchorRequest(Shape, frozen=True, kw_only=True):
    trust_anchor_id: ResourceId


class ListRequest(Shape, frozen=True, kw_only=True):
    next_token: PageToken | None = None
    page_size: Annotated[int, Range(1, 10_000)] | None = None
    """A page has at most 10 entries."""


class ListTrustAnchorsResponse(Shape, frozen=True, kw_only=True):
    trust_anchors: tuple[TrustAnchor, ...]
    next_token: str | None = None


# Profiles.


class Profile(Shape, frozen=True, kw_only=True):
    profile_id: str
    profile_arn: str
    name: str
    enabled: bool
    created_at: UnixSeconds
    updated_at: UnixSeconds
    role_arns: tuple[str, ...]
    duration_seconds: int
    accept_role_session_name: bool
    session_policy: str | None = None
    managed_policy_arns: tuple[str, ...] | None = None


class ProfileResponse(Shape, frozen=True, kw_only=True):
    profile: Profile


class CreateProfileRequest(Shape, frozen=True, kw_only=True):
    name: Name
    role_arns: RoleArns
    enabled: bool | None = None
    """As at AWS, the default is false."""
    duration_seconds: Seconds | None = None
    accept_role_session_name: bool | None = None
    session_policy: PolicyText | None = None
    managed_policy_arns: PolicyArns | None = None
    tags: Tags | None = None
    alias_name: str | None = None
    require_instance_properties: bool | None = None
    tip_configuration: Unsupported | None = None


class UpdateProfileRequest(Shape, frozen=True, kw_only=True):
    profile_id: ResourceId
    name: Name | None = None
    role_arns: RoleArns | None = None
    duration_seconds: Seconds | None = None
    accept_role_session_name: bool | None = None
    session_policy: PolicyText | None = None
    managed_policy_arns: PolicyArns | None = None
    alias_name: str | None = None
    tip_configuration: Unsupported | None = None


class ProfileRequest(Shape, frozen=True, kw_only=True):
    profile_id: ResourceId


class ListProfilesResponse(Shape, frozen=True, kw_only=True):
    profiles: tuple[Profile, ...]
    next_token: str | None = None


# Certificate revocation lists.


class Crl(Shape, frozen=True, kw_only=True):
    crl_id: str
    crl_arn: str
    name: str
    enabled: bool
    created_at: UnixSeconds
    updated_at: UnixSeconds
    trust_anchor_arn: str
    issuer: str
    """AWS lacks this field and the next two."""
    revoked_count: int
    revoked_digest: str
    """It is the same for all CRLs that revoke the same certificates."""
    crl_data: bytes | None = None
    """Only GetCrl returns it."""


class CrlResponse(Shape, frozen=True, kw_only=True):
    crl: Crl


class ImportCrlRequest(Shape, frozen=True, kw_only=True):
    name: Name
    trust_anchor_arn: ArnText
    crl_data: CrlData
    """DER or PEM. If an intermediate has signed it, PEM that also has the intermediates' certificates."""
    enabled: bool | None = None
    """Unlike at AWS, the default is true."""
    tags: Tags | None = None
    alias_name: str | None = None


class UpdateCrlRequest(Shape, frozen=True, kw_only=True):
    crl_id: ResourceId
    name: Name | None = None
    crl_data: CrlData | None = None
    alias_name: str | None = None


class CrlRequest(Shape, frozen=True, kw_only=True):
    crl_id: ResourceId


class ListCrlsResponse(Shape, frozen=True, kw_only=True):
    crls: tuple[Crl, ...]
    next_token: str | None = None


# Tags.


class TagResourceRequest(Shape, frozen=True, kw_only=True):
    resource_arn: ArnText
    tags: Tags


class UntagResourceRequest(Shape, frozen=True, kw_only=True):
    resource_arn: ArnText
    tag_keys: Annotated[tuple[Annotated[str, Length(1, 128)], ...], Length(0, 200)]


class TaggingResponse(Shape, frozen=True, kw_only=True):
    """Has no fields."""


class ListTagsForResourceRequest(Shape, frozen=True, kw_only=True):
    resource_arn: ArnText


class ListTagsForResourceResponse(Shape, frozen=True, kw_only=True):
    tags: tuple[Tag, ...]


# Logins.


class CertificateProof(Shape, frozen=True, kw_only=True):
    """It is a secret for five minutes, during which its holder can start sessions."""

    certificate: CertificateData
    """The certificate and the intermediates are in DER."""
    intermediates: Annotated[tuple[CertificateData, ...], Length(0, INTERMEDIATES_MAX)] = ()
    signed_at: int
    """The time of the signature, in Unix seconds."""
    signature: Annotated[bytes, Length(1, 1_024)]
    """The signature of `signed_message`, with SHA-256: RSA with PKCS #1 v1.5, or ECDSA in DER."""


class CreateSessionRequest(Shape, frozen=True, kw_only=True):
    trust_anchor_arn: ArnText
    profile_arn: ArnText
    role_arn: ArnText
    duration_seconds: Seconds | None = None
    """The profile's duration is the default and the maximum."""
    role_session_name: Annotated[str, Length(2, 64), Pattern(r"[\w+=,.@-]*")] | None = None
    """Only if the profile accepts one. The default is the certificate's serial number."""
    certificate_proof: CertificateProof | None = None
    """Required. The AWS API takes it from the request's headers."""


def signed_message(request: CreateSessionRequest, certificate: bytes, signed_at: int) -> bytes:
    """Returns the bytes that a client of the native API signs. The ARNs bind them to one region."""
    arns = request.trust_anchor_arn, request.profile_arn, request.role_arn
    terms = request.duration_seconds, request.role_session_name
    return msgspec.msgpack.encode((_PROOF_LABEL, *arns, *terms, certificate, signed_at))


class CreateSessionResponse(Shape, frozen=True, kw_only=True):
    credentials: sts.Credentials
    assumed_role_user: sts.AssumedRoleUser
    role_arn: str
    source_identity: str
    packed_policy_size: int
    seconds: int
    """The session's length, for a client whose clock may be wrong. AWS lacks this field."""


GetTrustAnchorRequest = EnableTrustAnchorRequest = TrustAnchorRequest
DisableTrustAnchorRequest = DeleteTrustAnchorRequest = TrustAnchorRequest
CreateTrustAnchorResponse = GetTrustAnchorResponse = UpdateTrustAnchorResponse = TrustAnchorResponse
EnableTrustAnchorResponse = DisableTrustAnchorResponse = DeleteTrustAnchorResponse = TrustAnchorResponse
GetProfileRequest = EnableProfileRequest = DisableProfileRequest = DeleteProfileRequest = ProfileRequest
CreateProfileResponse = GetProfileResponse = UpdateProfileResponse = ProfileResponse
EnableProfileResponse = DisableProfileResponse = DeleteProfileResponse = ProfileResponse
GetCrlRequest = EnableCrlRequest = DisableCrlRequest = DeleteCrlRequest = CrlRequest
ImportCrlResponse = GetCrlResponse = UpdateCrlResponse = CrlResponse
EnableCrlResponse = DisableCrlResponse = DeleteCrlResponse = CrlResponse
ListTrustAnchorsRequest = ListProfilesRequest = ListCrlsRequest = ListRequest
TagResourceResponse = UntagResourceResponse = TaggingResponse
