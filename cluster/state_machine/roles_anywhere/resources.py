"""Applies the commands for trust anchors, profiles and CRLs.

Every change goes through `put`, which ends the sessions that the change no longer admits (rule M4).
"""

from collections.abc import Callable, Iterable
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from keycluster.cluster.authorisation.request_context import NO_VALUES, request_tags
from keycluster.cluster.authorisation.resources import is_role
from keycluster.cluster.policies.principals import ROLES_ANYWHERE
from keycluster.cluster.schema.iam.identities import SESSION_SECONDS_MAX, SESSION_SECONDS_MIN, load_role
from keycluster.cluster.schema.iam.instance_profiles import PASS_ROLE
from keycluster.cluster.schema.iam.sessions import SessionTermsRecord, source_row
from keycluster.cluster.schema.limits import check_range
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.schema.roles_anywhere import resources as commands
from keycluster.cluster.schema.roles_anywhere.records import (
    ANCHOR_CRLS_MAX,
    ANCHORS,
    AUTHORITIES_MAX,
    CRL_ENTRIES_MAX,
    CRLS,
    ID_PATTERN,
    PROFILES,
    AnchorRecord,
    Bundle,
    CrlRecord,
    Kind,
    ProfileRecord,
    ResourceRecord,
    Revocations,
    authority_source,
    entry_source,
    profile_source,
    resource_row,
)
from keycluster.cluster.state_machine.iam import session_rows
from keycluster.cluster.state_machine.iam.session_terms import check_session_policies, session_terms
from keycluster.cluster.state_machine.iam.tag_rules import with_tags, without_tags
from keycluster.cluster.state_machine.iam.targets import identity_values, tag_key_values
from keycluster.cluster.state_machine.roles_anywhere.descriptions import (
    anchor_description,
    crl_description,
    profile_description,
)
from keycluster.cluster.state_machine.roles_anywhere.targets import Targets
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.wire import rolesanywhere as wire
from keycluster.cluster.wire.arn import Arn
from keycluster.cluster.wire.errors import KMSInternalException, LimitExceededException, ValidationException

_Creation = commands.CreateTrustAnchor | commands.CreateProfile | commands.ImportCrl


def targets_of(transition: Transition) -> Targets:
    return Targets(
        transition.state,
        transition.region,
        transition.caller.account,
        lambda arn, values: transition.authorise_on(arn, transition.action, values),
    )


def put[R: ResourceRecord](transition: Transition, kind: Kind[R], old: R | None, new: R | None) -> None:
    """Creates, replaces or deletes a resource, and ends the sessions that it no longer admits."""
    if new is not None:
        store(transition.state, kind.table, resource_row(new.account, new.id), new)
    elif old is not None:
        transition.state.delete(kind.table, resource_row(old.account, old.id))
    for source in sorted(_admitted(old) - _admitted(new)):
        session_rows.revoke_source(transition, source)
    if isinstance(new, CrlRecord) and new.enabled and _has_sessions(transition, new):
        known = set(old.revocations) if isinstance(old, CrlRecord) and old.enabled else set()
        for entry in new.revocations:
            if entry not in known:
                session_rows.revoke_source(transition, entry_source(new.anchor, entry))


def _admitted(record: ResourceRecord | None) -> set[str]:
    """Returns the sources of the sessions that an anchor or a profile allows."""
    if isinstance(record, AnchorRecord) and record.enabled:
        return {authority_source(record.id, one.key) for one in record.bundle.authorities}
    if isinstance(record, ProfileRecord) and record.enabled:
        return {profile_source(record.id, arn) for arn in record.role_arns}
    return set()


def _has_sessions(transition: Transition, crl: CrlRecord) -> bool:
    """Saves a lookup for each entry."""
    sources = _admitted(ANCHORS.load(transition.state, crl.account, crl.anchor))
    return any(transition.state.scan(Table.SOURCE_SESSIONS, prefix=source_row(one), limit=1) for one in sorted(sources))


def _response(transition: Transition, record: ResourceRecord) -> Struct:
    match record:
        case AnchorRecord():
            return wire.TrustAnchorResponse(trust_anchor=anchor_description(transition.region, record))
        case ProfileRecord():
            return wire.ProfileResponse(profile=profile_description(transition.region, record))
        case CrlRecord():
            return wire.CrlResponse(crl=crl_description(transition.region, record))
    raise TypeError(type(record))


