"""Handlers that list and revoke an account's sessions. AWS has no such operations."""

from typing import Final

from keycluster.cluster.schema.identities import still_stands
from keycluster.cluster.schema.identity_commands import RevokeRoleSessions
from keycluster.cluster.schema.records import Table, load_access_key
from keycluster.cluster.schema.sessions import SINCE, account_session_row, load_migration
from keycluster.cluster.state_machine.describe_identities import session_description
from keycluster.cluster.wire import access
from keycluster.cluster.wire.errors import KMSInternalException, UnsupportedOperationException
from keycluster.node.operations.framework.invocation import Invocation
from keycluster.node.operations.handlers.iam_pages import PAGE_MAX
from keycluster.node.operations.handlers.identity_reads import find_role

ACCESS_KEY_ID_CHARACTERS: Final = 20


def list_role_sessions(call: Invocation, request: access.ListRoleSessionsRequest) -> access.ListRoleSessionsResponse:
    """Lists sessions, reading at most `PAGE_MAX` rows. Expired and revoked sessions are left out, so a page may be
    short or empty."""
    view, account, region = call.node.view, call.caller.account, call.node.region_record
    role_id = ""
    if request.role_name is None:
        call.authorise_on(f"arn:{region.partition}:iam::{account}:role/")
    else:
        role_id = find_role(call, request.role_name).unique_id
    if region.version < SINCE:
        raise UnsupportedOperationException(
            "Listing sessions requires all nodes of the region to be upgraded: see `keycluster status`"
        )
    now = call.node.consensus.cluster_time()
    if now is None:
        raise KMSInternalException("This node doesn't know the time yet. Try another node of the region.")
    if load_migration(view) is not None:
        raise KMSInternalException("The region is still indexing the sessions from before its upgrade: try again")
    limit, start = min(request.limit or PAGE_MAX, PAGE_MAX), account_session_row(account)
    after = None if request.marker is None else start + request.marker.encode()
    rows = view.scan(Table.ACCOUNT_SESSIONS, prefix=account_session_row(account, role_id), after=after, limit=limit + 1)
    found = (load_access_key(view, row[-ACCESS_KEY_ID_CHARACTERS:].decode()) for row, _ in rows[:limit])
    live = [session for session in found if session and session.expires > now and still_stands(view, session)]
    return access.ListRoleSessionsResponse(
        sessions=tuple(session_description(view, session) for session in live),
        next_marker=rows[limit - 1][0].removeprefix(start).decode() if len(rows) > limit else None,
    )


def revoke_role_sessions(call: Invocation, request: access.RevokeRoleSessionsRequest) -> RevokeRoleSessions:
    return RevokeRoleSessions(request.role_name or "", request.access_key_id or "")
