"""Finds the role sessions that an access key started, and the sessions chained from those."""

from collections.abc import Sequence

from keycluster.cluster.schema.iam.identities import SESSION_KEY_PREFIX
from keycluster.node.audit_tools.reading.files import Reporter, TrailFile, read_each
from keycluster.node.audit_tools.reading.query import Query, matching_records

_ASSUME_ROLE = Query(operation="sts:AssumeRole")


def sessions_started_by(access_key_id: str, files: Sequence[TrailFile], reporter: Reporter) -> frozenset[str]:
    """Returns the sessions' access key ids. A chain can be arbitrarily old, so `files` should cover the whole trail.

    Files aren't in causal order: another node may deliver a session's start after its first use.
    """
    first = access_key_id.upper()
    started: dict[str, set[str]] = {}
    for _, records in read_each(files, lambda file, content: matching_records(_ASSUME_ROLE, file, content), reporter):
        for record in records:
            parent, response = record.event.user_identity.access_key_id.upper(), record.event.response_elements
            may_be_in_chain = parent == first or parent.startswith(SESSION_KEY_PREFIX)
            if may_be_in_chain and response is not None and response.credentials is not None:
                started.setdefault(parent, set()).add(response.credentials.access_key_id)
    found: set[str] = set()
    waiting = [first]
    while waiting:
        children = started.pop(waiting.pop(), ())
        found.update(children)
        waiting += children
    return frozenset(found - {""})
