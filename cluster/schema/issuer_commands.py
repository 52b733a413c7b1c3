"""The commands of OIDC discovery and of accounts' OpenID Connect providers (`issuers.py`), with tags 200 to 209."""

from typing import ClassVar

from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.identities import IssuerKey, Tags
from keycluster.cluster.schema.issuers import SINCE
from keycluster.cluster.types import LogIndex


class RequestIssuerKeys(Body, frozen=True, tag=200):
    """Internal: a node has seen a token that none of the issuer's keys verifies, and asks the leader to fetch them."""

    since: ClassVar[int] = SINCE

    url: str


class NoteIssuerFetch(Body, frozen=True, tag=201):
    """Internal: the leader's fetch has failed, or has found the keys unchanged."""

    since: ClassVar[int] = SINCE

    url: str
    revision: LogIndex  # `FetchRecord.revision` when the fetch began.
    error: str


class UpdateIssuerKeys(Body, frozen=True, tag=202):
    """Internal: the leader has fetched keys that differ from the stored ones."""

    since: ClassVar[int] = SINCE

    url: str
    revision: LogIndex  # `FetchRecord.revision` when the fetch began.
    keys: tuple[IssuerKey, ...]


class CreateProvider(Body, frozen=True, tag=203):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:CreateOpenIDConnectProvider"

    url: str
    client_id_list: tuple[str, ...]
    thumbprint_list: tuple[str, ...]
    tags: Tags


class DeleteProvider(Body, frozen=True, tag=204):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:DeleteOpenIDConnectProvider"

    provider: str  # The provider's ARN, as in the commands below.


class AddProviderClientId(Body, frozen=True, tag=205):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:AddClientIDToOpenIDConnectProvider"

    provider: str
    client_id: str


class RemoveProviderClientId(Body, frozen=True, tag=206):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:RemoveClientIDFromOpenIDConnectProvider"

    provider: str
    client_id: str


class UpdateProviderThumbprints(Body, frozen=True, tag=207):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:UpdateOpenIDConnectProviderThumbprint"

    provider: str
    thumbprint_list: tuple[str, ...]


class TagProvider(Body, frozen=True, tag=208):
    since: ClassVar[int] = SINCE
    grows: ClassVar[bool] = True
    operation: ClassVar[str] = "iam:TagOpenIDConnectProvider"

    provider: str
    tags: Tags


class UntagProvider(Body, frozen=True, tag=209):
    since: ClassVar[int] = SINCE
    operation: ClassVar[str] = "iam:UntagOpenIDConnectProvider"

    provider: str
    tag_keys: tuple[str, ...]
