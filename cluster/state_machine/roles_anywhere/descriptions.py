"""Builds the descriptions of trust anchors, profiles and CRLs in responses from their records."""

from typing import Any

from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.schema.roles_anywhere.records import (
    ANCHORS,
    CRLS,
    PROFILES,
    AnchorRecord,
    CrlRecord,
    ProfileRecord,
    ResourceRecord,
)
from keycluster.cluster.state_machine.keys.descriptions import unix_seconds
from keycluster.cluster.wire import rolesanywhere as wire


def anchor_description(region: RegionRecord, anchor: AnchorRecord) -> wire.TrustAnchor:
    return wire.TrustAnchor(
        trust_anchor_id=anchor.id,
        trust_anchor_arn=ANCHORS.arn(region, anchor.account, anchor.id),
        source=wire.AnchorSource(
            source_type=wire.BUNDLE, source_data=wire.SourceData(x509_certificate_data=anchor.bundle.pem)
        ),
        authorities=tuple(
            wire.Authority(subject=one.subject, expires_at=unix_seconds(one.expires))
            for one in anchor.bundle.authorities
        ),
        **_shared(anchor),
    )


def profile_description(region: RegionRecord, profile: ProfileRecord) -> wire.Profile:
    return wire.Profile(
        profile_id=profile.id,
        profile_arn=PROFILES.arn(region, profile.account, profile.id),
        role_arns=profile.role_arns,
        duration_seconds=profile.seconds,
        accept_role_session_name=profile.accepts_session_name,
        session_policy=profile.policy or None,
        managed_policy_arns=profile.policy_arns or None,
        **_shared(profile),
    )


def crl_description(region: RegionRecord, crl: CrlRecord, file: bytes | None = None) -> wire.Crl:
    return wire.Crl(
        crl_id=crl.id,
        crl_arn=CRLS.arn(region, crl.account, crl.id),
        trust_anchor_arn=ANCHORS.arn(region, crl.account, crl.anchor),
        issuer=crl.revocations.issuer,
        revoked_count=len(crl.revocations),
        revoked_digest=crl.revocations.digest,
        crl_data=file,
        **_shared(crl),
    )


def _shared(record: ResourceRecord) -> dict[str, Any]:
    times = {"created_at": unix_seconds(record.created), "updated_at": unix_seconds(record.updated)}
    return {"name": record.name, "enabled": record.enabled, **times}
