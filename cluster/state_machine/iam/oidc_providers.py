"""Applies the commands on an account's OpenID Connect providers.

A provider sets the audiences that its own account accepts from an issuer. It has no effect on the issuer's keys, on
other accounts, or on the addresses that nodes connect to.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.request_context import NO_VALUES, Values
from keycluster.cluster.schema.iam.issuers import ISSUER_AUDIENCES_MAX, ISSUER_CHARACTERS_MAX, issuer_arn, load_issuer
from keycluster.cluster.schema.iam.oidc_providers import (
    PROVIDERS_MAX,
    THUMBPRINTS_MAX,
    AddProviderClientId,
    CreateProvider,
    DeleteProvider,
    ProviderRecord,
    RemoveProviderClientId,
    TagProvider,
    UntagProvider,
    UpdateProviderThumbprints,
    load_provider,
    provider_row,
    provider_url,
    provider_urls,
)
from keycluster.cluster.schema.records import EMPTY_ROW, Table, store
from keycluster.cluster.state_machine.iam.issuers import is_issuer_url
from keycluster.cluster.state_machine.iam.tag_rules import wire_tags, with_tags, without_tags
from keycluster.cluster.state_machine.iam.targets import (
    IamTargets,
    request_tag_values,
    resource_tag_values,
    tag_key_values,
)
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import (
    EntityAlreadyExistsException,
    InvalidInputException,
    LimitExceededException,
    NoSuchEntityException,
)

THUMBPRINT_CHARACTERS: Final = 40


def create_provider(transition: Transition, body: CreateProvider) -> iam.CreateOpenIDConnectProviderResponse:
    if not is_issuer_url(body.url):
        raise InvalidInputException("The URL must be https://HOST[:PORT][/PATH], in lower case and without a query")
    account = transition.caller.account
    arn = issuer_arn(transition.region.partition, account, body.url)
    transition.authorise_on(arn, transition.action, request_tag_values(body.tags))
    if body.tags:
        transition.authorise_on(arn, "iam:TagOpenIDConnectProvider", request_tag_values(body.tags))
    if load_provider(transition.state, account, body.url) is not None:
        raise EntityAlreadyExistsException(f"Provider with url {body.url} already exists.")
    if len(provider_urls(transition.state, account)) >= PROVIDERS_MAX:
        raise LimitExceededException(f"Cannot exceed quota for OpenIdConnectProvidersPerAccount: {PROVIDERS_MAX}")
    client_ids, thumbprints = _client_ids(body.client_id_list), _thumbprints(body.thumbprint_list)
    tags = with_tags((), body.tags, ignore_case=False)
    _put(transition, ProviderRecord(body.url, client_ids, transition.now, thumbprints, tags))
    transition.state.delete(Table.DELETED_PROVIDERS, provider_row(account, body.url))
    return iam.CreateOpenIDConnectProviderResponse(open_id_connect_provider_arn=arn, tags=wire_tags(tags))


def delete_provider(transition: Transition, body: DeleteProvider) -> iam.DeleteOpenIDConnectProviderResponse:
    drop_provider(transition, transition.caller.account, _find(transition, body.provider).url)
    return iam.DeleteOpenIDConnectProviderResponse()


def add_client_id(transition: Transition, body: AddProviderClientId) -> iam.AddClientIDToOpenIDConnectProviderResponse:
    provider = _find(transition, body.provider)
    _put(transition, replace(provider, client_ids=_client_ids((*provider.client_ids, body.client_id))))
    return iam.AddClientIDToOpenIDConnectProviderResponse()


def remove_client_id(
    transition: Transition, body: RemoveProviderClientId
) -> iam.RemoveClientIDFromOpenIDConnectProviderResponse:
    provider = _find(transition, body.provider)
    _put(transition, replace(provider, client_ids=tuple(one for one in provider.client_ids if one != body.client_id)))
    return iam.RemoveClientIDFromOpenIDConnectProviderResponse()


def update_thumbprints(
    transition: Transition, body: UpdateProviderThumbprints
) -> iam.UpdateOpenIDConnectProviderThumbprintResponse:
    provider = _find(transition, body.provider)
    _put(transition, replace(provider, thumbprints=_thumbprints(body.thumbprint_list)))
    return iam.UpdateOpenIDConnectProviderThumbprintResponse()


def tag_provider(transition: Transition, body: TagProvider) -> iam.TagOpenIDConnectProviderResponse:
    provider = _find(transition, body.provider, request_tag_values(body.tags))
    _put(transition, replace(provider, tags=with_tags(provider.tags, body.tags, ignore_case=False)))
    return iam.TagOpenIDConnectProviderResponse()


def untag_provider(transition: Transition, body: UntagProvider) -> iam.UntagOpenIDConnectProviderResponse:
    provider = _find(transition, body.provider, tag_key_values(body.tag_keys))
    _put(transition, replace(provider, tags=without_tags(provider.tags, body.tag_keys, ignore_case=False)))
    return iam.UntagOpenIDConnectProviderResponse()


def find_provider(targets: IamTargets, arn: str, values: Values = NO_VALUES) -> ProviderRecord:
    """Returns the account's provider with this ARN, after authorising the operation on it. Raises KmsError."""
    url = provider_url(arn)
    if not url:
        raise InvalidInputException("The ARN is not that of an OpenID Connect provider")
    own_arn = issuer_arn(targets.partition, targets.account, url)
    provider = load_provider(targets.state, targets.account, url) if arn == own_arn else None
    targets.authorise(own_arn, values if provider is None else {**resource_tag_values(provider.tags), **values})
    if provider is None:
        raise NoSuchEntityException(f"OpenIDConnect Provider not found for arn {arn}")
    return provider


