"""Collects the handlers of all operations, and finds their wire types: `CreateKey` takes a `CreateKeyRequest`."""

from typing import Final

from keycluster.cluster.authorisation.request_context import REQUEST_FIELDS, condition_fields, member_for
from keycluster.cluster.invariant import require
from keycluster.cluster.schema.declaration import handler_table
from keycluster.cluster.schema.operation import Operation, Plane, Service
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire import access, admin, iam, key_materials, nodes, rolesanywhere, sts, trail
from keycluster.cluster.wire import custody as custody_wire
from keycluster.cluster.wire import dry_runs as dry_run_wire
from keycluster.cluster.wire import hsm_clusters as hsm_wire
from keycluster.cluster.wire import operations as wire
from keycluster.node.kms.audit.record import IMPLIED_PARAMETERS, RESPONSE_FIELDS
from keycluster.node.kms.serving.handlers.accounts import dependents, descriptions, guardrail, statements
from keycluster.node.kms.serving.handlers.accounts import lifecycle as account_lifecycle
from keycluster.node.kms.serving.handlers.audit import digests, lookup, spools, usage, verification
from keycluster.node.kms.serving.handlers.iam import (
    absent_resources,
    attachments,
    authorization_details,
    boundaries,
    groups,
    identity_analysis,
    inline_policies,
    instance_profiles,
    issuers,
    managed_policies,
    oidc_providers,
    organisations,
    own_permissions,
    roles,
    services,
    session_claims,
    sessions,
    simulation,
    user_role_policy_tags,
    users,
)
from keycluster.node.kms.serving.handlers.iam import access_keys as iam_access_keys
from keycluster.node.kms.serving.handlers.key_stores import hsm_clusters, stores
from keycluster.node.kms.serving.handlers.keys import (
    access_analysis,
    aliases,
    asymmetric,
    encryption,
    grant_origins,
    grants,
    imports,
    last_use,
    lifecycle,
    macs,
    material_states,
    policies,
    search,
    tagged_keys,
    tags,
    take_back,
)
from keycluster.node.kms.serving.handlers.keys import rotation as key_rotation
from keycluster.node.kms.serving.handlers.multi_region import links, replicas
from keycluster.node.kms.serving.handlers.region import access_keys as region_access_keys
from keycluster.node.kms.serving.handlers.region import (
    archive,
    backups,
    clock,
    copies,
    custody,
    dry_runs,
    members,
    operator_sessions,
    operators,
    public_address,
    quotas,
    restore,
    status,
)
from keycluster.node.kms.serving.handlers.region import rotation as region_rotation
from keycluster.node.kms.serving.handlers.replay import revocations
from keycluster.node.kms.serving.handlers.roles_anywhere import logins as certificate_logins
from keycluster.node.kms.serving.handlers.roles_anywhere import resources as certificate_resources
from keycluster.node.kms.serving.handlers.thefts import bulk_changes, containment
from keycluster.node.kms.serving.handlers.thefts import items as theft_items

_IDENTITY: Final = {Service.IAM: iam, Service.STS: sts, Service.ROLES_ANYWHERE: rolesanywhere}
_NATIVE: Final = (admin, custody_wire, hsm_wire, access, key_materials, nodes, trail, dry_run_wire)
_OF_OPERATORS: Final = {name for name, operation in OPERATIONS.items() if operation.plane is Plane.OPERATOR}

