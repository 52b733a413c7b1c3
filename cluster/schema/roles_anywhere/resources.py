"""The commands and operations for trust anchors, profiles and CRLs."""

from collections.abc import Callable, Mapping
from typing import Any, ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Declaration,
    Effect,
    Footprint,
    SentBy,
    no_details,
    read,
    recorded_tags,
    write,
)
from keycluster.cluster.schema.iam.identities import Tags
from keycluster.cluster.schema.operation import iam_operation
from keycluster.cluster.schema.roles_anywhere.records import Bundle, Revocations


class CreateTrustAnchor(Body, frozen=True, tag=240):
    since: ClassVar[int] = features.CERTIFICATE_LOGINS.since

    id: str
    name: str
    enabled: bool
    tags: Tags
    bundle: Bundle


class UpdateTrustAnchor(Body, frozen=True, tag=241):
    """Here and in the other updates, None leaves a field as it is."""

    since: ClassVar[int] = features.CERTIFICATE_LOGINS.since

    id: str
    name: str | None
    bundle: Bundle | None


class EnableTrustAnchor(Body, frozen=True, tag=242):
    since: ClassVar[int] = features.CERTIFICATE_LOGINS.since

    id: str


class DisableTrustAnchor(Body, frozen=True, tag=243):
    since: ClassVar[int] = features.CERTIFICATE_LOGINS.since

    id: str


class DeleteTrustAnchor(Body, frozen=True, tag=244):
    since: ClassVar[int] = features.CERTIFICATE_LOGINS.since

    id: str


class CreateProfile(Body, frozen=True, tag=245):
    since: ClassVar[int] = features.CERTIFICATE_LOGINS.since

    id: str
    name: str
    enabled: bool
    tags: Tags
    role_arns: tuple[str, ...]
    seconds: int
    accepts_session_name: bool
    policy: str
    policy_arns: tuple[str, ...]


class UpdateProfile(Body, frozen=True, tag=246):
    since: ClassVar[int] = features.CERTIFICATE_LOGINS.since

    id: str
    name: str | None
    role_arns: tuple[str, ...] | None
    seconds: int | None
    accepts_session_name: bool | None
    policy: str | None
    policy_arns: tuple[str, ...] | None


class EnableProfile(Body, frozen=True, tag=247):
    since: ClassVar[int] = features.CERTIFICATE_LOGINS.since

    id: str


class DisableProfile(Body, frozen=True, tag=248):
    since: ClassVar[int] = features.CERTIFICATE_LOGINS.since

    id: str


class DeleteProfile(Body, frozen=True, tag=249):
    since: ClassVar[int] = features.CERTIFICATE_LOGINS.since

    id: str


class ImportCrl(Body, frozen=True, tag=250):
    since: ClassVar[int] = features.CERTIFICATE_LOGINS.since

    id: str
    name: str
    enabled: bool
    tags: Tags
    anchor_arn: str
    file: bytes
    revocations: Revocations


class UpdateCrl(Body, frozen=True, tag=251):
    since: ClassVar[int] = features.CERTIFICATE_LOGINS.since

    id: str
    name: str | None
    file: bytes | None
    revocations: Revocations | None


class EnableCrl(Body, frozen=True, tag=252):
    since: ClassVar[int] = features.CERTIFICATE_LOGINS.since

    id: str


class DisableCrl(Body, frozen=True, tag=253):
    since: ClassVar[int] = features.CERTIFICATE_LOGINS.since

    id: str


class DeleteCrl(Body, frozen=True, tag=254):
    since: ClassVar[int] = features.CERTIFICATE_LOGINS.since

    id: str


class TagCertificateResource(Body, frozen=True, tag=255):
    since: ClassVar[int] = features.CERTIFICATE_LOGINS.since

    arn: str
    tags: Tags


