"""Reports issuers' state to operators: in `issuer list`, in `status` and in the metrics."""

from typing import Final

from keycluster.cluster.schema.iam.issuers import describe_issuer, fetches, load_discovery, load_fetch, load_issuers
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.wire import admin

NAMED_MAX: Final = 5


def describe_issuers(state: StateReader, *, after: str, limit: int) -> list[admin.Issuer]:
    return [
        describe_issuer(issuer, load_discovery(state, issuer.url), load_fetch(state, issuer.url))
        for issuer in load_issuers(state, after=after, limit=limit)
    ]


def failing_issuers(state: StateReader) -> list[tuple[str, str]]:
    """Returns the URL and the error of each issuer whose latest fetch failed."""
    return [(url, fetch.error) for url, fetch in fetches(state) if fetch.error]


def issuer_warnings(state: StateReader) -> tuple[str, ...]:
    failing = failing_issuers(state)
    warnings = [
        f"the keys of issuer {url} can't be fetched, so a rotation would be missed: {error}"
        for url, error in failing[:NAMED_MAX]
    ]
    if len(failing) > NAMED_MAX:
        warnings.append(f"{len(failing) - NAMED_MAX} more issuers are failing: see `keycluster iam issuer list`")
    return tuple(warnings)