def _shared_fields(transition: Transition, kind: Kind[Any], body: _Creation) -> dict[str, Any]:
    """Authorises a creation, and returns the fields of `ResourceRecord`."""
    account, values = transition.caller.account, request_tags(body.tags)
    transition.authorise_on("*", transition.action, values)
    if body.tags:
        transition.authorise_on(kind.arn(transition.region, account, body.id), "rolesanywhere:TagResource", values)
    check_field(ID_PATTERN.fullmatch(body.id), "id")
    if kind.load(transition.state, account, body.id) is not None:
        raise KMSInternalException("The new id is taken: try again")
    if len(transition.state.scan(kind.table, prefix=resource_row(account), limit=kind.most)) >= kind.most:
        raise LimitExceededException(f"An account has at most {kind.most} {kind.noun}s")
    tags, now = with_tags((), body.tags, ignore_case=False), transition.now
    fields = account, body.id, body.name, body.enabled, now, now, tags
    return dict(zip(ResourceRecord.__struct_fields__, fields, strict=True))


def _changed[R: ResourceRecord](transition: Transition, old: R, **fields: Any) -> R:
    given = {name: value for name, value in fields.items() if value is not None}
    return replace(old, updated=transition.now, **given)


def _switching(kind: Kind[Any], *, enabled: bool) -> Callable[[Transition, Any], Struct]:
    def switch(transition: Transition, body: Any) -> Struct:
        old = targets_of(transition).find(kind, body.id)
        put(transition, kind, old, new := _changed(transition, old, enabled=enabled))
        return _response(transition, new)

    return switch


# Trust anchors.


def create_anchor(transition: Transition, body: commands.CreateTrustAnchor) -> Struct:
    anchor = AnchorRecord(**_shared_fields(transition, ANCHORS, body), bundle=_checked_bundle(body.bundle))
    put(transition, ANCHORS, None, anchor)
    return _response(transition, anchor)


def update_anchor(transition: Transition, body: commands.UpdateTrustAnchor) -> Struct:
    old = targets_of(transition).find(ANCHORS, body.id)
    new = _changed(transition, old, name=body.name, bundle=body.bundle and _checked_bundle(body.bundle))
    put(transition, ANCHORS, old, new)
    return _response(transition, new)


def delete_anchor(transition: Transition, body: commands.DeleteTrustAnchor) -> Struct:
    anchor = targets_of(transition).find(ANCHORS, body.id)
    remove_anchor(transition, anchor)
    return _response(transition, anchor)


def remove_anchor(transition: Transition, anchor: AnchorRecord) -> None:
    for crl_id in anchor.crls:
        _remove_crl_rows(transition, resource_row(anchor.account, crl_id))
    put(transition, ANCHORS, anchor, None)


def _checked_bundle(bundle: Bundle) -> Bundle:
    check_field(1 <= len(bundle.authorities) <= AUTHORITIES_MAX, "bundle")
    return bundle


# Profiles.


def create_profile(transition: Transition, body: commands.CreateProfile) -> Struct:
    profile = ProfileRecord(**_shared_fields(transition, PROFILES, body), **_profile_fields(body))
    _check_profile(transition, profile, body)
    put(transition, PROFILES, None, profile)
    return _response(transition, profile)


def update_profile(transition: Transition, body: commands.UpdateProfile) -> Struct:
    old = targets_of(transition).find(PROFILES, body.id)
    new = _changed(transition, old, name=body.name, **_profile_fields(body))
    _check_profile(transition, new, body, passed=old.role_arns)
    put(transition, PROFILES, old, new)
    return _response(transition, new)


def delete_profile(transition: Transition, body: commands.DeleteProfile) -> Struct:
    profile = targets_of(transition).find(PROFILES, body.id)
    put(transition, PROFILES, profile, None)
    return _response(transition, profile)


def _profile_fields(body: commands.CreateProfile | commands.UpdateProfile) -> dict[str, Any]:
    return {
        name: getattr(body, name) for name in ("role_arns", "seconds", "accepts_session_name", "policy", "policy_arns")
    }


def _check_profile(
    transition: Transition,
    profile: ProfileRecord,
    body: commands.CreateProfile | commands.UpdateProfile,
    passed: Iterable[str] = (),
) -> None:
    """Checks only the policies in the request, so that a deleted one doesn't hold up the removal of a role."""
    check_range(profile.seconds, "durationSeconds", least=SESSION_SECONDS_MIN, most=SESSION_SECONDS_MAX)
    check_field(len(profile.role_arns) <= wire.PROFILE_ROLES_MAX, "list of roles")
    for arn in sorted({*profile.role_arns} - {*passed}):
        if not is_role(arn) or Arn.of(arn).account != profile.account:  # Rule M3.
            raise ValidationException(f"{arn} is not the ARN of a role in this account")
        role = load_role(transition.state, profile.account, Arn.of(arn).name)
        of_role = NO_VALUES if role is None else identity_values(role)
        transition.authorise_on(arn, PASS_ROLE, {**of_role, ("iam:PassedToService", ""): (ROLES_ANYWHERE,)})
    session_terms(SessionTermsRecord(profile.policy, profile.policy_arns), version=transition.version)
    given = SessionTermsRecord(body.policy or "", body.policy_arns or ())
    check_session_policies(transition.state, transition.version, profile.account, given)