def put_provider(transition: Transition, account: AccountId, provider: ProviderRecord) -> None:
    store(transition.state, Table.OIDC_PROVIDERS, provider_row(account, provider.url), provider)


def drop_provider(transition: Transition, account: AccountId, url: str) -> None:
    """Deletes a provider, after which the account accepts none of the issuer's tokens.

    Only a registered issuer leaves a row behind, so a tenant can't accumulate such rows.
    """
    row = provider_row(account, url)
    transition.state.delete(Table.OIDC_PROVIDERS, row)
    if load_issuer(transition.state, url) is not None:
        transition.state.put(Table.DELETED_PROVIDERS, row, EMPTY_ROW)


def _find(transition: Transition, arn: str, values: Values = NO_VALUES) -> ProviderRecord:
    def authorise(resource: str, of_resource: Values) -> None:
        transition.authorise_on(resource, transition.action, of_resource)

    targets = IamTargets(transition.state, transition.region.partition, transition.caller.account, authorise)
    return find_provider(targets, arn, values)


def _put(transition: Transition, provider: ProviderRecord) -> None:
    put_provider(transition, transition.caller.account, provider)


def _client_ids(given: Sequence[str]) -> tuple[str, ...]:
    client_ids = tuple(dict.fromkeys(given))
    if len(client_ids) > ISSUER_AUDIENCES_MAX:
        raise LimitExceededException(
            f"Cannot exceed quota for ClientIdsPerOpenIdConnectProvider: {ISSUER_AUDIENCES_MAX}"
        )
    # A replay separates client ids by line breaks.
    if not all(1 <= len(one) <= ISSUER_CHARACTERS_MAX and "\n" not in one for one in client_ids):
        raise InvalidInputException(f"A client id has 1 to {ISSUER_CHARACTERS_MAX} characters, and no line break")
    return client_ids


def _thumbprints(thumbprints: tuple[str, ...]) -> tuple[str, ...]:
    if len(thumbprints) > THUMBPRINTS_MAX or any(len(one) != THUMBPRINT_CHARACTERS for one in thumbprints):
        raise InvalidInputException(
            f"A provider has at most {THUMBPRINTS_MAX} thumbprints, of {THUMBPRINT_CHARACTERS} characters each"
        )
    return thumbprints


HANDLERS: Final[Handlers] = {
    CreateProvider: create_provider,
    DeleteProvider: delete_provider,
    AddProviderClientId: add_client_id,
    RemoveProviderClientId: remove_client_id,
    UpdateProviderThumbprints: update_thumbprints,
    TagProvider: tag_provider,
    UntagProvider: untag_provider,
}
