"""Operators' requests and responses for accounts: access keys, quotas, services and organisations."""

from typing import Annotated, Final, override

from keycluster.cluster.wire.admin.fields import AccessKeyIdText, AccountText, QuotaNumber
from keycluster.cluster.wire.constraints import Length, OneOf, Pattern, Range
from keycluster.cluster.wire.custody import Claim
from keycluster.cluster.wire.shape import Shape, UnixSeconds

KEY_NAME = r"[A-Za-z0-9_+=,.@-]([A-Za-z0-9_+=,.@ -]{0,62}[A-Za-z0-9_+=,.@-])?"
KEY_VALID_S_MAX = 3_650 * 86_400
KeyName = Annotated[str, Pattern(rf"^{KEY_NAME}$")]


class CreateAccessKeyRequest(Shape, frozen=True, kw_only=True):
    account: AccountText
    operator: bool | None = None
    """Whether the key is an operator's key, which may call the operations in this module."""
    claim: Claim | None = None
    """Random bytes that only the caller knows. A region with a quorum requires them, and gives the secret only to a
    call that repeats them."""
    name: KeyName | None = None
    """Says what the key is for. The default is its creator and date."""


class CreateAccessKeyResponse(Shape, frozen=True, kw_only=True):
    access_key_id: str
    secret_access_key: str
    """The secret, which is shown only once."""
    account: str
    is_new_account: bool | None = None
    """Whether this access key has opened the account. Absent for an account from before region version 7."""
    account_name: str | None = None

    @override
    def __repr__(self) -> str:
        return f"CreateAccessKeyResponse(access_key_id={self.access_key_id!r}, account={self.account!r})"


class CreateScopedAccessKeyRequest(Shape, frozen=True, kw_only=True):
    """Creates an operator's access key with a limited scope.

    This is not a field of CreateAccessKey, because a node of an older release would ignore it and create an unlimited
    key.
    """

    account: AccountText
    """The account whose audit trail records the key's calls. The key has no permissions in it."""
    scope: Annotated[str, OneOf("read", "backup", "daily", "accounts", "audit")]
    accounts_max: Annotated[int, Range(1, 1_000_000)] | None = None
    """The number of accounts that it may create. Required with the scope `accounts`, and only then."""
    claim: Claim | None = None
    """Random bytes that only the caller knows. A region with a quorum requires them, and gives the secret only to a
    call that repeats them."""
    name: KeyName | None = None
    """Says what the key is for. The default is its creator and date."""
    valid_seconds: Annotated[int, Range(60, KEY_VALID_S_MAX)] | None = None
    """The time after which the key expires."""


class CreateScopedAccessKeyResponse(CreateAccessKeyResponse, frozen=True, kw_only=True):
    scope: str
    expires: UnixSeconds | None = None


class DeactivateAccessKeyRequest(Shape, frozen=True, kw_only=True):
    access_key_id: AccessKeyIdText


class DeactivateAccessKeyResponse(Shape, frozen=True, kw_only=True):
    """The access key is deactivated: no node of the region accepts it any more."""

    user_arn: str | None = None
    """The user whose long-term access key it was, if any."""


class ListAccessKeysRequest(Shape, frozen=True, kw_only=True):
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The maximum number of entries in the response. The default is 100."""
    marker: AccessKeyIdText | None = None
    """The previous response's `next_marker`."""


class AccessKeyEntry(Shape, frozen=True, kw_only=True):
    access_key_id: str
    account: str
    principal: str | None = None
    """The ARN of the key's owner: a user, or the account's root."""
    operator: bool
    active: bool
    """False once the key was deactivated, after which no node accepts it."""
    created: UnixSeconds
    scope: str | None = None
    """`read`, `backup`, `daily`, `accounts`, `audit` or `all` for an operator's key."""
    accounts_left: int | None = None
    """With the scope `accounts`, the number of further accounts that it may create."""
    name: str | None = None
    """Absent for a user's access key."""
    creator: str | None = None
    """A person's name, an access key id or a node. Absent for a user's key, and one from before region version 8."""
    person: str | None = None
    """The id of the person whose login led to the key, also through other access keys."""
    expires: UnixSeconds | None = None
    last_used: UnixSeconds | None = None
    """For a user's key and an operator's. It can be up to an hour too early."""