# Certificate revocation lists.


def import_crl(transition: Transition, body: commands.ImportCrl) -> Struct:
    fields = _shared_fields(transition, CRLS, body)
    anchor = targets_of(transition).referenced(ANCHORS, body.anchor_arn)
    if len(anchor.crls) >= ANCHOR_CRLS_MAX:
        raise LimitExceededException(f"A trust anchor has at most {ANCHOR_CRLS_MAX} CRLs: update one instead")
    crl = CrlRecord(**fields, anchor=anchor.id, revocations=body.revocations)
    _put_file(transition, crl, body.file)
    put(transition, ANCHORS, anchor, replace(anchor, crls=(*anchor.crls, crl.id)))
    put(transition, CRLS, None, crl)
    return _response(transition, crl)


def update_crl(transition: Transition, body: commands.UpdateCrl) -> Struct:
    old = targets_of(transition).find(CRLS, body.id)
    new = _changed(transition, old, name=body.name, revocations=body.revocations)
    check_field((body.file is None) == (body.revocations is None), "CRL")
    if body.file is not None:
        _check_successor(old.revocations, new.revocations)
        _put_file(transition, new, body.file)
    put(transition, CRLS, old, new)
    return _response(transition, new)


def _check_successor(old: Revocations, new: Revocations) -> None:
    """Rule M5: a job that uploads a stale or a wrong file would otherwise let revoked certificates in again."""
    if new.issuer != old.issuer:
        raise ValidationException(f"The stored CRL is from {old.issuer}, and this one from {new.issuer}: import it")
    if new.scope != old.scope:
        raise ValidationException(wire.OTHER_SCOPE_TEXT)
    if new.issued < old.issued:
        raise ValidationException("The CRL is older than the stored one")


def _put_file(transition: Transition, crl: CrlRecord, file: bytes) -> None:
    check_field(len(crl.revocations) <= CRL_ENTRIES_MAX, "CRL")
    transition.state.put(Table.CRL_FILES, resource_row(crl.account, crl.id), file)


def delete_crl(transition: Transition, body: commands.DeleteCrl) -> Struct:
    crl = targets_of(transition).find(CRLS, body.id)
    if (anchor := ANCHORS.load(transition.state, crl.account, crl.anchor)) is not None:
        put(transition, ANCHORS, anchor, replace(anchor, crls=tuple(one for one in anchor.crls if one != crl.id)))
    _remove_crl_rows(transition, resource_row(crl.account, crl.id))
    return _response(transition, crl)


def _remove_crl_rows(transition: Transition, row: bytes) -> None:
    transition.state.delete(Table.CRLS, row)
    transition.state.delete(Table.CRL_FILES, row)


# Tags.


def tag_resource(transition: Transition, body: commands.TagCertificateResource) -> wire.TaggingResponse:
    kind, old = targets_of(transition).find_by_arn(body.arn, request_tags(body.tags))
    put(transition, kind, old, replace(old, tags=with_tags(old.tags, body.tags, ignore_case=False)))
    return wire.TaggingResponse()


def untag_resource(transition: Transition, body: commands.UntagCertificateResource) -> wire.TaggingResponse:
    kind, old = targets_of(transition).find_by_arn(body.arn, tag_key_values(body.tag_keys))
    put(transition, kind, old, replace(old, tags=without_tags(old.tags, body.tag_keys, ignore_case=False)))
    return wire.TaggingResponse()


HANDLERS: Final[Handlers] = {
    commands.CreateTrustAnchor: create_anchor,
    commands.UpdateTrustAnchor: update_anchor,
    commands.EnableTrustAnchor: _switching(ANCHORS, enabled=True),
    commands.DisableTrustAnchor: _switching(ANCHORS, enabled=False),
    commands.DeleteTrustAnchor: delete_anchor,
    commands.CreateProfile: create_profile,
    commands.UpdateProfile: update_profile,
    commands.EnableProfile: _switching(PROFILES, enabled=True),
    commands.DisableProfile: _switching(PROFILES, enabled=False),
    commands.DeleteProfile: delete_profile,
    commands.ImportCrl: import_crl,
    commands.UpdateCrl: update_crl,
    commands.EnableCrl: _switching(CRLS, enabled=True),
    commands.DisableCrl: _switching(CRLS, enabled=False),
    commands.DeleteCrl: delete_crl,
    commands.TagCertificateResource: tag_resource,
    commands.UntagCertificateResource: untag_resource,
}
