"""Stored OIDC discovery settings of issuers, and accounts' OpenID Connect providers. From version 3 on.

An issuer (`identities.IssuerRecord`) belongs to the region. Only operators decide its keys, and the hosts that nodes
may fetch them from. A provider belongs to an account, and decides nothing but the audiences that this account accepts.
"""

import re
from collections.abc import Iterator, Sequence
from hashlib import sha256
from typing import Final

from keycluster.cluster.schema.identities import ISSUERS_MAX, IssuerKey, IssuerRecord, Tags
from keycluster.cluster.schema.records import Record, StateReader, Table, decode_record, load
from keycluster.cluster.types import AccountId, ClusterTime, LogIndex

SINCE: Final = 3

ALLOWED_HOSTS_MAX: Final = 10
CA_BYTES_MAX: Final = 32_768
BEARER_TOKEN_CHARACTERS_MAX: Final = 8_192
DOCUMENT_URL_CHARACTERS_MAX: Final = 512
FETCH_ERROR_CHARACTERS_MAX: Final = 512
PROVIDERS_MAX: Final = 100  # Per account. This and the next limit are AWS's.
THUMBPRINTS_MAX: Final = 5

DISCOVERY_MARK: Final = "discovery:"
"""The prefix of `discovery_digest`, which tells it from a key's fingerprint."""

_PROVIDER_ARN: Final = re.compile(r"arn:[a-z-]+:iam::([0-9]{12}):oidc-provider/([!-~]+)", re.ASCII)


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


class ProviderRecord(Record, frozen=True):
    """An IAM OpenID Connect provider. Its issuer needn't be registered, but tokens are rejected until it is."""

    url: str
    client_ids: tuple[str, ...]  # The audiences that the account accepts, in place of the issuer's.
    created: ClusterTime
    thumbprints: tuple[str, ...] = ()  # Stored for clients that compare them. They have no effect.
    tags: Tags = ()


def fingerprint(key: IssuerKey) -> str:
    """Returns the SHA-256 of the key's SubjectPublicKeyInfo, in hex."""
    return sha256(key.public_key).hexdigest()


def discovery_digest(document_url: str, allowed_hosts: Sequence[str], ca_fingerprints: Sequence[str]) -> str:
    """Identifies the servers that discovery trusts, so that a replay can compare an audit record with a backup."""
    text = "\n".join((document_url, " ".join(sorted(allowed_hosts)), " ".join(sorted(ca_fingerprints))))
    return DISCOVERY_MARK + sha256(text.encode()).hexdigest()


def provider_row(account: AccountId, url: str) -> bytes:
    """Returns the row key in OIDC_PROVIDERS and DELETED_PROVIDERS."""
    return account.encode() + url.encode()


def provider_url(arn: str) -> str:
    """Returns the issuer URL in a provider's ARN, or "" if the string isn't such an ARN."""
    found = _PROVIDER_ARN.fullmatch(arn)
    return "" if found is None else f"https://{found[2]}"


def load_discovery(state: StateReader, url: str) -> DiscoveryRecord | None:
    return load(state, Table.ISSUER_DISCOVERY, url.encode(), DiscoveryRecord)


def load_fetch(state: StateReader, url: str) -> FetchRecord | None:
    return load(state, Table.ISSUER_FETCHES, url.encode(), FetchRecord)


def fetches(state: StateReader) -> Iterator[tuple[str, FetchRecord]]:
    """Yields the URL and latest fetch of each issuer that uses discovery."""
    for key, row in state.scan(Table.ISSUER_FETCHES, limit=ISSUERS_MAX):
        yield key.decode(), decode_record(row, FetchRecord)


def load_provider(state: StateReader, account: AccountId, url: str) -> ProviderRecord | None:
    return load(state, Table.OIDC_PROVIDERS, provider_row(account, url), ProviderRecord)


def provider_urls(state: StateReader, account: AccountId) -> list[str]:
    prefix = account.encode()
    return [
        key[len(prefix) :].decode() for key, _ in state.scan(Table.OIDC_PROVIDERS, prefix=prefix, limit=ISSUERS_MAX)
    ]


def accepted_audiences(state: StateReader, account: AccountId, issuer: IssuerRecord) -> tuple[str, ...] | None:
    """Returns the audiences that the account accepts from the issuer, or None if it has deleted its provider.

    An account that never had a provider accepts the audiences that the operator registered. Falling back to those after
    a deletion would let the deletion grant access.
    """
    provider = load_provider(state, account, issuer.url)
    if provider is not None:
        return provider.client_ids
    is_deleted = state.get(Table.DELETED_PROVIDERS, provider_row(account, issuer.url)) is not None
    return None if is_deleted else issuer.audiences
