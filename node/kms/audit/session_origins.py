"""Finds the callers that a session descends from, for its audit records. It runs once per session and process.

A chain of sessions may cross accounts. Each account may know only its own users and roles in the chain, and the
identity tokens and accounts that assumed its roles.
"""

from collections.abc import Iterator
from itertools import pairwise

from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, load_access_key
from keycluster.cluster.schema.iam.identities import IdentityKind, load_identity
from keycluster.cluster.schema.iam.issuers import issuer_name
from keycluster.cluster.schema.iam.sessions import is_role_session, sources_of
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.state_machine.iam.session_origin import SUBJECT_CHARACTERS_MAX
from keycluster.node.kms.audit.record import CERTIFICATE_USER, EarlierCaller


def earlier_callers(state: StateReader, region: RegionRecord, session: AccessKeyRecord) -> tuple[EarlierCaller, ...]:
    """Returns the callers in a session's chain, oldest first, apart from the role that it has just assumed."""
    callers: list[EarlierCaller] = []
    roles: list[EarlierCaller] = []  # Held back until a session shows who entered their account.
    previous: AccessKeyRecord | None = None
    for source in (*sources_of(session), session.access_key_id):
        key = session if source == session.access_key_id else load_access_key(state, source)
        if source.startswith(IdentityKind.ROLE.value):
            roles += _identity(state, region, source)
        elif key is not None and not key.expires:
            callers += _identity(state, region, key.identity, key.access_key_id)
        elif key is not None:
            if previous is not None and previous.account != key.account:
                # A search follows sessions by their AssumeRole records, which continue in the other account's trail.
                kind = "AssumedRole" if is_role_session(previous) else "IAMUser"
                callers.append(
                    EarlierCaller(previous.account, kind, previous.principal, previous.identity, previous.access_key_id)
                )
            # The chain has left these accounts, and their sessions, which named the caller, have been deleted.
            steps = pairwise((*(role.known_to for role in roles), key.account))
            callers += (EarlierCaller(left, "Unknown") for left, entered in steps if left != entered)
            callers += _outside_caller(key)
            callers += (role for role in roles if (role.identity, source) != (key.identity, session.access_key_id))
            roles, previous = [], key
    return tuple(dict.fromkeys(callers))


def _identity(
    state: StateReader, region: RegionRecord, unique_id: str, access_key_id: str = ""
) -> Iterator[EarlierCaller]:
    """Yields the user with this access key, or else the role. An account's root has no unique id."""
    if unique_id and (found := load_identity(state, unique_id)) is not None:
        kind, noun = ("IAMUser", "user") if access_key_id else ("Role", "role")
        arn = f"arn:{region.partition}:iam::{found.account}:{noun}{found.path or '/'}{found.name}"
        yield EarlierCaller(found.account, kind, arn, unique_id, access_key_id)


def _outside_caller(session: AccessKeyRecord) -> Iterator[EarlierCaller]:
    """Yields the other account, identity token or certificate with which the chain entered this account."""
    origin, account = session.origin, session.account
    if origin is None or not origin.started_by:  # A session from before region version 3.
        yield EarlierCaller(account, "Unknown")
    elif origin.certificate is not None:
        yield EarlierCaller(account, CERTIFICATE_USER, origin.certificate.name, origin.certificate.identity)
    elif origin.started_by.isdigit():
        yield EarlierCaller(account, "AWSAccount", origin.started_by)
    elif not origin.access_key_id:
        issuer = origin.sources[0]
        subject = origin.started_by.removeprefix(f"{issuer_name(issuer)}:")
        if is_token := subject != origin.started_by:
            yield EarlierCaller(account, "WebIdentityUser", subject, issuer)
        if not is_token or len(subject) >= SUBJECT_CHARACTERS_MAX:  # A search can't match a truncated subject.
            yield EarlierCaller(account, "Unknown")
