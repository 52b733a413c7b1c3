"""The rows, commands and operations for the issuers of identity tokens, and for the discovery of their keys.

Issuers belong to the region, and operators vouch for their keys. In every account, a role's trust policy decides which
of an issuer's tokens may assume the role.
"""

import re
from collections.abc import Iterator, Sequence
from hashlib import sha256
from typing import Annotated, Any, ClassVar, Final

import msgspec

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    SentBy,
    audited_internal,
    no_details,
    read,
    size_only,
    unaudited_internal,
    write,
)
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.schema.records import Record, StateReader, Table, decode_record, load
from keycluster.cluster.types import SECOND, AccountId, ClusterTime, LogIndex
from keycluster.cluster.versions import Since
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ExpiredTokenException, InvalidIdentityTokenException

ISSUERS_MAX: Final = 1_000  # Our own limit, per region. AWS allows 100 per account.
ISSUER_KEYS_MAX: Final = 32
ISSUER_AUDIENCES_MAX: Final = 100
TOKEN_SKEW_S: Final = 300
"""The clock skew allowed for an issuer. AWS, too, accepts identity tokens until five minutes after they expire."""
ISSUER_PATTERN: Final = re.compile(r"https://[a-z0-9.-]+(:[0-9]{1,5})?(/[A-Za-z0-9._~%!$&'()*+,;=:@/-]*)?", re.ASCII)
ISSUER_CHARACTERS_MAX: Final = 255


ALLOWED_HOSTS_MAX: Final = 10
CA_BYTES_MAX: Final = 32_768
BEARER_TOKEN_CHARACTERS_MAX: Final = 8_192
DOCUMENT_URL_CHARACTERS_MAX: Final = 512
FETCH_ERROR_CHARACTERS_MAX: Final = 512

DISCOVERY_MARK: Final = "discovery:"
"""The prefix of `discovery_digest`, which tells it from a key's fingerprint."""


class IssuerKey(Record, frozen=True):
    """One of the public keys by which an issuer's tokens are verified."""

    key_id: str  # The `kid` in a token's header. If empty, the key is tried for every token.
    public_key: bytes  # SubjectPublicKeyInfo, DER.
    algorithm: str = ""  # The only algorithm allowed with the key. If empty, any that fits the key type.


class IssuerRecord(Record, frozen=True):
    """An issuer of identity tokens: a Kubernetes cluster, or any other OpenID Connect provider."""

    url: str  # The `iss` claim of its tokens: https://…
    audiences: tuple[str, ...]  # A token must be addressed to at least one of these. AWS calls them client ids.
    keys: tuple[IssuerKey, ...]
    registered: ClusterTime

    @property
    def name(self) -> str:
        """The URL without its scheme, as used in the provider's ARN and in condition keys."""
        return issuer_name(self.url)


def issuer_name(url: str) -> str:
    return url.removeprefix("https://")


def unknown_issuer(url: str) -> InvalidIdentityTokenException:
    return InvalidIdentityTokenException(f"No OpenIDConnect provider found in your account for {url}")


def expired_token(now: ClusterTime, expires: ClusterTime) -> ExpiredTokenException:
    return ExpiredTokenException(
        f"Token expired: current date/time {now // SECOND} must be before the expiration date/time {expires // SECOND}"
    )


def issuer_arn(partition: str, account: AccountId, url: str) -> str:
    """Returns the ARN by which an account's trust policies name the issuer."""
    return f"arn:{partition}:iam::{account}:oidc-provider/{issuer_name(url)}"


def load_issuer(state: StateReader, url: str) -> IssuerRecord | None:
    return load(state, Table.ISSUERS, url.encode(), IssuerRecord)


def load_issuers(state: StateReader, *, after: str = "", limit: int = ISSUERS_MAX) -> Iterator[IssuerRecord]:
    """The region's issuers in the order of their URLs."""
    for _, row in state.scan(Table.ISSUERS, after=after.encode() or None, limit=limit):
        yield decode_record(row, IssuerRecord)


