"""`keycluster iam session …`: lists and revokes the account's sessions."""

import argparse

from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import Output, when
lazy from keycluster import KeyClient
lazy from keycluster.cluster.wire.access import RoleSession


def list_sessions(options: argparse.Namespace, output: Output) -> None:
    async def act(client: KeyClient) -> list[RoleSession]:
        pages = client.paginate(client.list_role_sessions, role_name=role_name(options.role))
        return [session async for page in pages for session in page.sessions]

    sessions = sorted(with_client(options, act), key=lambda session: session.created)
    rows = [
        [
            session.access_key_id,
            f"{session.role_name}/{session.session_name}" if session.role_name else "(GetSessionToken)",
            session.started_by or "unknown",
            session.source_access_key_id or "-",
            when(session.created),
            when(session.expires),
        ]
        for session in sessions
    ]
    heads = ["ACCESS KEY", "ROLE/SESSION", "STARTED BY", "WITH ACCESS KEY", "CREATED", "EXPIRES"]
    output.table(heads, rows, value={"Sessions": sessions})


def revoke(options: argparse.Namespace, output: Output) -> None:
    role, access_key_id = role_name(options.role), options.access_key_id
    answer = with_client(
        options, lambda client: client.revoke_role_sessions(role_name=role, access_key_id=access_key_id)
    )
    if access_key_id:
        owner = answer.user_arn or answer.role_arn
        lines = [f"revoked session {access_key_id} of {owner}, and all sessions chained from it"]
    else:
        lines = [f"revoked all sessions of {answer.role_arn}, and all sessions chained from them"]
    callers = "its long-term access keys" if answer.user_arn else "callers that the role trusts"
    lines.append(f"{callers} can start new sessions")
    output.result(answer, lines=lines)


def role_name(role: str | None) -> str | None:
    """Accepts `role/NAME`, as other commands do. An ARN is passed on and rejected: it may be another account's."""
    return role.rpartition("/")[2] if role and role.startswith("role/") else role
