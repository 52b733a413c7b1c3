"""The parts of `SimulateAccess` that concern IAM Roles Anywhere. The caller is authorised, and owns the anchors."""

from collections.abc import Iterable
from contextlib import suppress
from functools import partial

from cryptography import x509

from keycluster.cluster.authorisation.assuming import trust_policy_of
from keycluster.cluster.authorisation.request_context import NO_VALUES, Values
from keycluster.cluster.authorisation.simulated_request import SimulatedCaller, holder
from keycluster.cluster.policies.budget import SERVING
from keycluster.cluster.policies.trust import named_anchors
from keycluster.cluster.schema.iam.identities import load_role
from keycluster.cluster.schema.records import decode_record
from keycluster.cluster.schema.roles_anywhere.records import ANCHORS, PROFILES, Kind, ResourceRecord, resource_row
from keycluster.cluster.state_machine.roles_anywhere.logins import check_anchor
from keycluster.cluster.state_machine.roles_anywhere.targets import Targets
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire.arn import Arn
from keycluster.cluster.wire.errors import AccessDeniedException, ResourceNotFoundException, ValidationException
from keycluster.cluster.wire.rolesanywhere import INTERMEDIATES_MAX
from keycluster.node.kms.serving.certificates.chains import Untrusted, check_fit, reading, verify_chain
from keycluster.node.kms.serving.certificates.names import chain_entries, login_certificate, principal_tags
from keycluster.node.kms.serving.framework.invocation import Invocation
from keycluster.node.kms.serving.framework.slow import Cost, in_thread


def resource_target(call: Invocation, arn: str) -> tuple[str, Values]:
    """Returns the ARN and the condition values that a real request on a trust anchor, profile or CRL would have."""
    found: list[tuple[str, Values]] = []
    targets = Targets(call.node.view, call.node.region_record, call.caller.account, lambda *one: found.append(one))
    with suppress(ResourceNotFoundException):
        targets.find_by_arn(arn)
    return found[0] if arn.startswith("arn:") and found[0][0] != "*" else ("*", NO_VALUES)


def certificate_holder_for(call: Invocation, pem: str, role_arn: str, now: ClusterTime) -> SimulatedCaller:
    """Returns the principal that presents a certificate to the first trust anchor that accepts it.

    The anchors that the role trusts come first. Raises ValidationException with the causes if no login could reach the
    trust policy.
    """
    view, region, account = call.node.view, call.node.region_record, call.caller.account
    role = load_role(view, account, Arn.of(role_arn).name)
    trusted = () if role is None else named_anchors(trust_policy_of(role, SERVING).document)
    anchors = {ANCHORS.arn(region, account, one.id): one for one in _all(call, ANCHORS)}
    causes = []
    with reading("The certificate, which must be PEM,"):
        certificate, *intermediates = x509.load_pem_x509_certificates(pem.encode())
        try:
            check_fit(certificate, now)
        except AccessDeniedException as refusal:
            raise ValidationException(refusal.message) from None
        bundles = frozenset(one.bundle.pem for one in anchors.values())
        work = partial(_verify_with_each, certificate, intermediates[:INTERMEDIATES_MAX], bundles, now)
        outcomes = in_thread(call, bundles, Cost.ANALYSIS, work)
        for arn in sorted(anchors, key=lambda one: one not in trusted):
            try:
                if isinstance(entries := outcomes[anchors[arn].bundle.pem], Untrusted):
                    raise entries
                check_anchor(view, anchors[arn], entries)
            except (Untrusted, AccessDeniedException) as why:
                causes.append(f"{anchors[arn].name}: {why}")
                continue
            if not any(one.enabled and role_arn in one.role_arns for one in _all(call, PROFILES)):
                raise ValidationException("No profile that is enabled lists the role")
            tags = principal_tags(certificate)
            return holder(call.caller, login_certificate(certificate, arn, tags), tags)
    raise ValidationException(f"No trust anchor accepts the certificate. {'; '.join(causes[:5])}".rstrip())


def _verify_with_each(
    certificate: x509.Certificate, intermediates: list[x509.Certificate], bundles: Iterable[str], now: ClusterTime
) -> dict[str, tuple[bytes, ...] | Untrusted]:
    """Returns the chain's entries, or the cause, for each anchor's PEM. It takes as long as up to 50 logins."""
    outcomes: dict[str, tuple[bytes, ...] | Untrusted] = {}
    for pem in bundles:
        try:
            with reading("The certificate"):
                outcomes[pem] = chain_entries(verify_chain(certificate, intermediates, pem, now))
        except Untrusted as why:
            outcomes[pem] = why
    return outcomes


def _all[R: ResourceRecord](call: Invocation, kind: Kind[R]) -> list[R]:
    rows = call.node.view.scan(kind.table, prefix=resource_row(call.caller.account), limit=kind.most)
    return [decode_record(row, kind.record) for _, row in rows]
