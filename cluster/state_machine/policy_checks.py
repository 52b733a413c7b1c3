"""Checks stored policies against a region version's step budget and rules for trust policies. Reads no state."""

from typing import Annotated, Final

from keycluster.cluster import features
from keycluster.cluster.authorisation.assuming import trust_policy_of
from keycluster.cluster.authorisation.policy import policy_of
from keycluster.cluster.authorisation.principal_policies import IdentityPolicies
from keycluster.cluster.authorisation.principals import compile_subject
from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.authorisation.stored_policies import identity_policies, is_over_budget
from keycluster.cluster.policies import Policy, root, trust
from keycluster.cluster.policies.budget import POLICY_STEPS_MAX, READ_STEPS_MAX, Budget
from keycluster.cluster.schema.iam.groups import GroupRecord
from keycluster.cluster.schema.iam.identities import PolicyRecord, RoleRecord, UserRecord
from keycluster.cluster.schema.iam.managed_policies import DocumentRecord
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.records import Record, Table, account_of_row, decode_record
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.state_machine.iam.targets import Holder, holder_arn
from keycluster.cluster.versions import Since

BATCH_STEPS: Final = 2 * READ_STEPS_MAX
"""The work after which one batch of a scan ends."""
ROW_STEPS: Final = 20_000
ROW_BYTE_STEPS: Final = 10

REVIEWED_TABLES: Final = (Table.KEYS, Table.USERS, Table.ROLES, Table.GROUPS, Table.POLICY_DOCUMENTS)
HOLDERS: Final[dict[int, type[Holder]]] = {Table.USERS: UserRecord, Table.ROLES: RoleRecord, Table.GROUPS: GroupRecord}


class PolicyFindingRecord(Record, frozen=True):
    """A key, user, role, group or managed policy whose policies are over the step budget or unsafe."""

    arn: str
    is_over_budget: Annotated[bool, Since(4)] = True
    trust_problem: Annotated[str, Since(4)] = ""


class PolicyChecker:
    """Checks one batch of rows, and adds up the work in steps."""

    def __init__(self, region: RegionRecord, budget: Budget) -> None:
        self._region, self._budget = region, budget
        self.steps = 0

    def row(self, table: int, key: bytes, row: bytes) -> PolicyFindingRecord | None:
        """Checks the policies in a row of `REVIEWED_TABLES`."""
        region, budget, problem = self._region, self._budget, ""
        own: tuple[Policy, ...] = ()
        inline: tuple[Policy, ...] = ()
        if table == Table.KEYS:
            record = decode_record(row, KeyRecord)
            arn = key_arn(region, record.account, record.key_id)
            own = () if record.policy is None else (policy_of(record, region.partition, budget),)
        elif table == Table.POLICY_DOCUMENTS:
            managed = decode_record(row, DocumentRecord)
            arn = managed.arn
            own = identity_policies(account_of_row(key), [PolicyRecord(arn, managed.document)], budget)
        else:
            holder = holder_in(table, row)
            arn, inline = (
                holder_arn(region.partition, holder),
                identity_policies(holder.account, holder.policies, budget),
            )
            if isinstance(holder, RoleRecord):
                own = (trust_policy_of(holder, budget),)
                problem = (
                    trust.trust_problem(own[0].document) if budget.version >= features.TRUST_POLICY_CHECKS.since else ""
                )
        self.steps += sum(policy.read_steps for policy in (*own, *inline))
        is_over = is_over_budget(*own) or is_over_budget(*inline)
        return PolicyFindingRecord(arn, is_over, problem) if is_over or problem else None

    def principal(self, holder: Holder, records: IdentityPolicies) -> PolicyFindingRecord | None:
        """Checks a user's or role's own, group and managed policies together."""
        if not records.shared and not records.boundary:
            return None
        subject = compile_subject(root(holder.account), records, budget=self._budget)
        parts = (subject.policies, *(limit.policies for limit in subject.limits))
        self.steps += BATCH_STEPS if subject.barred else sum(one.read_steps for part in parts for one in part)
        if subject.barred or any(sum(one.steps for one in part) > POLICY_STEPS_MAX for part in parts):
            return PolicyFindingRecord(holder_arn(self._region.partition, holder))
        return None


def holder_in(table: int, row: bytes) -> Holder:
    return decode_record(row, HOLDERS[table])
