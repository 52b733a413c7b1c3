"""The catalogue of operations and commands, collected from the subjects' declarations (`declaration.py`).

Every layer reads the same entry. A node's dispatcher and `apply` enforce it; client methods, wire types and the table
in api.md are generated from it (`make api`). `CreateKey` has the types `CreateKeyRequest` and `CreateKeyResponse`,
and the client's method is called `create_key`.

Sources: the API references of AWS KMS, AWS IAM (2010-05-08) and AWS STS (2011-06-15).
"""

from typing import Final

from keycluster.cluster.invariant import require
from keycluster.cluster.schema.accounts import guardrail
from keycluster.cluster.schema.accounts import lifecycle as account_lifecycle
from keycluster.cluster.schema.audit import digests, journal, lookup, spools, usage, verification
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.iam import (
    absent_resources,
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
    simulation,
    user_role_policy_tags,
    users,
)
from keycluster.cluster.schema.iam import access_keys as iam_access_keys
from keycluster.cluster.schema.key_stores import hsm_clusters, stores
from keycluster.cluster.schema.keys import (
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
    tags,
    take_back,
)
from keycluster.cluster.schema.keys import rotation as key_rotation
from keycluster.cluster.schema.multi_region import comparisons, links, replicas, reports
from keycluster.cluster.schema.region import access_keys as region_access_keys
from keycluster.cluster.schema.region import (
    archive,
    backups,
    clock,
    copies,
    custody,
    dry_runs,
    founding,
    members,
    operator_sessions,
    operators,
    public_address,
    quotas,
    restore,
    settings,
    status,
)
from keycluster.cluster.schema.region import rotation as region_rotation
from keycluster.cluster.schema.replay import revocations
from keycluster.cluster.schema.roles_anywhere import logins as certificate_logins
from keycluster.cluster.schema.roles_anywhere import resources as certificate_resources
from keycluster.cluster.schema.thefts import bulk_changes, containment
from keycluster.cluster.schema.thefts import items as theft_items

DECLARATIONS: Final = (
    *encryption.DECLARATIONS,
    *asymmetric.DECLARATIONS,
    *macs.DECLARATIONS,
    *lifecycle.DECLARATIONS,
    *search.DECLARATIONS,
    *aliases.DECLARATIONS,
    *tags.DECLARATIONS,
    *policies.DECLARATIONS,
    *access_analysis.DECLARATIONS,
    *grants.DECLARATIONS,
    *grant_origins.DECLARATIONS,
    *key_rotation.DECLARATIONS,
    *material_states.DECLARATIONS,
    *imports.DECLARATIONS,
    *last_use.DECLARATIONS,
    *stores.DECLARATIONS,
    *hsm_clusters.DECLARATIONS,
    *replicas.DECLARATIONS,
    *reports.DECLARATIONS,
    *links.DECLARATIONS,
    *comparisons.DECLARATIONS,
    *users.DECLARATIONS,
    *iam_access_keys.DECLARATIONS,
    *roles.DECLARATIONS,
    *groups.DECLARATIONS,
    *instance_profiles.DECLARATIONS,
    *inline_policies.DECLARATIONS,
    *managed_policies.DECLARATIONS,
    *attachments.DECLARATIONS,
    *boundaries.DECLARATIONS,
    *user_role_policy_tags.DECLARATIONS,
    *sessions.DECLARATIONS,
    *oidc_providers.DECLARATIONS,
    *certificate_resources.DECLARATIONS,
    *certificate_logins.DECLARATIONS,
    *issuers.DECLARATIONS,
    *services.DECLARATIONS,
    *organisations.DECLARATIONS,
    *simulation.DECLARATIONS,
    *absent_resources.DECLARATIONS,
    *lookup.DECLARATIONS,
    *usage.DECLARATIONS,
    *verification.DECLARATIONS,
    *digests.DECLARATIONS,
    *spools.DECLARATIONS,
    *journal.DECLARATIONS,
    *founding.DECLARATIONS,
    *status.DECLARATIONS,
    *members.DECLARATIONS,
    *region_access_keys.DECLARATIONS,
    *custody.DECLARATIONS,
    *account_lifecycle.DECLARATIONS,
    *guardrail.DECLARATIONS,
    *copies.DECLARATIONS,
    *operators.DECLARATIONS,
    *operator_sessions.DECLARATIONS,
    *quotas.DECLARATIONS,
    *clock.DECLARATIONS,
    *backups.DECLARATIONS,
    *archive.DECLARATIONS,
    *take_back.DECLARATIONS,
    *public_address.DECLARATIONS,
    *settings.DECLARATIONS,
    *dry_runs.DECLARATIONS,
    *restore.DECLARATIONS,
    *region_rotation.DECLARATIONS,
    *containment.DECLARATIONS,
    *bulk_changes.DECLARATIONS,
    *theft_items.DECLARATIONS,
    *revocations.DECLARATIONS,
)
OPERATIONS: Final = {one.name: one.operation for one in DECLARATIONS if one.operation is not None}
"""Every operation that is served, by name."""
COMMANDS: Final = {one.command.body: one.command for one in DECLARATIONS if one.command is not None}
"""Every command, by the type of its body."""
AUDITED_WRITES: Final = {one.name: one.restore for one in DECLARATIONS if one.restore is not None}
"""The treatment after a restore of every write that the audit trail can contain, by its name there."""
CUSTODY_EVENTS: Final = frozenset(one.event for one in COMMANDS.values() if one.custody)
"""The audit trail's names for the writes that affect custody."""

require(len({one.name for one in DECLARATIONS}) == len(DECLARATIONS), "an operation or command is declared twice")
for _body in Body.__subclasses__():
    require(_body in COMMANDS, f"the command {_body.__name__} isn't declared")
