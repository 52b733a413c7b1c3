"""The rows, commands and operations for an account's OpenID Connect providers."""

import re
from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    Footprint,
    SentBy,
    no_details,
    read,
    recorded_tags,
    size_only,
    write,
)
from keycluster.cluster.schema.iam.identities import Tags
from keycluster.cluster.schema.iam.issuers import ISSUERS_MAX, IssuerRecord
from keycluster.cluster.schema.operation import iam_operation
from keycluster.cluster.schema.records import Record, StateReader, Table, load
from keycluster.cluster.types import AccountId, ClusterTime

PROVIDERS_MAX: Final = 100  # Per account. This and the next limit are AWS's.
THUMBPRINTS_MAX: Final = 5

_PROVIDER_ARN: Final = re.compile(r"arn:[a-z-]+:iam::([0-9]{12}):oidc-provider/([!-~]+)", re.ASCII)


class ProviderRecord(Record, frozen=True):
    """An IAM OpenID Connect provider. Its issuer needn't be registered, but tokens are rejected until it is."""

    url: str
    client_ids: tuple[str, ...]  # The audiences that the account accepts, in place of the issuer's.
    created: ClusterTime
    thumbprints: tuple[str, ...] = ()  # Stored for clients that compare them. They have no effect.
    tags: Tags = ()


def provider_row(account: AccountId, url: str) -> bytes:
    """Returns the row key in OIDC_PROVIDERS and DELETED_PROVIDERS."""
    return account.encode() + url.encode()


def provider_url(arn: str) -> str:
    """Returns the issuer URL in a provider's ARN, or "" if the string isn't such an ARN."""
    found = _PROVIDER_ARN.fullmatch(arn)
    return "" if found is None else f"https://{found[2]}"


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


class CreateProvider(Body, frozen=True, tag=203):
    since: ClassVar[int] = features.IDENTITY_PROVIDERS.since

    url: str
    client_id_list: tuple[str, ...]
    thumbprint_list: tuple[str, ...]
    tags: Tags


class DeleteProvider(Body, frozen=True, tag=204):
    since: ClassVar[int] = features.IDENTITY_PROVIDERS.since

    provider: str  # The provider's ARN, as in the commands below.


class AddProviderClientId(Body, frozen=True, tag=205):
    since: ClassVar[int] = features.IDENTITY_PROVIDERS.since

    provider: str
    client_id: str


class RemoveProviderClientId(Body, frozen=True, tag=206):
    since: ClassVar[int] = features.IDENTITY_PROVIDERS.since

    provider: str
    client_id: str


class UpdateProviderThumbprints(Body, frozen=True, tag=207):
    since: ClassVar[int] = features.IDENTITY_PROVIDERS.since

    provider: str
    thumbprint_list: tuple[str, ...]


class TagProvider(Body, frozen=True, tag=208):
    since: ClassVar[int] = features.IDENTITY_PROVIDERS.since

    provider: str
    tags: Tags


class UntagProvider(Body, frozen=True, tag=209):
    since: ClassVar[int] = features.IDENTITY_PROVIDERS.since

    provider: str
    tag_keys: tuple[str, ...]


DECLARATIONS: Final = (
    write(
        CreateProvider,
        iam_operation(
            "iam:CreateOpenIDConnectProvider",
            "Sets the audiences that the account accepts from an issuer. An operator registers the issuer itself.",
            refused=("context_provider", "identity_center_instance_arn"),
            notes="""
            A provider never changes the issuer's signing keys, and never makes a node contact its URL. It can be
            created before the issuer is registered, but identity tokens are rejected until then.
            """,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=size_only,
        recorded={
            "url": lambda body: body.url,
            "client_id_list": lambda body: body.client_id_list,
            "thumbprint_list": lambda body: body.thumbprint_list,
            "tags": lambda body: recorded_tags(body.tags),
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    read(
        iam_operation("iam:GetOpenIDConnectProvider", "Describes an OpenID Connect provider."),
        recorded=("open_id_connect_provider_arn",),
        resources=(),
    ),
    read(
        iam_operation("iam:ListOpenIDConnectProviders", "Lists the account's OpenID Connect providers."),
        recorded=(),
        resources=(),
    ),
    write(
        DeleteProvider,
        iam_operation("iam:DeleteOpenIDConnectProvider", "Deletes a provider. The account then rejects its tokens."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(provider=body.provider),
        recorded={"open_id_connect_provider_arn": lambda body: body.provider},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    write(
        AddProviderClientId,
        iam_operation("iam:AddClientIDToOpenIDConnectProvider", "Adds an accepted audience."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(provider=body.provider),
        recorded={"open_id_connect_provider_arn": lambda body: body.provider, "client_id": lambda body: body.client_id},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=True),
    ),
    write(
        RemoveProviderClientId,
        iam_operation("iam:RemoveClientIDFromOpenIDConnectProvider", "Removes an audience."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(provider=body.provider),
        recorded={"open_id_connect_provider_arn": lambda body: body.provider, "client_id": lambda body: body.client_id},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    write(
        UpdateProviderThumbprints,
        iam_operation(
            "iam:UpdateOpenIDConnectProviderThumbprint",
            "Replaces a provider's thumbprints, which are stored but have no effect.",
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(provider=body.provider),
        recorded={
            "open_id_connect_provider_arn": lambda body: body.provider,
            "thumbprint_list": lambda body: body.thumbprint_list,
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    write(
        TagProvider,
        iam_operation("iam:TagOpenIDConnectProvider", "Adds or replaces a provider's tags."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(provider=body.provider),
        recorded={
            "open_id_connect_provider_arn": lambda body: body.provider,
            "tags": lambda body: recorded_tags(body.tags),
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    write(
        UntagProvider,
        iam_operation("iam:UntagOpenIDConnectProvider", "Removes tags from a provider."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(provider=body.provider),
        recorded={"open_id_connect_provider_arn": lambda body: body.provider, "tag_keys": lambda body: body.tag_keys},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    read(
        iam_operation("iam:ListOpenIDConnectProviderTags", "Lists a provider's tags (paginated)."),
        recorded=("open_id_connect_provider_arn", "marker", "max_items"),
        resources=(),
    ),
)
