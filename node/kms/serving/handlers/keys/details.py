"""The parts of a key that an access review needs, for `SearchKeys`."""

from typing import Final

from keycluster.cluster.authorisation.policy import default_policy
from keycluster.cluster.authorisation.principal_names import current_arns, shown_principal
from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.schema.keys.grants import GrantRecord, grants_of, operation_names
from keycluster.cluster.schema.keys.last_use import load_key_use
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.multi_region.records import key_type
from keycluster.cluster.state_machine.keys.descriptions import unix_seconds
from keycluster.cluster.wire.access import GrantSummary, KeyDetails
from keycluster.node.kms.serving.framework.invocation import Invocation

DETAIL_ACTIONS: Final = (
    "kms:GetKeyPolicy",
    "kms:ListGrants",
    "kms:GetKeyRotationStatus",
    "kms:ListKeyRotations",
    "kms:GetKeyLastUsage",
)
"""The actions that would reveal the same."""
GRANTS_MAX: Final = 8


def key_details(call: Invocation, key: KeyRecord) -> KeyDetails:
    view, region = call.node.view, call.node.region_record
    grants = grants_of(view, key.key_id, limit=GRANTS_MAX + 1)
    uses = (load_key_use(view, key.key_id), call.node.uses.last(key_arn(region, key.account, key.key_id)))
    return KeyDetails(
        policy=key.policy or default_policy(key.account, region.partition),
        principals=current_arns(view, key.policy_names),
        grants=tuple(_summary(call, grant) for grant in grants[:GRANTS_MAX] if grant.counts),
        has_more_grants=len(grants) > GRANTS_MAX,
        multi_region_key_type=key_type(key),
        is_rotating=key.rotation_next is not None,
        material_date=unix_seconds(key.current.created) if key.backing_keys else None,
        last_used_date=max((unix_seconds(use.time) for use in uses if use), default=None),
    )


def _summary(call: Invocation, grant: GrantRecord) -> GrantSummary:
    return GrantSummary(
        grantee=shown_principal(call.node.view, grant.grantee.name, grant.grantee.identity),
        operations=operation_names(grant.operations),
        is_constrained=bool(grant.constraints.context) or grant.constraints.exact,
    )
