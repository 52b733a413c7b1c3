"""Handlers of IAM's operations on an account's OpenID Connect providers. None of them contacts the provider."""

from typing import Final

from keycluster.cluster.schema.iam.issuers import issuer_arn, issuer_name
from keycluster.cluster.schema.iam.oidc_providers import (
    AddProviderClientId,
    CreateProvider,
    DeleteProvider,
    ProviderRecord,
    RemoveProviderClientId,
    TagProvider,
    UntagProvider,
    UpdateProviderThumbprints,
    provider_urls,
)
from keycluster.cluster.state_machine.iam.oidc_providers import find_provider
from keycluster.cluster.state_machine.iam.tag_rules import stored_tags, wire_tags
from keycluster.cluster.state_machine.iam.targets import IamTargets
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire import iam
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.iam.pages import tags_page


def create_provider(call: Invocation, request: iam.CreateOpenIDConnectProviderRequest) -> CreateProvider:
    return CreateProvider(
        request.url, request.client_id_list or (), request.thumbprint_list or (), stored_tags(request.tags)
    )


def delete_provider(call: Invocation, request: iam.DeleteOpenIDConnectProviderRequest) -> DeleteProvider:
    return DeleteProvider(request.open_id_connect_provider_arn)


def add_client_id(call: Invocation, request: iam.AddClientIDToOpenIDConnectProviderRequest) -> AddProviderClientId:
    return AddProviderClientId(request.open_id_connect_provider_arn, request.client_id)


def remove_client_id(
    call: Invocation, request: iam.RemoveClientIDFromOpenIDConnectProviderRequest
) -> RemoveProviderClientId:
    return RemoveProviderClientId(request.open_id_connect_provider_arn, request.client_id)


def update_thumbprints(
    call: Invocation, request: iam.UpdateOpenIDConnectProviderThumbprintRequest
) -> UpdateProviderThumbprints:
    return UpdateProviderThumbprints(request.open_id_connect_provider_arn, request.thumbprint_list)


def tag_provider(call: Invocation, request: iam.TagOpenIDConnectProviderRequest) -> TagProvider:
    return TagProvider(request.open_id_connect_provider_arn, stored_tags(request.tags))


def untag_provider(call: Invocation, request: iam.UntagOpenIDConnectProviderRequest) -> UntagProvider:
    return UntagProvider(request.open_id_connect_provider_arn, request.tag_keys)


def get_provider(
    call: Invocation, request: iam.GetOpenIDConnectProviderRequest
) -> iam.GetOpenIDConnectProviderResponse:
    provider = _find(call, request.open_id_connect_provider_arn)
    return iam.GetOpenIDConnectProviderResponse(
        url=issuer_name(provider.url),  # AWS omits the scheme here.
        client_id_list=provider.client_ids,
        thumbprint_list=provider.thumbprints,
        create_date=provider.created / SECOND,
        tags=wire_tags(provider.tags),
    )


def list_providers(
    call: Invocation, request: iam.ListOpenIDConnectProvidersRequest
) -> iam.ListOpenIDConnectProvidersResponse:
    partition, account = call.node.region_record.partition, call.caller.account
    call.authorise_on(issuer_arn(partition, account, "*"))
    arns = (issuer_arn(partition, account, url) for url in provider_urls(call.node.view, account))
    listed = tuple(iam.OpenIDConnectProviderListEntry(arn=arn) for arn in arns)
    return iam.ListOpenIDConnectProvidersResponse(open_id_connect_provider_list=listed)


def list_provider_tags(
    call: Invocation, request: iam.ListOpenIDConnectProviderTagsRequest
) -> iam.ListOpenIDConnectProviderTagsResponse:
    tags, marker = tags_page(_find(call, request.open_id_connect_provider_arn).tags, request)
    return iam.ListOpenIDConnectProviderTagsResponse(tags=tags, is_truncated=marker is not None, marker=marker)


def _find(call: Invocation, arn: str) -> ProviderRecord:
    targets = IamTargets(call.node.view, call.node.region_record.partition, call.caller.account, call.authorise_on)
    return find_provider(targets, arn)


HANDLERS: Final[dict[str, Handler]] = {
    "iam:CreateOpenIDConnectProvider": create_provider,
    "iam:GetOpenIDConnectProvider": get_provider,
    "iam:ListOpenIDConnectProviders": list_providers,
    "iam:DeleteOpenIDConnectProvider": delete_provider,
    "iam:AddClientIDToOpenIDConnectProvider": add_client_id,
    "iam:RemoveClientIDFromOpenIDConnectProvider": remove_client_id,
    "iam:UpdateOpenIDConnectProviderThumbprint": update_thumbprints,
    "iam:TagOpenIDConnectProvider": tag_provider,
    "iam:UntagOpenIDConnectProvider": untag_provider,
    "iam:ListOpenIDConnectProviderTags": list_provider_tags,
}