class UntagCertificateResource(Body, frozen=True, tag=256):
    since: ClassVar[int] = features.CERTIFICATE_LOGINS.since

    arn: str
    tag_keys: tuple[str, ...]


def _row_cost(body: Any) -> Footprint:
    return Footprint(certificate_resource=body.id)


def _tagging_cost(body: TagCertificateResource | UntagCertificateResource) -> Footprint:
    return Footprint(certificate_resource=body.arn.rpartition("/")[2])


def _profile_cost(body: CreateProfile | UpdateProfile) -> Footprint:
    return Footprint(certificate_resource=body.id, new_policy=body.policy)


def _crl_cost(body: ImportCrl | UpdateCrl) -> Footprint:
    return Footprint(certificate_resource=body.id, crl_entries=len(body.revocations or ()))


def _write[B: Body](
    body: type[B],
    summary: str,
    effect: Effect,
    recorded: Mapping[str, Callable[[B], object]],
    *,
    title: str = "",
    refused: tuple[str, ...] = (),
    cost: Callable[[B], Footprint] = _row_cost,
    details: Callable[[B], dict[str, Any]] = no_details,
    advice: str = "",
) -> Declaration:
    """A CRL is accepted while the disks are nearly full, like every other revocation."""
    return write(
        body,
        iam_operation(f"rolesanywhere:{title or body.__name__}", summary, refused=refused),
        sent_by=SentBy.ACCOUNT,
        grows=body in (CreateTrustAnchor, CreateProfile, TagCertificateResource),
        cost=cost,
        recorded=recorded,
        resources=(),
        details=details,
        restore=AfterRestore(effect, has_steps=body not in (CreateTrustAnchor, CreateProfile), advice=advice),
    )


def _read(title: str, summary: str, *recorded: str) -> Declaration:
    return read(iam_operation(f"rolesanywhere:{title}", summary), recorded=recorded, resources=())


def _id(body: Any) -> object:
    return body.id


def _authorities(body: CreateTrustAnchor | UpdateTrustAnchor) -> dict[str, Any]:
    return {} if body.bundle is None else {"AuthorityKeys": [one.key for one in body.bundle.authorities]}


_OF_PROFILE: Final[dict[str, Callable[[CreateProfile | UpdateProfile], object]]] = {
    "name": lambda body: body.name,
    "role_arns": lambda body: body.role_arns,
    "duration_seconds": lambda body: body.seconds,
    "accept_role_session_name": lambda body: body.accepts_session_name,
    "session_policy": lambda body: body.policy,
    "managed_policy_arns": lambda body: body.policy_arns,
}
_OF_NEW: Final[dict[str, Callable[[CreateTrustAnchor | CreateProfile | ImportCrl], object]]] = {
    "name": lambda body: body.name,
    "enabled": lambda body: body.enabled,
    "tags": lambda body: recorded_tags(body.tags),
}
_ANCHOR: Final = {"trust_anchor_id": _id}
_PROFILE: Final = {"profile_id": _id}
_CRL: Final = {"crl_id": _id}
_PAGE: Final = ("next_token", "page_size")
_LOST_CRL: Final = (
    "if the backup lacks this CRL, the replay disables its trust anchor: import it before you enable that"
)

