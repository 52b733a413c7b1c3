"""Applies the commands that register issuers of identity tokens, and that keep discovered keys current.

The proposer has parsed all keys and certificates. `apply` doesn't, because its result must not depend on a
cryptographic library.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.schema.iam.credentials import WebIdentity
from keycluster.cluster.schema.iam.issuers import (
    ALLOWED_HOSTS_MAX,
    BEARER_TOKEN_CHARACTERS_MAX,
    CA_BYTES_MAX,
    DOCUMENT_URL_CHARACTERS_MAX,
    FETCH_ERROR_CHARACTERS_MAX,
    ISSUER_AUDIENCES_MAX,
    ISSUER_CHARACTERS_MAX,
    ISSUER_KEYS_MAX,
    ISSUER_PATTERN,
    ISSUERS_MAX,
    DeregisterIssuer,
    DiscoveryRecord,
    FetchRecord,
    IssuerKey,
    IssuerRecord,
    NoteIssuerFetch,
    RegisterIssuer,
    RequestIssuerKeys,
    UpdateIssuerKeys,
    fetches,
    fingerprint,
    load_fetch,
    load_issuer,
    unknown_issuer,
)
from keycluster.cluster.schema.iam.oidc_providers import accepted_audiences
from keycluster.cluster.schema.records import StateReader, Table, store
from keycluster.cluster.schema.region.operators import load_bindings
from keycluster.cluster.state_machine.iam import session_rows
from keycluster.cluster.state_machine.region.operators import remove_binding
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.types import AccountId, ClusterTime, LogIndex
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import (
    ConflictException,
    InvalidIdentityTokenException,
    InvalidInputException,
    LimitExceededException,
    NotFoundException,
)

ISSUER_KEY_BYTES_MAX: Final = 2_048
ISSUER_KEY_ID_CHARACTERS_MAX: Final = 255
KEYS_NAMED_MAX: Final = 3
"""The number of registered keys that an error message names."""

AUDIENCE_TEXT: Final = "Incorrect token audience"
NO_KEY_TEXT: Final = (
    "Couldn't retrieve verification key from your identity provider, please reference AssumeRoleWithWebIdentity "
    "documentation for requirements"
)


def register_issuer(transition: Transition, body: RegisterIssuer) -> IssuerRecord:
    check_field(is_issuer_url(body.url), "issuer")
    check_field(1 <= len(body.audiences) <= ISSUER_AUDIENCES_MAX, "number of audiences")
    check_field(all(1 <= len(audience) <= ISSUER_CHARACTERS_MAX for audience in body.audiences), "audience")
    _check_keys(body.keys)
    known = load_issuer(transition.state, body.url)
    if known is None:
        _check_new(transition, body.url)
    if body.must_keep_a_key:
        check_keeps_a_key(known, body.keys)
    registered = transition.now if known is None else known.registered
    issuer = IssuerRecord(body.url, body.audiences, body.keys, registered)
    store(transition.state, Table.ISSUERS, body.url.encode(), issuer)
    if body.discovery is None:
        _stop_discovery(transition, body.url)
    else:
        _start_discovery(transition, body.url, body.discovery)
    return issuer


def _check_new(transition: Transition, url: str) -> None:
    others = [row.decode() for row, _ in transition.state.scan(Table.ISSUERS, limit=ISSUERS_MAX)]
    if len(others) >= ISSUERS_MAX:
        raise LimitExceededException(f"A region has at most {ISSUERS_MAX:,} issuers of identity tokens")
    if transition.region.version >= features.ISSUER_CASE_CHECKS.since:
        for other in others:
            if other.lower() == url.lower():
                raise InvalidInputException(
                    f"{other} is registered, and differs only in case. A trust policy's condition keys ignore case, "
                    "so it couldn't tell the two issuers' subjects apart."
                )


def deregister_issuer(transition: Transition, body: DeregisterIssuer) -> admin.DeregisterIssuerResponse | None:
    """The audit record shows the response, for a restore's replay. Without bindings there is none, as before them."""
    if load_issuer(transition.state, body.url) is None:
        raise NotFoundException(f"There is no issuer {body.url}")
    drop_issuer(transition, body.url)
    # Rule O6: registering the issuer again for workloads would otherwise give its groups their scopes back.
    names = tuple(name for name, binding in load_bindings(transition.state).items() if binding.issuer == body.url)
    for name in names:
        remove_binding(transition, name)
    return admin.DeregisterIssuerResponse(removed_bindings=names) if names else None


def drop_issuer(transition: Transition, url: str) -> None:
    transition.state.delete(Table.ISSUERS, url.encode())
    _stop_discovery(transition, url)
    session_rows.revoke_source(transition, url)


def is_issuer_url(url: str) -> bool:
    return len(url) <= ISSUER_CHARACTERS_MAX and ISSUER_PATTERN.fullmatch(url) is not None


def check_keeps_a_key(known: IssuerRecord | None, keys: Sequence[IssuerKey]) -> None:
    """Raises ConflictException if `keys` include none of a registered issuer's keys.

    A rotation keeps the old key for a while, so entirely new keys usually belong to another issuer with the same URL.
    """
    if known is None or not known.keys or {key.public_key for key in known.keys} & {key.public_key for key in keys}:
        return
    named = ", ".join(f"{key.key_id} {fingerprint(key)[:16]}".lstrip() for key in known.keys[:KEYS_NAMED_MAX])
    more = f" and {len(known.keys) - KEYS_NAMED_MAX} more" if len(known.keys) > KEYS_NAMED_MAX else ""
    raise ConflictException(
        f"{known.url} is registered with other keys ({named}{more}). Replacing them all would give every role that "
        "trusts this issuer to the holder of the new keys."
    )


