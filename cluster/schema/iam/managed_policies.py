"""The rows, commands and operations for managed policies and their versions. From version 3 on.

A user's, role's or group's row lists the ARNs of its managed policies. An ARN is a safe reference, because a policy
can't be renamed, and can't be deleted while it is in use. Decisions read only the policy's row in POLICY_DOCUMENTS,
which changes only with its default version. Tags, other versions and attachments are in other rows, so changing them
invalidates no cached decision of the policy's other holders.

AWS managed policies have no rows except for their attachments (`aws_policies.py`).

Source of limits: "IAM and AWS STS quotas" in the IAM User Guide, at the most that AWS grants on request.
"""

import re
from base64 import b32encode
from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    Footprint,
    SentBy,
    no_details,
    read,
    recorded_tags,
    write,
)
from keycluster.cluster.schema.iam.aws_policies import AWS, aws_policy_document, is_aws_policy
from keycluster.cluster.schema.iam.identities import PolicyRecord, Tags, user_row
from keycluster.cluster.schema.operation import iam_operation
from keycluster.cluster.schema.records import Record, StateReader, Table, decode_record, load
from keycluster.cluster.schema.region.records import region_version
from keycluster.cluster.schema.requests import principal_row
from keycluster.cluster.types import AccountId, ClusterTime
from keycluster.cluster.wire.arn import Arn
from keycluster.cluster.wire.errors import NoSuchEntityException

POLICIES_MAX: Final = 5_000  # Per account.
VERSIONS_MAX: Final = 5
DOCUMENT_CHARACTERS_MAX: Final = 6_144  # White space doesn't count, but `POLICY_BYTES_MAX` applies too.
USER_ATTACHMENTS_MAX: Final = 20
ROLE_ATTACHMENTS_MAX: Final = 25
GROUP_ATTACHMENTS_MAX: Final = 10
POLICY_ID_PREFIX: Final = "ANPA"
POLICY_ID_PATTERN: Final = re.compile(r"ANPA[A-Z2-7]{17}", re.ASCII)


class PolicyUse(IntEnum):
    """The way in which a user, role or group uses a managed policy."""

    PERMISSIONS = 1
    BOUNDARY = 2


class VersionRecord(Record, frozen=True):
    number: int
    created: ClusterTime

    @property
    def version_id(self) -> str:
        return f"v{self.number}"


class ManagedPolicyRecord(Record, frozen=True):
    """A customer managed policy, without its documents."""

    account: AccountId
    name: str  # In its original case. No two policies' names differ only in case.
    path: str
    unique_id: str
    created: ClusterTime
    description: str
    versions: tuple[VersionRecord, ...]  # Oldest first. Each has a row in POLICY_VERSIONS.
    default_version: int
    last_version: int  # Numbers aren't reused, even if the newest version is deleted.
    tags: Tags = ()


class DocumentRecord(Record, frozen=True):
    """One version of a managed policy: a row of POLICY_VERSIONS, or its copy in POLICY_DOCUMENTS."""

    arn: str
    document: str


class AttachmentCountsRecord(Record, frozen=True):
    """The number of a policy's rows in ATTACHMENTS, for one account. The row is deleted when both are 0."""

    arn: str
    attachments: int = 0
    boundaries: int = 0


def policy_arn(partition: str, policy: ManagedPolicyRecord) -> str:
    return f"arn:{partition}:iam::{policy.account}:policy{policy.path}{policy.name}"


def policy_row(account: AccountId, arn: str) -> bytes:
    """Returns the row key in MANAGED_POLICIES and POLICY_DOCUMENTS. `arn` may also be a bare name."""
    return user_row(account, arn.rpartition("/")[2])


def version_row(policy: ManagedPolicyRecord, number: int) -> bytes:
    return policy.account.encode() + policy.unique_id.encode() + number.to_bytes(4, "big")


def attachments_row(account: AccountId, arn: str) -> bytes:
    """Returns the row key in ATTACHMENT_COUNTS, which is also the prefix of the policy's rows in ATTACHMENTS."""
    return account.encode() + principal_row(arn)


