"""Operators' requests and responses for accounts' life cycle, the guardrail, and the reset of a key policy."""

from typing import Annotated, Final, override

from keycluster.cluster.wire.account_names import ACCOUNT_NAME
from keycluster.cluster.wire.admin.accounts import AccountQuota
from keycluster.cluster.wire.admin.audit import AuditHead
from keycluster.cluster.wire.admin.copies import FormerPlace
from keycluster.cluster.wire.admin.fields import AccessKeyIdText, AccountText
from keycluster.cluster.wire.constraints import Length, Pattern, Range
from keycluster.cluster.wire.custody import Claim
from keycluster.cluster.wire.shape import Shape, UnixSeconds

AccountName = Annotated[str, Pattern(ACCOUNT_NAME)]
RESUMED_ACCOUNTS_MAX: Final = 1_000
STATEMENT_FORMAT: Final = "keycluster/account-statement/1"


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
    """The id of the access key or person that created the account. This and `created` are present unless `is_new`."""
    created: UnixSeconds | None = None

    @override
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
    """`Active`, `Suspended`, `Closing`, `Erasing` or `Closed`. Absent for an unused id."""
    created: UnixSeconds | None = None
    creator: str | None = None
    """The id of the access key or person that created the account, if that is known."""
    person: str | None = None
    """The id of the person whose login led to the account."""
    suspended: UnixSeconds | None = None
    closes_at: UnixSeconds | None = None
    """The end of the closure's waiting period."""


class ListAccountsRequest(Shape, frozen=True, kw_only=True):
    name: AccountName | None = None
    """Lists only the account with this name, or with this id."""
    creator: AccessKeyIdText | None = None
    """Lists only the accounts that this access key or person created. A page may then be empty."""
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The maximum number of entries in the response. The default is 100."""
    marker: AccountText | None = None
    """The previous response's `next_marker`."""


class ListAccountsResponse(Shape, frozen=True, kw_only=True):
    accounts: tuple[AccountEntry, ...]
    next_marker: str | None = None
    """Absent on the last page."""
    default_calls_per_second: int | None = None
    """The rate limit of each account that has none of its own. Absent if there is none."""


class DescribeAccountRequest(Shape, frozen=True, kw_only=True):
    account: AccountName
    """The account's id or name."""


class RemainingCopy(Shape, frozen=True, kw_only=True):
    """A place that may still have an erased account's keys or data."""

    kind: str
    """`node`, `archive`, `timelines`, `bucket-versions`, `stray-file`, `unknown-archive`, `key-store`, or the kind of
    a former place. Outside the region: `backup-files`, `copies`, `related-keys`, `hsm-backups` or `trail`."""
    text: str
    name: str | None = None
    """The id of the node or key store, the timeline's prefix, or the former place's name. Absent if `is_outside`."""
    is_outside: bool = False
    """Whether these are copies that the region can never examine. `is_gone_from_region` says nothing about them."""


class AccountErasure(Shape, frozen=True, kw_only=True):
    """The progress of a closure, and its evidence."""

    erased: UnixSeconds | None = None
    """The time at which the region had deleted all keys and identities."""
    waiting: str | None = None
    """The reason why an erasure that is due isn't complete, if something holds it up."""
    key_stores_left: tuple[str, ...] = ()
    """The custom key stores whose HSMs haven't all confirmed the deletion of the keys' material."""
    archive_loses_keys: UnixSeconds | None = None
    """The date by which pruning should remove the keys from the archive's current timeline. Absent once it has."""
    is_archive_pruned: bool | None = None
    """Whether a listing of the archive has just shown that no timeline can have the keys. Absent if the region has no
    archive."""
    remaining_copies: tuple[RemainingCopy, ...] = ()
    is_gone_from_region: bool = False
    """Whether the account is erased, and all members, timelines, key stores and former places are known or attested to
    have lost its keys. Only the copies with `is_outside` then remain."""
    wiped_places: tuple[FormerPlace, ...] = ()
    """The former places that count as clean because an operator has attested that."""


class DescribeAccountResponse(AccountEntry, frozen=True, kw_only=True):
    """An account's state, usage and quota. After an upgrade, usage is too low until existing keys have been counted."""

    erasure: AccountErasure | None = None
    """Absent unless the account is closed, or is being closed."""


class SignAccountStatementRequest(Shape, frozen=True, kw_only=True):
    account: AccountText
    files_sha256: Annotated[str, Pattern("^[0-9a-f]{64}$")] | None = None
    """The hash of the list of an export's files. The statement repeats it, and the region doesn't check it."""


class AccountStatement(Shape, frozen=True, kw_only=True):
    """The region's statement about an account, for its owner."""

    format: str
    region: str
    time: UnixSeconds
    account: str
    name: str | None = None
    state: str
    created: UnixSeconds | None = None
    closes_at: UnixSeconds | None = None
    erasure: AccountErasure | None = None
    head: AuditHead | None = None
    """Absent until the account's trail has a digest."""
    files_sha256: str | None = None


class SignAccountStatementResponse(Shape, frozen=True, kw_only=True):
    statement: bytes
    """An `AccountStatement` in JSON."""
    signature: bytes
    """RSASSA-PKCS1-v1_5 with SHA-256, over `statement`."""
    public_key: bytes
    """The key that also signs the region's digests (PKCS #1, DER)."""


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
    """A policy of Deny statements, whose only principal may be `*`. An empty string removes the guardrail."""


class SetGuardrailResponse(Shape, frozen=True, kw_only=True):
    """Every node decides requests with the new guardrail."""


class PreviewGuardrailRequest(Shape, frozen=True, kw_only=True):
    policy: Annotated[str, Length(1, 32768)]
    """The policy that would replace the guardrail."""
    marker: Annotated[bytes, Length(1, 1024)] | None = None
    """The previous response's `next_marker`."""


class GuardrailLoss(Shape, frozen=True, kw_only=True):
    """Access that a new guardrail would end. The conditions of the policies that give it aren't evaluated."""

    principal: str
    """An ARN, a service principal, or `*` for all other accounts. A root stands for its whole account."""
    account_name: str | None = None
    resource_type: str
    """`key`, `role`, or `account` for the actions on neither, such as CreateKey and those of IAM."""
    is_own: bool
    """Whether the resources are in the principal's account."""
    actions: tuple[str, ...]
    is_certain: bool
    """Whether every such request would be denied. Otherwise that depends on the request or the caller."""
    statements: tuple[int, ...]
    """The numbers of the new statements that deny it."""
    count: int
    """The number of resources. The same entry may be on several pages: add up its counts."""


class PreviewGuardrailResponse(Shape, frozen=True, kw_only=True):
    losses: tuple[GuardrailLoss, ...]
    next_marker: bytes | None = None
    """Absent on the last page. A page may be empty and not be the last."""


class ResetKeyPolicyRequest(Shape, frozen=True, kw_only=True):
    key_id: Annotated[str, Length(1, 2048)]
    """The key's id or ARN, in any account."""


class ResetKeyPolicyResponse(Shape, frozen=True, kw_only=True):
    """The key has the default policy. Its grants stay."""

    arn: str
