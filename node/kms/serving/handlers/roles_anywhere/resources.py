"""Request handlers for trust anchors, profiles and CRLs."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final
from uuid import UUID

from keycluster.cluster.authorisation.request_context import request_tags
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.iam.identities import HOUR_S
from keycluster.cluster.schema.records import Table, decode_record
from keycluster.cluster.schema.roles_anywhere import resources as commands
from keycluster.cluster.schema.roles_anywhere.records import (
    ANCHORS,
    CRLS,
    PROFILES,
    AnchorRecord,
    Bundle,
    Kind,
    ResourceRecord,
    Revocations,
    resource_row,
)
from keycluster.cluster.state_machine.iam.tag_rules import stored_tags, wire_tags
from keycluster.cluster.state_machine.roles_anywhere.descriptions import (
    anchor_description,
    crl_description,
    profile_description,
)
from keycluster.cluster.state_machine.roles_anywhere.targets import Targets
from keycluster.cluster.wire import rolesanywhere as wire
from keycluster.cluster.wire.errors import ValidationException
from keycluster.node.kms.serving.certificates.chains import read_bundle
from keycluster.node.kms.serving.certificates.crls import read_crl
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.slow import Cost, in_thread
from keycluster.node.kms.serving.handlers.iam.aws_policy_names import check_known
from keycluster.node.kms.serving.handlers.iam.sessions import retryable_unless
from keycluster.node.kms.serving.handlers.restrictions import refuse_void_restrictions
from keycluster.node.kms.serving.handlers.roles_anywhere.logins import known_time


def _targets(call: Invocation) -> Targets:
    return Targets(call.node.view, call.node.region_record, call.caller.account, call.authorise_on)


def _new_id(call: Invocation) -> str:
    return str(UUID(bytes=call.node.entropy.random_bytes(16), version=4))


def _page[R: ResourceRecord](call: Invocation, kind: Kind[R], request: wire.ListRequest) -> tuple[list[R], str | None]:
    call.authorise_on("*")
    account, limit = call.caller.account, min(request.page_size or wire.PAGE_MAX, wire.PAGE_MAX)
    after = resource_row(account, request.next_token) if request.next_token else None
    rows = call.node.view.scan(kind.table, prefix=resource_row(account), after=after, limit=limit + 1)
    found = [decode_record(row, kind.record) for _, row in rows[:limit]]
    return found, found[-1].id if rows[limit:] else None


def _by_id(command: Callable[[str], Body], field: str) -> Handler:
    def handle(_call: Invocation, request: Any) -> Body:
        return command(getattr(request, field))

    return handle


# Trust anchors.


def create_anchor(call: Invocation, request: wire.CreateTrustAnchorRequest) -> commands.CreateTrustAnchor:
    tags, bundle = stored_tags(request.tags), _bundle(call, request.source)
    return commands.CreateTrustAnchor(_new_id(call), request.name, bool(request.enabled), tags, bundle)


def update_anchor(call: Invocation, request: wire.UpdateTrustAnchorRequest) -> commands.UpdateTrustAnchor:
    bundle = None if request.source is None else _bundle(call, request.source)
    return commands.UpdateTrustAnchor(request.trust_anchor_id, request.name, bundle)


def _bundle(call: Invocation, source: wire.AnchorSource) -> Bundle:
    if (pem := source.source_data.x509_certificate_data) is None:
        raise ValidationException("The source needs x509CertificateData: AWS Private CA is not supported")
    return read_bundle(pem, known_time(call))


def get_anchor(call: Invocation, request: wire.TrustAnchorRequest) -> wire.TrustAnchorResponse:
    anchor = _targets(call).find(ANCHORS, request.trust_anchor_id)
    return wire.TrustAnchorResponse(trust_anchor=anchor_description(call.node.region_record, anchor))


def list_anchors(call: Invocation, request: wire.ListRequest) -> wire.ListTrustAnchorsResponse:
    found, token = _page(call, ANCHORS, request)
    described = tuple(anchor_description(call.node.region_record, one) for one in found)
    return wire.ListTrustAnchorsResponse(trust_anchors=described, next_token=token)


# Profiles.


def create_profile(call: Invocation, request: wire.CreateProfileRequest) -> commands.CreateProfile:
    _check_policies(call, request)
    return commands.CreateProfile(
        id=_new_id(call),
        name=request.name,
        enabled=bool(request.enabled),
        tags=stored_tags(request.tags),
        role_arns=request.role_arns,
        seconds=request.duration_seconds or HOUR_S,
        accepts_session_name=bool(request.accept_role_session_name),
        policy=request.session_policy or "",
        policy_arns=request.managed_policy_arns or (),
    )


def update_profile(call: Invocation, request: wire.UpdateProfileRequest) -> commands.UpdateProfile:
    _check_policies(call, request)
    return commands.UpdateProfile(
        id=request.profile_id,
        name=request.name,
        role_arns=request.role_arns,
        seconds=request.duration_seconds,
        accepts_session_name=request.accept_role_session_name,
        policy=request.session_policy,
        policy_arns=request.managed_policy_arns,
    )


def _check_policies(call: Invocation, request: wire.CreateProfileRequest | wire.UpdateProfileRequest) -> None:
    refuse_void_restrictions(call, request.session_policy, PolicyKind.IDENTITY)
    for arn in request.managed_policy_arns or ():
        check_known(arn)


def get_profile(call: Invocation, request: wire.ProfileRequest) -> wire.ProfileResponse:
    profile = _targets(call).find(PROFILES, request.profile_id)
    return wire.ProfileResponse(profile=profile_description(call.node.region_record, profile))


def list_profiles(call: Invocation, request: wire.ListRequest) -> wire.ListProfilesResponse:
    found, token = _page(call, PROFILES, request)
    described = tuple(profile_description(call.node.region_record, one) for one in found)
    return wire.ListProfilesResponse(profiles=described, next_token=token)


# Certificate revocation lists. Their handlers read the anchor, so they authorise the caller before `apply` does.


def import_crl(call: Invocation, request: wire.ImportCrlRequest) -> commands.ImportCrl:
    tags, arn = stored_tags(request.tags), request.trust_anchor_arn
    with retryable_unless(call.node.consensus.may_serve()):
        call.authorise_on("*", request_tags(tags))
        revocations = _revocations(call, request.crl_data, _targets(call).referenced(ANCHORS, arn))
    is_enabled = request.enabled is not False
    return commands.ImportCrl(_new_id(call), request.name, is_enabled, tags, arn, request.crl_data, revocations)


def update_crl(call: Invocation, request: wire.UpdateCrlRequest) -> commands.UpdateCrl:
    if request.crl_data is None:
        return commands.UpdateCrl(request.crl_id, request.name, None, None)
    targets = _targets(call)
    with retryable_unless(call.node.consensus.may_serve()):
        crl = targets.find(CRLS, request.crl_id)
        anchor = targets.referenced(ANCHORS, ANCHORS.arn(targets.region, crl.account, crl.anchor))
        return commands.UpdateCrl(crl.id, request.name, request.crl_data, _revocations(call, request.crl_data, anchor))


def _revocations(call: Invocation, file: bytes, anchor: AnchorRecord) -> Revocations:
    pem = anchor.bundle.pem
    return in_thread(call, (read_crl, pem), Cost.POLICIES, partial(read_crl, file, pem, known_time(call)))


def get_crl(call: Invocation, request: wire.CrlRequest) -> wire.CrlResponse:
    crl = _targets(call).find(CRLS, request.crl_id)
    file = call.node.view.get(Table.CRL_FILES, resource_row(crl.account, crl.id))
    return wire.CrlResponse(crl=crl_description(call.node.region_record, crl, file))


def list_crls(call: Invocation, request: wire.ListRequest) -> wire.ListCrlsResponse:
    found, token = _page(call, CRLS, request)
    described = tuple(crl_description(call.node.region_record, one) for one in found)
    return wire.ListCrlsResponse(crls=described, next_token=token)


# Tags.


def tag_resource(_call: Invocation, request: wire.TagResourceRequest) -> commands.TagCertificateResource:
    return commands.TagCertificateResource(request.resource_arn, stored_tags(request.tags))


def untag_resource(_call: Invocation, request: wire.UntagResourceRequest) -> commands.UntagCertificateResource:
    return commands.UntagCertificateResource(request.resource_arn, request.tag_keys)


def list_tags(call: Invocation, request: wire.ListTagsForResourceRequest) -> wire.ListTagsForResourceResponse:
    _, resource = _targets(call).find_by_arn(request.resource_arn)
    return wire.ListTagsForResourceResponse(tags=wire_tags(resource.tags))


HANDLERS: Final[dict[str, Handler]] = {
    "rolesanywhere:CreateTrustAnchor": create_anchor,
    "rolesanywhere:GetTrustAnchor": get_anchor,
    "rolesanywhere:ListTrustAnchors": list_anchors,
    "rolesanywhere:UpdateTrustAnchor": update_anchor,
    "rolesanywhere:EnableTrustAnchor": _by_id(commands.EnableTrustAnchor, "trust_anchor_id"),
    "rolesanywhere:DisableTrustAnchor": _by_id(commands.DisableTrustAnchor, "trust_anchor_id"),
    "rolesanywhere:DeleteTrustAnchor": _by_id(commands.DeleteTrustAnchor, "trust_anchor_id"),
    "rolesanywhere:CreateProfile": create_profile,
    "rolesanywhere:GetProfile": get_profile,
    "rolesanywhere:ListProfiles": list_profiles,
    "rolesanywhere:UpdateProfile": update_profile,
    "rolesanywhere:EnableProfile": _by_id(commands.EnableProfile, "profile_id"),
    "rolesanywhere:DisableProfile": _by_id(commands.DisableProfile, "profile_id"),
    "rolesanywhere:DeleteProfile": _by_id(commands.DeleteProfile, "profile_id"),
    "rolesanywhere:ImportCrl": import_crl,
    "rolesanywhere:GetCrl": get_crl,
    "rolesanywhere:ListCrls": list_crls,
    "rolesanywhere:UpdateCrl": update_crl,
    "rolesanywhere:EnableCrl": _by_id(commands.EnableCrl, "crl_id"),
    "rolesanywhere:DisableCrl": _by_id(commands.DisableCrl, "crl_id"),
    "rolesanywhere:DeleteCrl": _by_id(commands.DeleteCrl, "crl_id"),
    "rolesanywhere:TagResource": tag_resource,
    "rolesanywhere:UntagResource": untag_resource,
    "rolesanywhere:ListTagsForResource": list_tags,
}