def attachment_row(account: AccountId, arn: str, use: PolicyUse, holder_id: str) -> bytes:
    return attachments_row(account, arn) + bytes((use,)) + holder_id.encode()


def load_policy(state: StateReader, partition: str, account: AccountId, arn: str) -> ManagedPolicyRecord | None:
    """Returns the account's policy with exactly this ARN."""
    policy = load(state, Table.MANAGED_POLICIES, policy_row(account, arn), ManagedPolicyRecord)
    return policy if policy is not None and policy_arn(partition, policy) == arn else None


def load_any_policy(state: StateReader, partition: str, account: AccountId, arn: str) -> ManagedPolicyRecord | None:
    """Like `load_policy`, but finds AWS managed policies too."""
    if is_aws_policy(arn):
        return aws_managed_policy(arn.partition(":policy/")[2]) if arn.startswith(f"arn:{partition}:") else None
    return load_policy(state, partition, account, arn)


def aws_managed_policy(path_and_name: str) -> ManagedPolicyRecord:
    """Describes an AWS managed policy, from the part of its ARN after `policy/`. It has one version, dated 1970."""
    path, _, name = f"/{path_and_name}".rpartition("/")
    unique_id = POLICY_ID_PREFIX + b32encode(principal_row(name)).decode()[:17]
    first = VersionRecord(1, ClusterTime(0))
    return ManagedPolicyRecord(AccountId(AWS), name, f"{path}/", unique_id, first.created, "", (first,), 1, 1)


def load_default_version(state: StateReader, account: AccountId, arn: str) -> PolicyRecord | None:
    """Returns the document in effect for one of the account's policies or an AWS managed one. Its name is the ARN."""
    if is_aws_policy(arn):
        return PolicyRecord(arn, aws_policy_document(arn, lambda: region_version(state)))
    found = load(state, Table.POLICY_DOCUMENTS, policy_row(account, arn), DocumentRecord)
    return PolicyRecord(arn, found.document) if found is not None and found.arn == arn else None


def policy_ids(state: StateReader, account: AccountId, arns: Iterable[str]) -> tuple[str, ...]:
    """Returns the unique id of the policy that has each ARN now, or "" if the account has none."""
    found = (load_policy(state, parsed.partition, account, arn) if (parsed := Arn.parse(arn)) else None for arn in arns)
    return tuple("" if policy is None else policy.unique_id for policy in found)


def attached_policy(state: StateReader, account: AccountId, arn: str) -> PolicyRecord:
    """Like `load_default_version`, for a policy that is attached or is a boundary, and so can't have been deleted."""
    found = load_default_version(state, account, arn)
    if found is None:
        raise InvariantBroken(f"a row of account {account} refers to the policy {arn}, which doesn't exist")
    return found


def find_version(policy: ManagedPolicyRecord, arn: str, version_id: str) -> VersionRecord:
    """Returns the version with an id such as `v2`. Raises NoSuchEntityException."""
    found = next((version for version in policy.versions if version.version_id == version_id), None)
    if found is None:
        raise NoSuchEntityException(f"Policy {arn} version {version_id} does not exist or is not attachable.")
    return found


def load_version(state: StateReader, policy: ManagedPolicyRecord, number: int) -> DocumentRecord:
    """Returns the document of a version that is in `policy.versions`."""
    if policy.account == AWS:
        arn = policy_arn("aws", policy)
        return DocumentRecord(arn, aws_policy_document(arn, lambda: region_version(state)))
    found = load(state, Table.POLICY_VERSIONS, version_row(policy, number), DocumentRecord)
    if found is None:
        raise InvariantBroken(f"version {number} of the policy {policy.unique_id} has no document")
    return found


def load_attachment_counts(state: StateReader, account: AccountId, arn: str) -> AttachmentCountsRecord:
    found = load(state, Table.ATTACHMENT_COUNTS, attachments_row(account, arn), AttachmentCountsRecord)
    return found or AttachmentCountsRecord(arn)