DECLARATIONS: Final = (
    _write(
        CreateTrustAnchor,
        "Registers CAs whose certificates may log in to the account's roles.",
        Effect.GRANTS,
        _OF_NEW,
        refused=("alias_name", "crl_dp_revocation_enabled", "notification_settings"),
        details=_authorities,
    ),
    _read("GetTrustAnchor", "Describes a trust anchor.", *_ANCHOR),
    _read("ListTrustAnchors", "Lists the account's trust anchors (paginated).", *_PAGE),
    _write(
        UpdateTrustAnchor,
        "Replaces a trust anchor's name or CAs. The sessions from a removed CA end.",
        Effect.BOTH,
        {**_ANCHOR, "name": lambda body: body.name},
        refused=("alias_name", "crl_dp_revocation_enabled"),
        details=_authorities,
        advice="if the backup has none of these CAs, the replay disables the anchor: update it before you enable it",
    ),
    _write(EnableTrustAnchor, "Lets a trust anchor's certificates log in.", Effect.GRANTS, _ANCHOR),
    _write(DisableTrustAnchor, "Stops a trust anchor's logins, and ends its sessions.", Effect.REVOKES, _ANCHOR),
    _write(DeleteTrustAnchor, "Deletes a trust anchor with its CRLs, and ends its sessions.", Effect.REVOKES, _ANCHOR),
    _write(
        CreateProfile,
        "Names the roles that certificates may log in to, and limits their sessions.",
        Effect.GRANTS,
        {**_OF_NEW, **_OF_PROFILE},
        refused=("alias_name", "require_instance_properties", "tip_configuration"),
        cost=_profile_cost,
    ),
    _read("GetProfile", "Describes a profile.", *_PROFILE),
    _read("ListProfiles", "Lists the account's profiles (paginated).", *_PAGE),
    _write(
        UpdateProfile,
        "Changes a profile. The sessions of a removed role end.",
        Effect.BOTH,
        {**_PROFILE, **_OF_PROFILE},
        refused=("alias_name", "tip_configuration"),
        cost=_profile_cost,
        advice="if the backup has other session policies, the replay disables the profile: update it, then enable it",
    ),
    _write(EnableProfile, "Allows logins through a profile.", Effect.GRANTS, _PROFILE),
    _write(DisableProfile, "Stops a profile's logins, and ends its sessions.", Effect.REVOKES, _PROFILE),
    _write(DeleteProfile, "Deletes a profile, and ends its sessions.", Effect.REVOKES, _PROFILE),
    _write(
        ImportCrl,
        "Adds a CRL to a trust anchor. The sessions of the revoked certificates end.",
        Effect.REVOKES,
        {**_OF_NEW, "trust_anchor_arn": lambda body: body.anchor_arn},
        refused=("alias_name",),
        cost=_crl_cost,
        advice=_LOST_CRL,
    ),
    _read("GetCrl", "Returns a CRL.", *_CRL),
    _read("ListCrls", "Lists the account's CRLs, without their content (paginated).", *_PAGE),
    _write(
        UpdateCrl,
        "Replaces a CRL with a newer one, or renames it. The sessions of the revoked certificates end.",
        Effect.BOTH,
        {**_CRL, "name": lambda body: body.name},
        refused=("alias_name",),
        cost=_crl_cost,
        details=lambda body: {"HasNewContent": body.file is not None},
        advice=_LOST_CRL,
    ),
    _write(
        EnableCrl,
        "Enforces a CRL. The sessions of the revoked certificates end.",
        Effect.REVOKES,
        _CRL,
        cost=lambda body: Footprint(certificate_resource=body.id, crl_entries=None),
        advice=_LOST_CRL,
    ),
    _write(DisableCrl, "Lets a CRL's certificates log in again.", Effect.GRANTS, _CRL),
    _write(DeleteCrl, "Deletes a CRL, so that its certificates can log in again.", Effect.GRANTS, _CRL),
    _write(
        TagCertificateResource,
        "Adds or replaces the tags of a trust anchor, profile or CRL.",
        Effect.BOTH,
        {"resource_arn": lambda body: body.arn, "tags": lambda body: recorded_tags(body.tags)},
        title="TagResource",
        cost=_tagging_cost,
    ),
    _write(
        UntagCertificateResource,
        "Removes tags from a trust anchor, profile or CRL.",
        Effect.BOTH,
        {"resource_arn": lambda body: body.arn, "tag_keys": lambda body: body.tag_keys},
        title="UntagResource",
        cost=_tagging_cost,
    ),
    _read("ListTagsForResource", "Lists the tags of a trust anchor, profile or CRL.", "resource_arn"),
)
