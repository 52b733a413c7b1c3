"""Applies the revocation of the grants that came from one access key."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.keys.grant_origins import REVOKED_ORIGINS_MAX, RevokeGrantsMadeBy
from keycluster.cluster.schema.keys.grants import load_grant
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.schema.records import ONLY_ROW, Table, store
from keycluster.cluster.state_machine.keys.grants import drop_grant, parse_grant_id
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.wire import admin

ACCESS_KEY_ID_CHARACTERS_MAX: Final = 128


def revoke_grants_made_by(transition: Transition, body: RevokeGrantsMadeBy) -> admin.RevokeGrantsMadeByResponse:
    check_field(len(body.grant_ids) <= admin.REVOKED_GRANTS_MAX, "list of grants")
    if not body.grant_ids:
        _end_delegation(transition, body.access_key_id)
    key, revoked = load_key(transition.state, body.key_id), []
    if key is not None:  # A deleted key's grants no longer count towards its quota, and ticks delete them.
        for grant_id in body.grant_ids:
            grant = load_grant(transition.state, key.key_id, parse_grant_id(grant_id))
            if grant is not None and body.access_key_id in grant.origin:
                drop_grant(transition, grant)
                revoked.append(grant_id)
                transition.changed = transition.arn(key)
    return admin.RevokeGrantsMadeByResponse(grant_ids=tuple(revoked))


def _end_delegation(transition: Transition, access_key_id: str) -> None:
    check_field(len(access_key_id) <= ACCESS_KEY_ID_CHARACTERS_MAX, "access key id")
    others = (one for one in transition.region.revoked_origins if one[0] != access_key_id)
    latest = (*others, (access_key_id, transition.now))[-REVOKED_ORIGINS_MAX:]
    transition.region = replace(transition.region, revoked_origins=latest)
    store(transition.state, Table.REGION, ONLY_ROW, transition.region)


HANDLERS: Final[Handlers] = {RevokeGrantsMadeBy: revoke_grants_made_by}
