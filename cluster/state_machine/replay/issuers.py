"""Repeats, after a restore, the removal of signing keys or audiences from OIDC issuers and accounts' providers.

Each function returns a callback with which `revocations.py` performs the write, or None if the restored state is
already at least as restrictive.
"""

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from keycluster.cluster.schema.iam.issuers import (
    DeregisterIssuer,
    discovery_digest,
    fingerprint,
    load_discovery,
    load_issuer,
)
from keycluster.cluster.schema.iam.oidc_providers import ProviderRecord, accepted_audiences, load_provider
from keycluster.cluster.schema.records import StateReader, Table, store
from keycluster.cluster.schema.replay.revocations import ReplayRevocation, Revocation
from keycluster.cluster.state_machine.iam import issuers
from keycluster.cluster.state_machine.iam.oidc_providers import drop_provider, put_provider
from keycluster.cluster.state_machine.iam.tag_rules import with_tags, without_tags
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.errors import ValidationException

Make = Callable[[Transition], object]


def narrow_issuer(state: StateReader, body: ReplayRevocation) -> Make | None:
    """Repeats, after a restore from a backup, the later removal of an OIDC issuer's signing keys and audiences.

    The returned function deregisters the issuer if no key or no audience remains. It also deregisters an issuer whose
    OIDC discovery settings changed after the backup, because the keys that were discovered under the old settings may
    be invalid.
    """
    issuer, discovery = load_issuer(state, body.target), load_discovery(state, body.target)
    if issuer is None:
        return None
    hashes, named = body.name.split("\n"), (body.value or "").split("\n")
    audiences = tuple(audience for audience in issuer.audiences if audience in named)
    if discovery is None:
        keys = tuple(key for key in issuer.keys if fingerprint(key) in hashes)
        is_trusted = bool(keys)
    else:
        keys = issuer.keys
        is_trusted = body.name == discovery_digest(
            discovery.document_url, discovery.allowed_hosts, discovery.ca_fingerprints
        )
    if not is_trusted or not audiences:
        return partial(issuers.drop_issuer, url=body.target)  # A rotation of its keys has removed none of its bindings.
    narrowed = replace(issuer, keys=keys, audiences=audiences)
    if narrowed == issuer:
        return None
    return lambda transition: store(transition.state, Table.ISSUERS, issuer.url.encode(), narrowed)


def deregister_issuer(state: StateReader, body: ReplayRevocation) -> Make | None:
    if load_issuer(state, body.target) is None:
        return None
    return partial(issuers.deregister_issuer, body=DeregisterIssuer(body.target))


def narrow_provider(state: StateReader, body: ReplayRevocation) -> Make | None:
    """Returns a function that redoes an update of an IAM OIDC provider that a restore undid, or None if not needed.

    The function removes audiences (client ids), deletes the provider or sets a tag. An account without a provider
    accepts all audiences that are registered for the token issuer. To remove an audience from such an account, the
    function creates a provider that lists only the remaining audiences.
    """
    account, url = _account(body), body.target
    issuer, provider = load_issuer(state, url), load_provider(state, account, url)
    if body.kind is Revocation.SET_PROVIDER_TAG:
        return None if provider is None else _set_tag(account, provider, body.name, body.value)
    if provider is not None:
        accepted: tuple[str, ...] | None = provider.client_ids
    else:
        accepted = None if issuer is None else accepted_audiences(state, account, issuer)
    if accepted is None:
        return None
    if body.kind is Revocation.REMOVE_CLIENT_ID:
        kept = tuple(audience for audience in accepted if audience != body.name)
    elif body.value is not None:
        kept = tuple(audience for audience in accepted if audience in body.value.split("\n"))
    else:
        return partial(drop_provider, account=account, url=url)

    def narrow(transition: Transition) -> None:
        before = provider or ProviderRecord(url, accepted, transition.now)
        put_provider(transition, account, replace(before, client_ids=kept))

    return None if kept == accepted else narrow


def _set_tag(account: AccountId, provider: ProviderRecord, key: str, value: str | None) -> Make | None:
    if dict(provider.tags).get(key) == value:
        return None

    def set_tag(transition: Transition) -> None:
        others = without_tags(provider.tags, [key], ignore_case=False)
        tags = others if value is None else with_tags(others, ((key, value),), ignore_case=False)
        put_provider(transition, account, replace(provider, tags=tags))

    return set_tag


def _account(body: ReplayRevocation) -> AccountId:
    if len(body.account) != 12:
        raise ValidationException(f"{body.kind} needs an Account")
    return AccountId(body.account)