class DiscoveryRecord(Record, frozen=True):
    """The settings with which the leader fetches an issuer's keys. An issuer with static keys has none."""

    document_url: str  # The URL of the discovery document.
    allowed_hosts: tuple[str, ...]  # Each `host:port` that may serve the key set, besides the document's own.
    ca_certificates: tuple[bytes, ...]  # DER. If there are none, the operating system's CAs are trusted.
    bearer_token_sealed: bytes  # Empty if the issuer needs no authentication.

    @property
    def ca_fingerprints(self) -> tuple[str, ...]:
        return tuple(sha256(certificate).hexdigest() for certificate in self.ca_certificates)


class FetchRecord(Record, frozen=True):
    """The result of the latest fetch of an issuer's keys. The row exists as long as the issuer's `DiscoveryRecord`."""

    revision: LogIndex  # The entry that stored the result. A fetch that began before it is outdated.
    attempted: ClusterTime
    succeeded: ClusterTime
    error: str = ""
    is_requested: bool = False  # Whether the keys are to be fetched ahead of schedule.


def fingerprint(key: IssuerKey) -> str:
    """Returns the SHA-256 of the key's SubjectPublicKeyInfo, in hex."""
    return sha256(key.public_key).hexdigest()


def discovery_digest(document_url: str, allowed_hosts: Sequence[str], ca_fingerprints: Sequence[str]) -> str:
    """Identifies the servers that discovery trusts, so that a replay can compare an audit record with a backup."""
    text = "\n".join((document_url, " ".join(sorted(allowed_hosts)), " ".join(sorted(ca_fingerprints))))
    return DISCOVERY_MARK + sha256(text.encode()).hexdigest()


def load_discovery(state: StateReader, url: str) -> DiscoveryRecord | None:
    return load(state, Table.ISSUER_DISCOVERY, url.encode(), DiscoveryRecord)


def load_fetch(state: StateReader, url: str) -> FetchRecord | None:
    return load(state, Table.ISSUER_FETCHES, url.encode(), FetchRecord)


def fetches(state: StateReader) -> Iterator[tuple[str, FetchRecord]]:
    """Yields the URL and latest fetch of each issuer that uses discovery."""
    for key, row in state.scan(Table.ISSUER_FETCHES, limit=ISSUERS_MAX):
        yield key.decode(), decode_record(row, FetchRecord)


class RegisterIssuer(Body, frozen=True, tag=124):
    """An operator registers an issuer, or replaces the keys and audiences of a registered one."""

    since: ClassVar[int] = features.IDENTITIES.since

    url: str
    audiences: tuple[str, ...]
    keys: tuple[IssuerKey, ...]
    must_keep_a_key: Annotated[bool, Since(3)] = False  # Reject the command if it replaces all registered keys.
    discovery: Annotated[DiscoveryRecord | None, Since(3)] = None


class DeregisterIssuer(Body, frozen=True, tag=125):
    """An operator removes an issuer. From version 3 on, this revokes the sessions that its tokens started."""

    since: ClassVar[int] = features.IDENTITIES.since

    url: str


class RequestIssuerKeys(Body, frozen=True, tag=200):
    """Internal: a node has seen a token that none of the issuer's keys verifies, and asks the leader to fetch them."""

    since: ClassVar[int] = features.IDENTITY_PROVIDERS.since

    url: str


class NoteIssuerFetch(Body, frozen=True, tag=201):
    """Internal: the leader's fetch has failed, or has found the keys unchanged."""

    since: ClassVar[int] = features.IDENTITY_PROVIDERS.since

    url: str
    revision: LogIndex  # `FetchRecord.revision` when the fetch began.
    error: str


class UpdateIssuerKeys(Body, frozen=True, tag=202):
    """Internal: the leader has fetched keys that differ from the stored ones."""

    since: ClassVar[int] = features.IDENTITY_PROVIDERS.since

    url: str
    revision: LogIndex  # `FetchRecord.revision` when the fetch began.
    keys: tuple[IssuerKey, ...]


def describe_issuer(
    issuer: IssuerRecord, discovery: DiscoveryRecord | None, fetch: FetchRecord | None = None
) -> admin.Issuer:
    return admin.Issuer(
        url=issuer.url,
        audiences=issuer.audiences,
        key_ids=tuple(key.key_id for key in issuer.keys),
        key_fingerprints=tuple(map(fingerprint, issuer.keys)),
        registered=issuer.registered / SECOND,
        discovery=None if discovery is None else _describe_discovery(discovery, fetch),
    )


