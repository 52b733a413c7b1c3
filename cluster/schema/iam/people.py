"""People: the subjects of identity tokens, whom an operator can revoke (docs/internals/decisions/operators.md)."""

from hashlib import sha256
from typing import Final

from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, WebIdentity
from keycluster.cluster.schema.records import Record, StateReader, Table, load
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire.errors import AccessDeniedException

PERSON_PREFIX: Final = "PERSON"


class PersonRecord(Record, frozen=True):
    """A person who has signed on as an operator, or whom an operator has revoked."""

    issuer: str
    subject: str
    name: str = ""  # From the latest token. Only for display: a person may be able to choose it.
    bindings: tuple[str, ...] = ()  # The names of those that the person has used.
    last_login: ClusterTime = ClusterTime(0)
    revoked: ClusterTime = ClusterTime(0)

    @property
    def id(self) -> str:
        return person_id(self.issuer, self.subject)


def person_id(issuer: str, subject: str) -> str:
    """It has the form of an access key id, so that it can stand in a session's sources and a grant's origin."""
    return PERSON_PREFIX + sha256(f"{issuer}\n{subject}".encode()).hexdigest()[:32].upper()


def person_of_token(token: WebIdentity) -> str:
    return person_id(token.issuer, "".join(token.values("sub")))


def person_behind(access_key: AccessKeyRecord | None) -> str:
    """Returns the id of the person whose login led to the credential, also through others. Empty if none did."""
    if access_key is None:
        return ""
    sources = () if access_key.origin is None else access_key.origin.sources
    return next((source for source in sources if source.startswith(PERSON_PREFIX)), access_key.person)


def load_person(state: StateReader, person: str) -> PersonRecord | None:
    return load(state, Table.PEOPLE, person.encode(), PersonRecord)


def is_person_revoked(state: StateReader, token: WebIdentity) -> bool:
    person = load_person(state, person_of_token(token))
    return person is not None and bool(person.revoked)


def check_not_revoked(state: StateReader, token: WebIdentity) -> None:
    """Rule O6. The provider may go on signing tokens for somebody who has left."""
    if is_person_revoked(state, token):
        raise AccessDeniedException("An operator has revoked the access of this token's subject")
