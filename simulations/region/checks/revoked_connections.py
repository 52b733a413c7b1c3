"""Checks that the connections of a revoked access key hold no resources once a node has applied the revocation."""

from collections.abc import Callable
from typing import Final

from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.standing import still_stands
from keycluster.cluster.schema.records import StateReader
from keycluster.node.kms.request_server import RequestServer

CHECKER: Final = "withdrawals"


def look_at_connections(server: RequestServer, state: StateReader, found: Callable[[str, str], None]) -> None:
    """Reports revoked access keys that still have connections counted at `server`. Called in the step in which its node
    applied a change to access keys."""
    for api in (server.native, server.aws):
        for access_key_id in filter(None, api.connections.access_keys):  # A linked region has no access key.
            record = load_access_key(state, access_key_id)
            if record is None or not record.active or not still_stands(state, record):
                found(CHECKER, f"{server.context.node}: {access_key_id} is withdrawn, and its connections still count")
