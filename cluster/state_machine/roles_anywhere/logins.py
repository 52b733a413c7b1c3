"""Applies the command that starts a session for a certificate."""

from collections.abc import Sequence
from typing import Final, NamedTuple, cast

from msgspec.structs import replace

from keycluster.cluster.authorisation.certificate_logins import decide_certificate_login
from keycluster.cluster.authorisation.denials import denial
from keycluster.cluster.authorisation.guardrail import guardrail_of
from keycluster.cluster.authorisation.principals import Subject
from keycluster.cluster.authorisation.request_context import Sender, context_of
from keycluster.cluster.policies.budget import Budget
from keycluster.cluster.policies.principals import certificate_holder
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam.credentials import SessionOrigin
from keycluster.cluster.schema.iam.identities import NAME_CHARACTERS_MAX, NAME_PATTERN, SESSION_KEY_PREFIX, RoleRecord
from keycluster.cluster.schema.iam.sessions import SessionTermsRecord, source_row
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.schema.roles_anywhere.logins import CreateSession
from keycluster.cluster.schema.roles_anywhere.records import (
    ANCHORS,
    CRLS,
    PROFILES,
    AnchorRecord,
    ProfileRecord,
    authority_source,
    entry_source,
    profile_source,
)
from keycluster.cluster.state_machine.iam.access_keys import check_new_credential
from keycluster.cluster.state_machine.iam.descriptions import new_session
from keycluster.cluster.state_machine.iam.session_terms import check_session_policies, packed_size, session_terms
from keycluster.cluster.state_machine.iam.sessions import begin_role_session, named_role
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire import rolesanywhere as wire
from keycluster.cluster.wire.access import CERTIFICATE_PREFIX
from keycluster.cluster.wire.errors import AccessDeniedException, ValidationException

UNTRUSTED_TEXT: Final = "The trust anchor doesn't accept the certificate. The account's audit trail has the cause"


class Login(NamedTuple):
    anchor: AnchorRecord
    profile: ProfileRecord
    role: RoleRecord
    session: str
    seconds: int
    terms: SessionTermsRecord


def create_session(transition: Transition, body: CreateSession) -> wire.CreateSessionResponse:
    login = authorise_certificate(transition.state, transition.region, transition.now, transition.caller, body)
    transition.clearances += 1
    certificate, anchor = body.certificate, login.anchor.id
    sources = (
        authority_source(anchor, body.authority),
        profile_source(login.profile.id, body.role_arn),
        *(entry_source(anchor, entry) for entry in dict.fromkeys(body.entries)),
        login.role.unique_id,
    )
    # A machine keeps its name when its certificate is renewed, so renewals bring no new quota.
    holder = source_row(f"{anchor}\n{certificate.name}").hex()
    started_by = f"{CERTIFICATE_PREFIX}{certificate.serial} of {certificate.name}"
    origin = SessionOrigin(transition.index, sources, holder, started_by, certificate=certificate)
    check_new_credential(transition, body.credential, SESSION_KEY_PREFIX)
    asked = replace(body, session=login.session, seconds=login.seconds)
    started = new_session(begin_role_session(transition, login.role, asked, origin, login.terms))
    return wire.CreateSessionResponse(
        credentials=started.credentials,
        assumed_role_user=started.assumed_role_user,
        role_arn=body.role_arn,
        source_identity=certificate.source_identity,
        packed_policy_size=packed_size(login.terms),
        seconds=login.seconds,
    )


def authorise_certificate(
    state: StateReader, region: RegionRecord, now: ClusterTime, caller: Caller, body: CreateSession
) -> Login:
    """Raises KmsError unless the certificate may have the session.

    The node calls this before it proposes the command, and `apply` calls it again (rule M4).
    """
    certificate = body.certificate
    anchor = _accepting_anchor(state, region, now, caller, body)
    profile = PROFILES.load(state, caller.account, PROFILES.id_in(region, caller.account, body.profile_arn))
    if profile is None or not profile.enabled or body.role_arn not in profile.role_arns:
        raise AccessDeniedException("The trust anchor's account has no such profile that is enabled and lists the role")
    if body.session and not profile.accepts_session_name:
        raise AccessDeniedException("The profile doesn't accept a roleSessionName")
    session = body.session or certificate.serial[-NAME_CHARACTERS_MAX:]
    check_field(2 <= len(session) <= NAME_CHARACTERS_MAX and NAME_PATTERN.fullmatch(session), "session name")
    asked = SessionTermsRecord(profile.policy, profile.policy_arns, body.tags)
    terms = session_terms(asked, version=region.version) or asked
    principal = certificate_holder(certificate.anchor_arn)
    subject = Subject(principal, Budget(region.version), tags=body.tags).under(guardrail_of(state, region))
    sender, role = Sender(region.region, now, caller, None, state), named_role(state, region, body.role_arn)
    request, decision = decide_certificate_login(
        subject,
        role,
        arn=body.role_arn,
        session=session,
        source_identity=certificate.source_identity,
        context_with=lambda values: context_of(lambda: sender, of_request=values),
    )
    if not decision.allowed:
        raise denial(request, decision)
    role, seconds = cast(RoleRecord, role), min(body.seconds or profile.seconds, profile.seconds)
    if seconds > role.session_seconds_max:
        raise ValidationException("The requested DurationSeconds exceeds the MaxSessionDuration set for this role.")
    # The inline policy was checked with the profile. A managed one may have been deleted since.
    check_session_policies(state, region.version, role.account, SessionTermsRecord("", profile.policy_arns))
    return Login(anchor, profile, role, session, seconds, terms)


def _accepting_anchor(
    state: StateReader, region: RegionRecord, now: ClusterTime, caller: Caller, body: CreateSession
) -> AnchorRecord:
    """The chain was verified against an older state, which a command in between may have revoked."""
    check_field(1 <= len(body.entries) <= wire.INTERMEDIATES_MAX + 2, "chain")
    anchor = ANCHORS.load(state, caller.account, ANCHORS.id_in(region, caller.account, body.certificate.anchor_arn))
    if anchor is None or all(one.key != body.authority for one in anchor.bundle.authorities):
        raise AccessDeniedException(UNTRUSTED_TEXT)
    if now > body.chain_expires:
        raise AccessDeniedException("The certificate or one of its CAs has expired")
    check_anchor(state, anchor, body.entries)
    return anchor


def check_anchor(state: StateReader, anchor: AnchorRecord, entries: Sequence[bytes]) -> None:
    """Raises AccessDeniedException if the anchor is disabled, or one of its CRLs has one of a chain's entries."""
    if not anchor.enabled:
        raise AccessDeniedException("The trust anchor is disabled")
    for crl in (CRLS.load(state, anchor.account, crl_id) for crl_id in anchor.crls):
        for place, entry in enumerate(entries):
            if crl is not None and crl.enabled and entry in crl.revocations:
                what = "A CA in the certificate's chain" if place else "The certificate"
                raise AccessDeniedException(f"{what} is revoked by the CRL {crl.id}")


HANDLERS: Final[Handlers] = {CreateSession: create_session}
