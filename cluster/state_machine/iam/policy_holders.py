"""Writes the rows of users, roles and groups, and keeps the indexes of attachments and group members in step.

Every write of such a row goes through `put_holder` or `delete_holder`, so no handler can forget an index.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from keycluster.cluster.authorisation.stored_policies import (
    PRINCIPAL_READ_STEPS_MAX,
    check_identity_budget,
    compiled,
    is_cheaper,
)
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.policies.budget import POLICY_STEPS_MAX, Budget
from keycluster.cluster.schema.iam.groups import (
    GROUP_ID_PREFIX,
    GroupNameRecord,
    GroupRecord,
    group_by_id,
    group_name_row,
    group_row,
)
from keycluster.cluster.schema.iam.identities import (
    IdentityKind,
    PolicyRecord,
    RoleRecord,
    UserRecord,
    kind_of,
    load_identity,
    load_role,
    load_user,
    user_row,
)
from keycluster.cluster.schema.iam.managed_policies import (
    PolicyUse,
    attached_policy,
    attachment_row,
    attachments_row,
    load_attachment_counts,
)
from keycluster.cluster.schema.records import EMPTY_ROW, StateReader, StateWriter, Table, load, store
from keycluster.cluster.state_machine.iam.targets import Holder, noun_of
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.errors import LimitExceededException


def put_holder(state: StateWriter, holder: Holder, *, replacing: Holder | None) -> None:
    """Writes the row. `replacing` is its stored record, which may have another name."""
    _reindex(state, holder, _references(replacing), _references(holder))
    table, row = _name_row(holder)
    is_new_name = replacing is None or _name_row(replacing) != (table, row)
    if replacing is not None and is_new_name:
        state.delete(*_name_row(replacing))
    if isinstance(holder, GroupRecord):
        store(state, Table.GROUPS, group_row(holder.account, holder.unique_id), holder)
        if is_new_name:
            store(state, table, row, GroupNameRecord(holder.unique_id))
    else:
        store(state, table, row, holder)


def delete_holder(state: StateWriter, holder: Holder) -> None:
    """Deletes the row, and with it the holder's attachments, boundary and group memberships."""
    _reindex(state, holder, _references(holder), set())
    state.delete(*_name_row(holder))
    if isinstance(holder, GroupRecord):
        state.delete(Table.GROUPS, group_row(holder.account, holder.unique_id))


def find_holder_by_id(state: StateReader, account: AccountId, unique_id: str) -> Holder | None:
    if unique_id.startswith(GROUP_ID_PREFIX):
        return load(state, Table.GROUPS, group_row(account, unique_id), GroupRecord)
    identity = load_identity(state, unique_id)
    if identity is None or identity.account != account:
        return None
    return (load_user if kind_of(unique_id) is IdentityKind.USER else load_role)(state, account, identity.name)


def holder_by_id(state: StateReader, account: AccountId, unique_id: str) -> Holder:
    """Returns a user, role or group that an index row refers to, and that therefore exists."""
    holder = find_holder_by_id(state, account, unique_id)
    if holder is None:
        raise InvariantBroken(f"an index of account {account} refers to {unique_id}, which doesn't exist")
    return holder


def _name_row(holder: Holder) -> tuple[Table, bytes]:
    if isinstance(holder, GroupRecord):
        return Table.GROUP_NAMES, group_name_row(holder.account, holder.name)
    return Table.ROLES if isinstance(holder, RoleRecord) else Table.USERS, user_row(holder.account, holder.name)


_Reference = tuple[str, PolicyUse | None]
"""A managed policy's ARN and its use, or a group's unique id and None."""


def _references(holder: Holder | None) -> set[_Reference]:
    if holder is None:
        return set()
    found: set[_Reference] = {(arn, PolicyUse.PERMISSIONS) for arn in holder.attached}
    if not isinstance(holder, GroupRecord) and holder.boundary:
        found.add((holder.boundary, PolicyUse.BOUNDARY))
    if isinstance(holder, UserRecord):
        found.update((group_id, None) for group_id in holder.groups)
    return found


def _reindex(state: StateWriter, holder: Holder, old: set[_Reference], new: set[_Reference]) -> None:
    for target, use in (*sorted(old - new), *sorted(new - old)):
        is_added = (target, use) in new
        if use is None:
            table, row = Table.GROUP_MEMBERS, group_row(holder.account, target) + holder.unique_id.encode()
        else:
            table, row = Table.ATTACHMENTS, attachment_row(holder.account, target, use, holder.unique_id)
            _count_use(state, holder, target, use, 1 if is_added else -1)
        if is_added:
            state.put(table, row, EMPTY_ROW)
        else:
            state.delete(table, row)


def _count_use(state: StateWriter, holder: Holder, arn: str, use: PolicyUse, change: int) -> None:
    counts, row = load_attachment_counts(state, holder.account, arn), attachments_row(holder.account, arn)
    if use is PolicyUse.BOUNDARY:
        counts = replace(counts, boundaries=counts.boundaries + change)
    else:
        counts = replace(counts, attachments=counts.attachments + change)
    if counts.attachments or counts.boundaries:
        store(state, Table.ATTACHMENT_COUNTS, row, counts)
    else:
        state.delete(Table.ATTACHMENT_COUNTS, row)


def identity_policies_of(state: StateReader, holder: Holder) -> Iterator[PolicyRecord]:
    """Yields the holder's inline and attached policies, and those of its groups. Reads rows only as it needs them."""
    yield from holder.policies
    for arn in holder.attached:
        yield attached_policy(state, holder.account, arn)
    for group_id in holder.groups if isinstance(holder, UserRecord) else ():
        yield from identity_policies_of(state, group_by_id(state, holder.account, group_id))


def check_inline_cost(state: StateReader, old: Holder, new: Holder, budget: Budget) -> None:
    """Raises LimitExceededException if a new inline policy takes its holder over the step budget, or further over."""
    check_identity_budget(new.account, old.policies, new.policies, f"{noun_of(new)} {new.name}", budget)
    has_others = new.attached or (isinstance(new, UserRecord) and new.groups)
    if has_others and (budget.is_legacy or not is_cheaper(new.account, old.policies, new.policies, budget)):
        check_total_cost(state, new, budget)


def check_total_cost(state: StateReader, holder: Holder, budget: Budget) -> None:
    """Raises LimitExceededException if all identity policies of the holder together are over the step budget."""
    steps = read_steps = 0
    seen: set[PolicyRecord] = set()
    for record in identity_policies_of(state, holder):
        if record in seen:  # A managed policy may come through several groups.
            continue
        seen.add(record)
        policy = compiled(holder.account, record.document, PolicyKind.IDENTITY, budget, name=record.name)
        steps, read_steps = steps + policy.steps, read_steps + policy.read_steps
        if steps > POLICY_STEPS_MAX or read_steps > PRINCIPAL_READ_STEPS_MAX:
            raise LimitExceededException(
                f"The policies of {noun_of(holder)} {holder.name} would be too complex together. Use fewer policies, "
                "conditions, wildcards or policy variables."
            )
