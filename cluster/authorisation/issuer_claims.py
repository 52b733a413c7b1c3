"""Checks a new policy's `ISSUER:sub` and `ISSUER:aud` keys against the region's registered issuers."""

from keycluster.cluster import features
from keycluster.cluster.policies import Document
from keycluster.cluster.policies.key_warnings import QUOTED_CHARACTERS_MAX, compiled_statements
from keycluster.cluster.schema.records import StateReader, Table
from keycluster.cluster.wire.errors import MalformedPolicyDocumentException


def is_registered(state: StateReader, issuer: str) -> bool:
    """`issuer` is a URL without its scheme, as in a condition key."""
    return state.get(Table.ISSUERS, f"https://{issuer}".encode()) is not None


def check_issuers(state: StateReader, document: Document, version: int) -> None:
    """Raises MalformedPolicyDocumentException if a restriction relies on a claim that no session can have.

    That is the rule for every unknown key: a Deny with a mistyped issuer would be stored, and never apply. A key that
    is taken back and a replayed revocation aren't checked, because a recovery must not fail for a deregistered issuer.
    """
    if version < features.REGISTERED_ISSUERS.since:
        return
    for number, (statement, _) in enumerate(compiled_statements(document), 1):
        for claim in statement.session_claims:
            if claim.is_relied_on and not is_registered(state, claim.issuer):
                raise MalformedPolicyDocumentException(
                    f"Statement {number}, element 'Condition': no request has \"{claim.key[:QUOTED_CHARACTERS_MAX]}\", "
                    f"because https://{claim.issuer[:QUOTED_CHARACTERS_MAX]} isn't a registered issuer. Compare the "
                    "spelling, the path's case and any final slash with the tokens' iss claim, or have an operator "
                    "register the issuer first."
                )