class ListAccessKeysResponse(Shape, frozen=True, kw_only=True):
    access_keys: tuple[AccessKeyEntry, ...]
    next_marker: str | None = None
    """Absent on the last page."""


class AccountQuota(Shape, frozen=True, kw_only=True):
    """An account's current usage of keys and storage, and its quota."""

    account: str
    keys: int
    bytes_used: int
    """The size of the keys' rows in the region's state, rounded up to whole blocks."""
    keys_max: int
    aliases_max: int
    """The maximum number of aliases per key."""
    bytes_max: int
    calls_per_second: int | None = None
    """The limit on the uses of the account's keys, whoever calls. Absent if there is none."""
    has_default_rate_limit: bool | None = None
    """Whether that limit is the one for all accounts."""


RATE_LIMIT_MAX: Final = 1_000_000
RateLimit = Annotated[int, Range(0, RATE_LIMIT_MAX)]


class SetDefaultRateLimitRequest(Shape, frozen=True, kw_only=True):
    calls_per_second: RateLimit
    """0 removes the limit."""


class SetDefaultRateLimitResponse(Shape, frozen=True, kw_only=True):
    """Has no fields."""


class SetAccountQuotaRequest(Shape, frozen=True, kw_only=True):
    """Changes an account's quota. Limits that are absent stay unchanged."""

    account: AccountText
    keys_max: QuotaNumber | None = None
    aliases_max: QuotaNumber | None = None
    bytes_max: QuotaNumber | None = None
    calls_per_second: RateLimit | None = None
    """0 removes the account's own rate limit, so that the default applies."""


class SetAccountQuotaResponse(AccountQuota, frozen=True, kw_only=True):
    """The new quota. An account that already exceeds it keeps its resources, but can't add more."""


ServiceNameText = Annotated[str, Length(2, 32), Pattern(r"^[a-z][a-z0-9]+$")]


class RegisterServiceRequest(Shape, frozen=True, kw_only=True):
    """Registers a service, to which accounts may then grant access."""

    name: ServiceNameText
    account: AccountText | None = None
    """The service's own account. If absent, a new one is created."""


class Service(Shape, frozen=True, kw_only=True):
    name: str
    principal: str
    """The service principal, as named in policies and in CreateServiceLinkedRole."""
    account: str
    registered: UnixSeconds


class RegisterServiceResponse(Service, frozen=True, kw_only=True):
    """The service as it is now registered."""


class ListServicesRequest(Shape, frozen=True, kw_only=True):
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The maximum number of entries in the response. The default is 100."""
    marker: ServiceNameText | None = None
    """The previous response's `next_marker`."""


class ListServicesResponse(Shape, frozen=True, kw_only=True):
    services: tuple[Service, ...]
    next_marker: str | None = None
    """Absent on the last page."""


class AddAccountToOrganisationRequest(Shape, frozen=True, kw_only=True):
    """Adds an account to an organisation, or moves it within its own. An organisation exists while it has accounts."""

    account: AccountText
    organisation_id: Annotated[str, Length(1, 34)]
    """The value of `aws:PrincipalOrgID`, such as `o-a1b2c3d4e5`."""
    path: Annotated[str, Length(1, 400)] | None = None
    """The root and the units above the account, such as `r-ab12/ou-ab12-11111111`, for `aws:PrincipalOrgPaths`."""


class AddAccountToOrganisationResponse(Shape, frozen=True, kw_only=True):
    """Every node decides requests with the new membership."""


class RemoveAccountFromOrganisationRequest(Shape, frozen=True, kw_only=True):
    account: AccountText


class RemoveAccountFromOrganisationResponse(Shape, frozen=True, kw_only=True):
    """Every node decides requests without the membership."""


class ListOrganisationAccountsRequest(Shape, frozen=True, kw_only=True):
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The maximum number of entries in the response. The default is 100."""
    marker: AccountText | None = None
    """The previous response's `next_marker`."""


class OrganisationAccount(Shape, frozen=True, kw_only=True):
    account: str
    organisation_id: str
    path: str | None = None
    added: UnixSeconds


class ListOrganisationAccountsResponse(Shape, frozen=True, kw_only=True):
    accounts: tuple[OrganisationAccount, ...]
    next_marker: str | None = None
    """Absent on the last page."""