def _describe_discovery(discovery: DiscoveryRecord, fetch: FetchRecord | None) -> admin.IssuerDiscovery:
    return admin.IssuerDiscovery(
        document_url=discovery.document_url,
        allowed_hosts=discovery.allowed_hosts,
        ca_fingerprints=discovery.ca_fingerprints,
        has_bearer_token=bool(discovery.bearer_token_sealed),
        fetched=None if fetch is None else fetch.succeeded / SECOND or None,
        error=None if fetch is None else fetch.error or None,
    )


def issuer_details(issuer: admin.Issuer) -> dict[str, Any]:
    keys = {"KeyIds": issuer.key_ids, "KeySha256": issuer.key_fingerprints}
    discovery = {} if issuer.discovery is None else {"Discovery": msgspec.to_builtins(issuer.discovery)}
    return {"Url": issuer.url, "Audiences": issuer.audiences} | keys | discovery


def _registered_issuer_details(body: RegisterIssuer) -> dict[str, Any]:
    return issuer_details(
        describe_issuer(IssuerRecord(body.url, body.audiences, body.keys, ClusterTime(0)), body.discovery)
    )


def _fetched_keys_details(body: UpdateIssuerKeys) -> dict[str, Any]:
    return {"Url": body.url, "KeyIds": [key.key_id for key in body.keys], "KeySha256": [*map(fingerprint, body.keys)]}


DECLARATIONS: Final = (
    write(
        RegisterIssuer,
        operator_operation(
            "RegisterIssuer",
            "Registers an issuer whose identity tokens may assume roles, or replaces its keys.",
            custody=True,
            scopes=(),
            shown=(),
            notes="""
            The URL must equal the identity tokens' `iss` claim, including any trailing slash, and differ from other
            issuers' by more than case. Signing keys may be RSA (2,048 to 8,192 bits), P-256, P-384, P-521 or Ed25519,
            and others are skipped. If none of a known issuer's keys stays, the call needs `replace`: entirely new keys
            usually mean a second issuer with the same URL, whose tokens could then assume the first one's roles. A
            bearer token is stored encrypted, and sent to all allowed hosts.

            With discovery, the first fetch happens during the call, so wrong settings are rejected with the reason.
            Afterwards:

            - The leader fetches the keys every 5 minutes, and a key that the issuer has removed stops working.
            - If no stored key verifies a token, the leader fetches them, at most once in 5 s for each issuer. The
              request waits up to 7 s. Up to 64 requests wait in each process, and further ones are throttled.
            - If a fetch fails or finds no usable key, the stored keys stay valid, and the leader retries every 30 s.
              The metric `keycluster_issuers_failing` counts such issuers.
            - A restore drops discovered keys, which are fetched again once it is confirmed. The replay narrows static
              keys.

            A key's fingerprint is the SHA-256 of its DER SubjectPublicKeyInfo. The audit events RegisterIssuer and
            UpdateIssuerKeys have the fingerprints in `responseElements.keySha256`.
            """,
        ),
        sent_by=SentBy.OPERATOR,
        grows=True,
        cost=size_only,
        recorded={"url": lambda body: body.url, "audiences": lambda body: body.audiences},
        resources=(),
        details=_registered_issuer_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True, advice="register the issuer again to add its newer keys"),
    ),
    write(
        DeregisterIssuer,
        operator_operation(
            "DeregisterIssuer",
            "Removes an issuer of identity tokens, and revokes its tokens' sessions.",
            custody=False,
            scopes=(),
            shown=("RemovedBindings",),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"url": lambda body: body.url},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    read(
        operator_operation(
            "ListIssuers",
            "Lists the issuers of identity tokens, with their keys' fingerprints (paginated).",
            custody=False,
            scopes=(Scope.READ,),
            shown=(),
        ),
        recorded=("limit", "marker"),
        resources=(),
    ),
    unaudited_internal(RequestIssuerKeys, grows=False, cost=size_only),
    unaudited_internal(NoteIssuerFetch, grows=False, cost=size_only),
    audited_internal(
        UpdateIssuerKeys,
        grows=False,
        cost=size_only,
        custody=False,
        event="UpdateIssuerKeys",
        details=_fetched_keys_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=False),
    ),
)
