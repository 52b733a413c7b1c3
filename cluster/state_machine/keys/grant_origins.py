"""Applies the revocation of the grants that came from one access key."""

from typing import Final

from keycluster.cluster.schema.keys.grant_origins import RevokeGrantsMadeBy
from keycluster.cluster.schema.keys.grants import load_grant
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.state_machine.keys.grants import drop_grant, parse_grant_id
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.wire import admin


def revoke_grants_made_by(transition: Transition, body: RevokeGrantsMadeBy) -> admin.RevokeGrantsMadeByResponse:
    check_field(len(body.grant_ids) <= admin.REVOKED_GRANTS_MAX, "list of grants")
    key, revoked = load_key(transition.state, body.key_id), []
    if key is not None:  # A deleted key's grants no longer count towards its quota, and ticks delete them.
        for grant_id in body.grant_ids:
            grant = load_grant(transition.state, key.key_id, parse_grant_id(grant_id))
            if grant is not None and body.access_key_id in grant.origin:
                drop_grant(transition, grant)
                revoked.append(grant_id)
                transition.changed = transition.arn(key)
    return admin.RevokeGrantsMadeByResponse(grant_ids=tuple(revoked))


HANDLERS: Final[Handlers] = {RevokeGrantsMadeBy: revoke_grants_made_by}
