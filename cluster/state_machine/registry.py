"""Collects the handlers of all commands."""

from typing import Final

from keycluster.cluster.schema.declaration import handler_table
from keycluster.cluster.schema.operations import COMMANDS
from keycluster.cluster.schema.region.founding import FoundRegion
from keycluster.cluster.state_machine.accounts import erasure, guardrail
from keycluster.cluster.state_machine.accounts import lifecycle as account_lifecycle
from keycluster.cluster.state_machine.audit import digests, journal, spools
from keycluster.cluster.state_machine.iam import access_keys as iam_access_keys
from keycluster.cluster.state_machine.iam import (
    attachments,
    boundaries,
    groups,
    inline_policies,
    instance_profiles,
    issuers,
    managed_policies,
    oidc_providers,
    organisations,
    roles,
    services,
    sessions,
    user_role_policy_tags,
    users,
)
from keycluster.cluster.state_machine.key_stores import hsm_clusters, stores
from keycluster.cluster.state_machine.keys import (
    aliases,
    grant_origins,
    grants,
    imports,
    last_use,
    lifecycle,
    material_states,
    policies,
    tags,
    take_back,
)
from keycluster.cluster.state_machine.keys import rotation as key_rotation
from keycluster.cluster.state_machine.multi_region import links, receive, replicas
from keycluster.cluster.state_machine.region import access_keys as region_access_keys
from keycluster.cluster.state_machine.region import (
    archive,
    backups,
    clock,
    copies,
    custody,
    members,
    operator_sessions,
    operators,
    public_address,
    quotas,
    restore,
    time_correction,
)
from keycluster.cluster.state_machine.region import rotation as region_rotation
from keycluster.cluster.state_machine.replay import revocations
from keycluster.cluster.state_machine.roles_anywhere import logins as certificate_logins
from keycluster.cluster.state_machine.roles_anywhere import resources as certificate_resources
from keycluster.cluster.state_machine.thefts import bulk_changes, containment

HANDLERS: Final = handler_table(
    COMMANDS.keys() - {FoundRegion},  # It has no `Transition`, because no region exists yet.
    lifecycle.HANDLERS,
    aliases.HANDLERS,
    tags.HANDLERS,
    policies.HANDLERS,
    grants.HANDLERS,
    grant_origins.HANDLERS,
    key_rotation.HANDLERS,
    material_states.HANDLERS,
    imports.HANDLERS,
    last_use.HANDLERS,
    stores.HANDLERS,
    hsm_clusters.HANDLERS,
    replicas.HANDLERS,
    receive.HANDLERS,
    links.HANDLERS,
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
    oidc_providers.HANDLERS,
    certificate_resources.HANDLERS,
    certificate_logins.HANDLERS,
    issuers.HANDLERS,
    services.HANDLERS,
    organisations.HANDLERS,
    digests.HANDLERS,
    spools.HANDLERS,
    journal.HANDLERS,
    members.HANDLERS,
    region_access_keys.HANDLERS,
    custody.HANDLERS,
    account_lifecycle.HANDLERS,
    erasure.HANDLERS,
    copies.HANDLERS,
    operators.HANDLERS,
    operator_sessions.HANDLERS,
    guardrail.HANDLERS,
    quotas.HANDLERS,
    clock.HANDLERS,
    time_correction.HANDLERS,
    backups.HANDLERS,
    archive.HANDLERS,
    take_back.HANDLERS,
    public_address.HANDLERS,
    restore.HANDLERS,
    region_rotation.HANDLERS,
    containment.HANDLERS,
    bulk_changes.HANDLERS,
    revocations.HANDLERS,
)
