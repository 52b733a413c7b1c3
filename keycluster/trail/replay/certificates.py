"""Converts the audit records of writes to trust anchors, profiles and CRLs to steps (decisions/certificates.md, M4)."""

from collections.abc import Iterable
from typing import Final

from keycluster.cluster.schema.replay.revocations import Revocation
from keycluster.cluster.wire.arn import resource_of
from keycluster.trail.replay.steps import Incomplete, Step, Steps, text_in, texts_in
from keycluster.trail.replay.writes import WriteRecord

_ANCHOR: Final = "trustAnchorId"
_PROFILE: Final = "profileId"


def _step(record: WriteRecord, kind: Revocation, target: str) -> Step:
    return Step(kind, target, account=record.event.recipient_account_id)


def _on(kind: Revocation, parameter: str, *, is_undo: bool = False) -> Steps:
    return lambda record: [_step(record, kind, text_in(record.parameters, parameter))._replace(is_undo=is_undo)]


def _update_anchor(record: WriteRecord) -> Iterable[Step]:
    if "authorityKeys" not in record.response:  # It was only renamed.
        return []
    step = _step(record, Revocation.NARROW_TRUST_ANCHOR, text_in(record.parameters, _ANCHOR))
    return [step._replace(value="\n".join(texts_in(record.response, "authorityKeys")))]


def _update_profile(record: WriteRecord) -> Iterable[Step]:
    """Each field has its own step, because a later update may change only one."""
    asked = record.parameters

    def step(kind: Revocation) -> Step:
        return _step(record, kind, text_in(asked, _PROFILE))

    if "roleArns" in asked:
        yield step(Revocation.NARROW_PROFILE_ROLES)._replace(value="\n".join(texts_in(asked, "roleArns")))
    if isinstance(seconds := asked.get("durationSeconds"), int):
        yield step(Revocation.LIMIT_PROFILE_SESSIONS)._replace(time=seconds)
    if isinstance(accepts := asked.get("acceptRoleSessionName"), bool):
        yield step(Revocation.REFUSE_SESSION_NAMES)._replace(is_undo=accepts)
    if "sessionPolicy" in asked or "managedPolicyArns" in asked:
        # They limit a session together, and the request may have only one of them.
        if not isinstance(profile := record.response.get("profile"), dict):
            raise Incomplete("profile")
        arns = texts_in(profile, "managedPolicyArns") if "managedPolicyArns" in profile else []
        policy = text_in(profile, "sessionPolicy") if "sessionPolicy" in profile else ""
        limit = step(Revocation.LIMIT_PROFILE_POLICIES)
        yield limit._replace(value=f"{' '.join(arns)}\n{policy}", is_undo=not (arns or policy))


def _on_crl(record: WriteRecord, *, is_deleted: bool = False) -> Iterable[Step]:
    """The response describes the CRL after the write, so the CRL's last write supersedes all its others."""
    crl = record.response.get("crl", {})
    step = _step(record, Revocation.REQUIRE_CRL, text_in(crl, "trustAnchorArn").rpartition("/")[2])
    revokes_nothing = is_deleted or crl.get("enabled") is False or crl.get("revokedCount") == 0
    return [step._replace(name=text_in(crl, "crlId"), value=text_in(crl, "revokedDigest"), is_undo=revokes_nothing)]


def _update_crl(record: WriteRecord) -> Iterable[Step]:
    """A rename in the restored region shows the backup's content, which must not supersede the lost one."""
    return [] if record.response.get("hasNewContent") is False else _on_crl(record)


def _tag_step(record: WriteRecord) -> Step:
    return _step(record, Revocation.SET_CERTIFICATE_TAG, resource_of(text_in(record.parameters, "resourceArn")))


def _tag(record: WriteRecord) -> Iterable[Step]:
    if not isinstance(tags := record.parameters.get("tags") or [], list):
        raise Incomplete("tags")
    return [_tag_step(record)._replace(name=text_in(tag, "key"), value=text_in(tag, "value")) for tag in tags]


def _untag(record: WriteRecord) -> Iterable[Step]:
    return [_tag_step(record)._replace(name=key) for key in texts_in(record.parameters, "tagKeys")]


CERTIFICATE_STEPS: Final[dict[str, Steps]] = {
    "rolesanywhere:UpdateTrustAnchor": _update_anchor,
    "rolesanywhere:EnableTrustAnchor": _on(Revocation.DISABLE_TRUST_ANCHOR, _ANCHOR, is_undo=True),
    "rolesanywhere:DisableTrustAnchor": _on(Revocation.DISABLE_TRUST_ANCHOR, _ANCHOR),
    "rolesanywhere:DeleteTrustAnchor": _on(Revocation.DELETE_TRUST_ANCHOR, _ANCHOR),
    "rolesanywhere:UpdateProfile": _update_profile,
    "rolesanywhere:EnableProfile": _on(Revocation.DISABLE_PROFILE, _PROFILE, is_undo=True),
    "rolesanywhere:DisableProfile": _on(Revocation.DISABLE_PROFILE, _PROFILE),
    "rolesanywhere:DeleteProfile": _on(Revocation.DELETE_PROFILE, _PROFILE),
    "rolesanywhere:ImportCrl": _on_crl,
    "rolesanywhere:UpdateCrl": _update_crl,
    "rolesanywhere:EnableCrl": _on_crl,
    "rolesanywhere:DisableCrl": _on_crl,
    "rolesanywhere:DeleteCrl": lambda record: _on_crl(record, is_deleted=True),
    "rolesanywhere:TagResource": _tag,
    "rolesanywhere:UntagResource": _untag,
}