HANDLERS: Final = handler_table(
    OPERATIONS.keys() - _OF_OPERATORS,
    dry_runs.HANDLERS,
    encryption.HANDLERS,
    asymmetric.HANDLERS,
    macs.HANDLERS,
    lifecycle.HANDLERS,
    search.HANDLERS,
    aliases.HANDLERS,
    tags.HANDLERS,
    tagged_keys.HANDLERS,
    policies.HANDLERS,
    access_analysis.HANDLERS,
    grants.HANDLERS,
    key_rotation.HANDLERS,
    material_states.HANDLERS,
    imports.HANDLERS,
    last_use.HANDLERS,
    stores.HANDLERS,
    hsm_clusters.HANDLERS,
    replicas.HANDLERS,
    users.HANDLERS,
    iam_access_keys.HANDLERS,
    roles.HANDLERS,
    groups.HANDLERS,
    instance_profiles.HANDLERS,
    inline_policies.HANDLERS,
    managed_policies.HANDLERS,
    attachments.HANDLERS,
    boundaries.HANDLERS,
    user_role_policy_tags.HANDLERS,
    sessions.HANDLERS,
    operator_sessions.HANDLERS,
    oidc_providers.HANDLERS,
    certificate_resources.HANDLERS,
    certificate_logins.HANDLERS,
    services.HANDLERS,
    session_claims.HANDLERS,
    simulation.HANDLERS,
    identity_analysis.HANDLERS,
    authorization_details.HANDLERS,
    own_permissions.HANDLERS,
    absent_resources.HANDLERS,
    lookup.HANDLERS,
    usage.HANDLERS,
    verification.HANDLERS,
    members.HANDLERS,
    theft_items.HANDLERS,
)
"""The handlers of the operations that accounts may call, by name."""
OPERATOR_HANDLERS: Final = handler_table(
    _OF_OPERATORS,
    replicas.OPERATOR_HANDLERS,
    links.OPERATOR_HANDLERS,
    issuers.OPERATOR_HANDLERS,
    services.OPERATOR_HANDLERS,
    organisations.OPERATOR_HANDLERS,
    digests.OPERATOR_HANDLERS,
    spools.OPERATOR_HANDLERS,
    status.OPERATOR_HANDLERS,
    members.OPERATOR_HANDLERS,
    region_access_keys.OPERATOR_HANDLERS,
    custody.OPERATOR_HANDLERS,
    account_lifecycle.OPERATOR_HANDLERS,
    descriptions.OPERATOR_HANDLERS,
    dependents.OPERATOR_HANDLERS,
    statements.OPERATOR_HANDLERS,
    guardrail.OPERATOR_HANDLERS,
    copies.OPERATOR_HANDLERS,
    operators.OPERATOR_HANDLERS,
    stores.OPERATOR_HANDLERS,
    quotas.OPERATOR_HANDLERS,
    clock.OPERATOR_HANDLERS,
    archive.OPERATOR_HANDLERS,
    grant_origins.OPERATOR_HANDLERS,
    take_back.OPERATOR_HANDLERS,
    public_address.OPERATOR_HANDLERS,
    backups.OPERATOR_HANDLERS,
    restore.OPERATOR_HANDLERS,
    region_rotation.OPERATOR_HANDLERS,
    theft_items.OPERATOR_HANDLERS,
    containment.OPERATOR_HANDLERS,
    bulk_changes.OPERATOR_HANDLERS,
    revocations.OPERATOR_HANDLERS,
)


def request_type(operation: Operation) -> type[wire.Shape]:
    return _type(operation, "Request")


def response_type(operation: Operation) -> type[wire.Shape]:
    return _type(operation, "Response")


def _type(operation: Operation, role: str) -> type[wire.Shape]:
    name = f"{operation.title}{role}"
    own = next((module for module in _NATIVE if hasattr(module, name)), None)
    module = _IDENTITY.get(operation.service) or (wire if operation.is_aws else own)
    found: type[wire.Shape] = getattr(module, name)
    return found


def _check_fields(operation: Operation) -> None:
    """Raises InvariantBroken if the declarations disagree with the fields of the operation's request or response."""
    named = {*operation.recorded, *operation.resources, *operation.refused} - IMPLIED_PARAMETERS
    unknown = named.difference(request_type(operation).__struct_fields__)
    unknown |= set(operation.shown).difference(response_type(operation).__struct_encode_fields__)
    require(not unknown, f"{operation.name} has no fields {unknown}")
    for field, names in RESPONSE_FIELDS.items():
        has_field = field in response_type(operation).__struct_fields__
        require(has_field == (operation.name in names), f"RESPONSE_FIELDS is wrong about {field} of {operation.name}")
    for action in filter(None, (operation.action, operation.destination_action)):
        # In both directions: a Deny on a condition key that the action doesn't declare would never apply.
        possible = {member_for(action, field) for field in REQUEST_FIELDS.values() if operation.aliases}
        declared = {*condition_fields(action).values()} - {""}
        require(
            declared == possible.intersection(request_type(operation).__struct_fields__),
            f"the condition keys of {action} don't match the fields of {operation.name}",
        )


for _operation in OPERATIONS.values():
    _check_fields(_operation)