def check_token_accepted(state: StateReader, account: AccountId, token: WebIdentity) -> None:
    """Raises InvalidIdentityTokenException unless the account accepts a verified token's issuer, key and audience."""
    issuer = load_issuer(state, token.issuer)
    audiences = None if issuer is None else accepted_audiences(state, account, issuer)
    if issuer is None or audiences is None:
        raise unknown_issuer(token.issuer)
    if token.key_fingerprint and token.key_fingerprint not in map(fingerprint, issuer.keys):
        raise InvalidIdentityTokenException(NO_KEY_TEXT)
    if token.audience and token.audience not in audiences:
        raise InvalidIdentityTokenException(AUDIENCE_TEXT)


# Discovery.


def request_issuer_keys(transition: Transition, body: RequestIssuerKeys) -> None:
    fetch = load_fetch(transition.state, body.url)
    if fetch is not None and not fetch.is_requested:
        _put_fetch(transition, body.url, replace(fetch, is_requested=True))


def note_issuer_fetch(transition: Transition, body: NoteIssuerFetch) -> None:
    check_field(len(body.error) <= FETCH_ERROR_CHARACTERS_MAX, "error")
    _, before = _fetched(transition, body.url, body.revision)
    succeeded = before.succeeded if body.error else transition.now
    _put_fetch(transition, body.url, FetchRecord(transition.index, transition.now, succeeded, body.error))


def update_issuer_keys(transition: Transition, body: UpdateIssuerKeys) -> None:
    _check_keys(body.keys)
    issuer, _ = _fetched(transition, body.url, body.revision)
    store(transition.state, Table.ISSUERS, body.url.encode(), replace(issuer, keys=body.keys))
    _put_fetch(transition, body.url, FetchRecord(transition.index, transition.now, transition.now))


def drop_discovered_keys(transition: Transition) -> None:
    """Drops a restored region's discovered keys until they are fetched again: issuers may have revoked them since."""
    for url, _ in list(fetches(transition.state)):
        issuer = load_issuer(transition.state, url)
        if issuer is not None:
            store(transition.state, Table.ISSUERS, url.encode(), replace(issuer, keys=()))
        _put_fetch(transition, url, FetchRecord(transition.index, ClusterTime(0), ClusterTime(0), is_requested=True))


def _fetched(transition: Transition, url: str, revision: LogIndex) -> tuple[IssuerRecord, FetchRecord]:
    """Returns the rows that a fetch updates. Raises ConflictException if they were written after it began.

    Otherwise a former leader's slow fetch could bring back a revoked key, or override an operator's registration.
    """
    issuer, fetch = load_issuer(transition.state, url), load_fetch(transition.state, url)
    if issuer is None or fetch is None or fetch.revision != revision:
        raise ConflictException(f"The issuer {url} has changed since its keys were fetched")
    return issuer, fetch


def _start_discovery(transition: Transition, url: str, discovery: DiscoveryRecord) -> None:
    texts = (discovery.document_url, *discovery.allowed_hosts)
    check_field(len(discovery.allowed_hosts) <= ALLOWED_HOSTS_MAX, "number of hosts")
    check_field(all(1 <= len(text) <= DOCUMENT_URL_CHARACTERS_MAX for text in texts), "address")
    check_field(sum(map(len, discovery.ca_certificates)) <= CA_BYTES_MAX, "CA")
    if discovery.bearer_token_sealed:
        transition.check_sealed(
            discovery.bearer_token_sealed, "bearer token", bytes_max=2 * BEARER_TOKEN_CHARACTERS_MAX
        )
    store(transition.state, Table.ISSUER_DISCOVERY, url.encode(), discovery)
    _put_fetch(transition, url, FetchRecord(transition.index, transition.now, transition.now))


def _stop_discovery(transition: Transition, url: str) -> None:
    if transition.version >= features.IDENTITY_PROVIDERS.since and load_fetch(transition.state, url) is not None:
        transition.state.delete(Table.ISSUER_DISCOVERY, url.encode())
        transition.state.delete(Table.ISSUER_FETCHES, url.encode())


def _put_fetch(transition: Transition, url: str, fetch: FetchRecord) -> None:
    store(transition.state, Table.ISSUER_FETCHES, url.encode(), fetch)


def _check_keys(keys: Sequence[IssuerKey]) -> None:
    check_field(1 <= len(keys) <= ISSUER_KEYS_MAX, "number of keys")
    for key in keys:
        check_field(len(key.key_id) <= ISSUER_KEY_ID_CHARACTERS_MAX and len(key.algorithm) <= 16, "key id")
        check_field(1 <= len(key.public_key) <= ISSUER_KEY_BYTES_MAX, "key")


HANDLERS: Final[Handlers] = {
    RegisterIssuer: register_issuer,
    DeregisterIssuer: deregister_issuer,
    RequestIssuerKeys: request_issuer_keys,
    NoteIssuerFetch: note_issuer_fetch,
    UpdateIssuerKeys: update_issuer_keys,
}
