"""Operators' requests and responses for accounts' life cycle, the guardrail, and the reset of a key policy."""

from typing import Annotated, Final

from keycluster.cluster.wire.admin.accounts import AccountQuota
from keycluster.cluster.wire.admin.fields import AccessKeyIdText, AccountText
from keycluster.cluster.wire.constraints import Length, Pattern, Range
from keycluster.cluster.wire.custody import Claim
from keycluster.cluster.wire.shape import Shape, UnixSeconds

ACCOUNT_NAME: Final = r"^[a-z0-9][a-z0-9._-]{0,62}$"
AccountName = Annotated[str, Pattern(ACCOUNT_NAME)]
RESUMED_ACCOUNTS_MAX: Final = 1_000


class CreateAccountRequest(Shape, frozen=True, kw_only=True):
    name: AccountName
    """The account's permanent name, which is unique in the region."""
    account: AccountText | None = None
    """The account's id, for example the one that it has in another region. If absent, the region draws one."""
    trust_policy: Annotated[str, Length(1, 8192)] | None = None
    """If set, the first administrator is a role with this trust policy, and no root access key is created. A
    provider's ARN without an account, as in `arn:aws:iam:::oidc-provider/HOST`, gets the new account's id."""
    role_name: Annotated[str, Length(1, 64)] | None = None
    """That role's name. The default is `admin`."""
    claim: Claim | None = None
    """Random bytes that only the caller knows. A region with a quorum requires them, and gives the secret only to a
    call that repeats them."""


class CreateAccountResponse(Shape, frozen=True, kw_only=True):
    account: str
    name: str
    is_new: bool
    """False if an earlier call with the same parameters created the account. Then there is no access key."""
    access_key_id: str | None = None
    secret_access_key: str | None = None
    """The secret of the root's access key, which is shown only once."""
    role_arn: str | None = None
    creator: str | None = None
    """The id of the access key that created the account. This and `created` are present unless `is_new`."""
    created: UnixSeconds | None = None

    def __repr__(self) -> str:
        return f"CreateAccountResponse(account={self.account!r}, name={self.name!r}, is_new={self.is_new})"


class NameAccountRequest(Shape, frozen=True, kw_only=True):
    account: AccountText
    name: AccountName


class NameAccountResponse(Shape, frozen=True, kw_only=True):
    """The account has the name."""


class AccountEntry(AccountQuota, frozen=True, kw_only=True):
    name: str | None = None
    state: str | None = None
    """`Active`, `Suspended`, `Closing`, `Erasing` or `Closed`. Absent for an unused id, and before region version 7."""
    created: UnixSeconds | None = None
    creator: str | None = None
    """The id of the access key that created the account, if that is known."""
    suspended: UnixSeconds | None = None
    closes_at: UnixSeconds | None = None
    """The end of the closure's waiting period."""


class ListAccountsRequest(Shape, frozen=True, kw_only=True):
    name: AccountName | None = None
    """Lists only the account with this name, or with this id."""
    creator: AccessKeyIdText | None = None
    """Lists only the accounts that this access key created. A page may then be empty."""
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The maximum number of entries in the response. The default is 100."""
    marker: AccountText | None = None
    """The previous response's `next_marker`."""


class ListAccountsResponse(Shape, frozen=True, kw_only=True):
    accounts: tuple[AccountEntry, ...]
    next_marker: str | None = None
    """Absent on the last page."""


class DescribeAccountRequest(Shape, frozen=True, kw_only=True):
    account: AccountName
    """The account's id or name."""


class RemainingCopy(Shape, frozen=True, kw_only=True):
    """A place that may have an erased account's keys or data, and that the region can't erase."""

    kind: str
    """`backup-files`, `bucket-versions`, `timelines`, `related-keys`, `hsm-backups` or `trail`."""
    text: str


class AccountErasure(Shape, frozen=True, kw_only=True):
    """The progress of a closure, and its evidence."""

    erased: UnixSeconds | None = None
    """The time at which the region had deleted all keys and identities."""
    waiting: str | None = None
    """The reason why an erasure that is due isn't complete, if something holds it up."""
    key_stores_left: tuple[str, ...] = ()
    """The custom key stores whose HSMs haven't all confirmed the deletion of the keys' material."""
    archive_loses_keys: UnixSeconds | None = None
    """The date by which pruning should remove the keys from the archive. Absent once it has, and without an archive."""
    is_archive_pruned: bool | None = None
    """Whether the leader has found no object in the archive's timeline that is older than the erasure. Absent if the
    region has no archive."""
    remaining_copies: tuple[RemainingCopy, ...] = ()


class DescribeAccountResponse(AccountEntry, frozen=True, kw_only=True):
    """An account's state, usage and quota. After an upgrade, usage is too low until existing keys have been counted."""

    erasure: AccountErasure | None = None
    """Absent unless the account is closed, or is being closed."""


class ListAccountDependentsRequest(Shape, frozen=True, kw_only=True):
    account: AccountText
    marker: Annotated[bytes, Length(1, 256)] | None = None
    """The previous response's `next_marker`."""


class AccountDependent(Shape, frozen=True, kw_only=True):
    """Somebody outside an account who may have access to its keys or roles. Conditions aren't evaluated."""

    name: str
    """An account's id, `*`, a service principal, an issuer or a region."""
    via: str
    """`key-policy`, `grant`, `role`, `replica`, `primary` or `sibling` (another replica); or `service` if the
    account is that service's own."""
    count: int
    """The number of such keys, grants or roles. The same entry may be on several pages: add up its counts."""


class ListAccountDependentsResponse(Shape, frozen=True, kw_only=True):
    dependents: tuple[AccountDependent, ...]
    next_marker: bytes | None = None
    """Absent on the last page."""


class SuspendAccountRequest(Shape, frozen=True, kw_only=True):
    account: AccountText


class SuspendAccountResponse(Shape, frozen=True, kw_only=True):
    """No node accepts the account's calls, or lets anybody use its keys."""

    related_keys: tuple[AccountDependent, ...] = ()
    """The other regions with replicas or primaries of its keys. Those still work."""


class ResumeAccountsRequest(Shape, frozen=True, kw_only=True):
    accounts: Annotated[tuple[AccountText, ...], Length(1, RESUMED_ACCOUNTS_MAX)]


class ResumeAccountsResponse(Shape, frozen=True, kw_only=True):
    """All of the accounts are active."""


class CloseAccountRequest(Shape, frozen=True, kw_only=True):
    account: AccountText
    pending_window_in_days: Annotated[int, Range(7, 30)] | None = None
    """The waiting period. The default is 30."""


class CloseAccountResponse(Shape, frozen=True, kw_only=True):
    account: str
    closes_at: UnixSeconds


class GetGuardrailRequest(Shape, frozen=True, kw_only=True):
    """Requests the region's guardrail."""


class GetGuardrailResponse(Shape, frozen=True, kw_only=True):
    policy: str | None = None
    """Absent if the region has none."""
    updated: UnixSeconds | None = None


class SetGuardrailRequest(Shape, frozen=True, kw_only=True):
    policy: Annotated[str, Length(0, 32768)]
    """A policy of Deny statements, without principals. An empty string removes the guardrail."""


class SetGuardrailResponse(Shape, frozen=True, kw_only=True):
    """Every node decides requests with the new guardrail."""


class ResetKeyPolicyRequest(Shape, frozen=True, kw_only=True):
    key_id: Annotated[str, Length(1, 2048)]
    """The key's id or ARN, in any account."""


class ResetKeyPolicyResponse(Shape, frozen=True, kw_only=True):
    """The key has the default policy. Its grants stay."""

    arn: str