def managed_policies_of(
    state: StateReader, account: AccountId, *, after: str = "", limit: int
) -> Iterator[ManagedPolicyRecord]:
    """Yields the account's policies in order of lower-case name, starting after `after`."""
    begin = policy_row(account, after) if after else None
    for _, row in state.scan(Table.MANAGED_POLICIES, prefix=account.encode(), after=begin, limit=limit):
        yield decode_record(row, ManagedPolicyRecord)


class CreatePolicy(Body, frozen=True, tag=16):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    policy_name: str
    path: str
    unique_id: str
    document: str
    description: str
    tags: Tags


class DeletePolicy(Body, frozen=True, tag=17):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    policy_arn: str


class CreatePolicyVersion(Body, frozen=True, tag=18):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    policy_arn: str
    document: str
    set_as_default: bool


class DeletePolicyVersion(Body, frozen=True, tag=19):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    policy_arn: str
    version_id: str


class SetDefaultPolicyVersion(Body, frozen=True, tag=20):
    since: ClassVar[int] = features.MANAGED_POLICIES.since

    policy_arn: str
    version_id: str
    document: str  # The version's document as the proposer read it, for the audit record. `apply` checks it.


DECLARATIONS: Final = (
    write(
        CreatePolicy,
        iam_operation(
            "iam:CreatePolicy",
            "Creates a managed policy.",
            notes="""
            Only the default version is in effect, and a policy can't be attached outside its account. Repeating an
            attachment or a group membership changes nothing. Detaching a policy that isn't attached gets
            `NoSuchEntity`, exceeding a limit gets `LimitExceeded`, and deleting a policy, version, user, group, role or
            instance profile that is still in use gets `DeleteConflict`.
            """,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(new_policy=body.document),
        recorded={
            "policy_name": lambda body: body.policy_name,
            "path": lambda body: body.path,
            "policy_document": lambda body: body.document,
            "description": lambda body: body.description,
            "tags": lambda body: recorded_tags(body.tags),
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    read(
        iam_operation("iam:GetPolicy", "Describes a managed policy, without its document."),
        recorded=("policy_arn",),
        resources=(),
    ),
    read(
        iam_operation("iam:ListPolicies", "Lists managed policies (paginated)."),
        recorded=("scope", "only_attached", "policy_usage_filter", "path_prefix", "marker", "max_items"),
        resources=(),
    ),
    write(
        DeletePolicy,
        iam_operation("iam:DeletePolicy", "Deletes a managed policy that is unused and has only its default version."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(managed_policy=body.policy_arn),
        recorded={"policy_arn": lambda body: body.policy_arn},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
    write(
        CreatePolicyVersion,
        iam_operation("iam:CreatePolicyVersion", "Adds a version to a managed policy, which can have five."),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(managed_policy=body.policy_arn, new_policy=body.document),
        recorded={
            "policy_arn": lambda body: body.policy_arn,
            "policy_document": lambda body: body.document,
            "set_as_default": lambda body: body.set_as_default,
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    read(
        iam_operation("iam:GetPolicyVersion", "Returns a version of a managed policy, with its document."),
        recorded=("policy_arn", "version_id"),
        resources=(),
    ),
    read(
        iam_operation("iam:ListPolicyVersions", "Lists a managed policy's versions, newest first (paginated)."),
        recorded=("policy_arn", "marker", "max_items"),
        resources=(),
    ),
    write(
        SetDefaultPolicyVersion,
        iam_operation("iam:SetDefaultPolicyVersion", "Puts a version of a managed policy into effect."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(managed_policy=body.policy_arn, new_policy=body.document),
        recorded={"policy_arn": lambda body: body.policy_arn, "version_id": lambda body: body.version_id},
        resources=(),
        details=lambda body: {"PolicyDocument": body.document},
        restore=AfterRestore(Effect.BOTH, has_steps=True),
    ),
    write(
        DeletePolicyVersion,
        iam_operation("iam:DeletePolicyVersion", "Deletes a version of a managed policy, other than the default."),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(managed_policy=body.policy_arn),
        recorded={"policy_arn": lambda body: body.policy_arn, "version_id": lambda body: body.version_id},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
)
