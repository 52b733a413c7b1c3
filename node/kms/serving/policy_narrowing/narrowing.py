"""Narrows a restored policy by the policy that replaced it after the backup.

Replacing a policy can both grant and revoke access, and only the revocation may be replayed. So the result allows a
request only if both policies allow it, and denies it if either denies it. The one exception, `_with_administrator`,
keeps a key from becoming unmanageable.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from keycluster.cluster.authorisation.stored_policies import read_new_policy
from keycluster.cluster.policies import (
    LINKED_PATH,
    AccessRequest,
    PolicyKind,
    Principal,
    compile_policy,
    decide,
    read_policy,
    root,
    session,
    user,
)
from keycluster.cluster.policies.budget import SERVING, Meter, OverBudget
from keycluster.cluster.policies.document import CURRENT
from keycluster.cluster.policies.language_versions import current_statements
from keycluster.cluster.policies.principal_element import named_identity
from keycluster.cluster.schema.iam.identities import UNIQUE_ID_PATTERN
from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.errors import (
    KmsError,
    LimitExceededException,
    ValidationException,
)
from keycluster.node.kms.serving.policy_narrowing.statements import EVERYBODY, USER_ID, Statement

STATEMENTS_MAX: Final = 1_000
"""Limit on the statements in a result. It is more than fit in any policy."""
STEPS_MAX: Final = 10_000_000_000
"""The limit on the evaluation steps for intersecting two policies.

Only an operator can request that, and it runs in a thread.
"""
PUT_KEY_POLICY: Final = "kms:PutKeyPolicy"
NO_POLICY: Final = ""

_ADMINISTRATOR: Final = (
    '{"Version":"2012-10-17","Statement":{"Effect":"Allow","Action":"kms:PutKeyPolicy","Resource":"*"}}'
)
_NOTHING: Final = {PolicyKind.KEY: "kms:ListKeys", PolicyKind.TRUST: "sts:AssumeRole"}
"""Actions for a placeholder Deny. A policy needs a statement, and this one has no effect if nothing is allowed."""


class Identity(NamedTuple):
    """A user or role that exists in the restored region."""

    arn: str
    unique_id: str


class BoundPolicy(NamedTuple):
    """A policy, and the identities that its principals stand for."""

    text: str
    """The policy's JSON document, or `NO_POLICY` if the policy is absent."""
    identities: Mapping[str, Identity]
    """The user or role that each ARN or unique id in the policy stands for.

    One that isn't listed was deleted, or created after the backup.
    """


@dataclass(frozen=True, slots=True)
class Narrowing:
    """Restricts one restored policy to the access that its replacement, written after the backup, also allows."""

    kind: PolicyKind
    partition: str
    restored: BoundPolicy
    later: BoundPolicy
    key_arn: str = ""
    """The ARN of the key, for a key policy."""

    def narrow(self) -> str | None:
        """Returns the narrowed policy with its principals' current ARNs, or None if `restored` needs no change.

        Raises LimitExceededException or MalformedPolicyDocumentException if the result can't be written as a policy.
        """
        with _metered() as meter:
            old, new = self._statements(meter)
            if old == new:
                return None
            allows = _common_allows(_with_effect(old, "Allow"), _with_effect(new, "Allow"), meter)
            statements, added = old, _new_denies(new, old, meter)
            if added or allows != _with_effect(old, "Allow"):
                statements = [*_distinct(allows, meter), *_with_effect(old, "Deny"), *added]
            if self.kind is PolicyKind.KEY:
                statements = self._with_administrator(statements, new, meter)
            is_same = all(one in old for one in statements) and all(one in statements for one in old)
            return None if is_same else self._write(statements, meter)

    def check_administrator(self) -> None:
        """Raises ValidationException unless somebody is certain to be able to replace the restored key policy.

        A policy that equals the one written after the backup passes too.

        Whether somebody can meet the policy's conditions, or should stand in, is for an operator to decide.
        """
        with _metered() as meter:
            old, new = self._statements(meter)
            is_later = self.later is not self.restored and old == new and not self._names_missing_principal(meter)
            if is_later or self._is_manageable(old, new, meter):
                return
            try:
                self._write(self._with_root(old, meter), meter)
                cost = "and exempts the root from the Deny statements in the way"
            except LimitExceededException:
                cost = "but the policy is too large for that and is discarded: nobody can use the key until then"
        raise ValidationException(
            f"Perhaps nobody can replace the key's policy. --root-manages {self.key_arn.rpartition('/')[2]} lets its "
            f"account's root do that, {cost}"
        )

    def with_root_as_administrator(self) -> str | None:
        """Returns `restored` with an unconditional kms:PutKeyPolicy for the account's root, or None if it has that."""
        with _metered() as meter:
            old = list(self._current(self.restored, meter))
            statements = self._with_root(old, meter)
            try:
                return None if statements == old else self._write(statements, meter)
            except LimitExceededException:  # Unusable until the root stores a policy is better than unmanageable.
                closed = Statement.read({"Effect": "Deny", "NotAction": PUT_KEY_POLICY}, self.partition, meter)
                return self._write(self._with_root([closed], meter), meter)

    def _with_root(self, statements: Sequence[Statement], meter: Meter) -> list[Statement]:
        only_root = {"Principal": {"AWS": self._account}, "Condition": {"StringEquals": {USER_ID: self._account}}}
        written = {"Sid": "RootAfterRestore", "Effect": "Allow", "Action": PUT_KEY_POLICY, **only_root}
        rescue = Statement.read(written, self.partition, meter)
        return [
            *(one.except_for(self._account) if _blocks(one) else one for one in statements if one != rescue),
            rescue,
        ]

    def _statements(self, meter: Meter) -> tuple[list[Statement], list[Statement]]:
        return list(self._current(self.restored, meter)), list(self._current(self.later, meter))

    def _current(self, policy: BoundPolicy, meter: Meter) -> Iterator[Statement]:
        """Yields the statements with their principals' current ARNs, and without those that don't exist."""
        unique_ids, known = self._unique_ids, policy.identities
        for statement in self._read(policy.text, meter):
            left = frozenset(
                (kind, known[name].arn if name in known else name)
                for kind, name in statement.principals
                if name in known or named_identity(name) is None
            )
            if left:
                yield replace(statement, principals=left, unique_ids=unique_ids)
            elif statement.excludes_principals:
                for_all = replace(statement, principals=frozenset({EVERYBODY}), excludes_principals=False)
                yield for_all.except_for("deleted")  # Exempts nobody, but shows that somebody was exempt.

    @property
    def _unique_ids(self) -> dict[str, str]:
        return dict((*self.restored.identities.values(), *self.later.identities.values()))

    def _with_administrator(
        self, statements: list[Statement], later: Sequence[Statement], meter: Meter
    ) -> list[Statement]:
        """Returns the key policy's statements, extended if necessary so that somebody can still replace the policy.

        The extension is for the administrators of the policy that was written after the backup.

        They get kms:PutKeyPolicy only in combination with an identity policy that their account must give them.
        """
        written = {"Sid": "AfterRestore", "Effect": "Allow", "Principal": {"AWS": self._account}}
        account = Statement.read(written | {"Action": PUT_KEY_POLICY}, self.partition, meter)
        rescues = [rescue for allow in _with_effect(later, "Allow") for rescue in account.intersect(allow, meter)]
        if not rescues or self._is_manageable(statements, later, meter):
            return statements
        allows, denies = _with_effect(statements, "Allow"), _with_effect(statements, "Deny")
        allows += [one for one in rescues if not any(one.is_within(other, meter) for other in allows)]
        if self._is_manageable(allows + denies, later, meter):
            return allows + denies
        eased = (one.without_action(PUT_KEY_POLICY) if _blocks(one) and one not in later else one for one in denies)
        denies = [one for one in eased if one.actions]
        return allows + denies + _new_denies(later, denies, meter)

    def _is_manageable(self, statements: Sequence[Statement], later: Sequence[Statement], meter: Meter) -> bool:
        """Whether somebody can replace the key policy, assuming the worst of each condition on the request.

        The exception is a condition that all administrators of the later policy had to meet too.
        """
        written = _with_effect(self._read(self.later.text, meter), "Allow")  # Also those of lost administrators.
        of_all = [one.request_conditions for one in written if PUT_KEY_POLICY in one.actions]

        def counts(statement: Statement) -> bool:
            if statement.effect == "Deny":
                return not (statement in later and _binds_all_alike(statement))
            unknown = statement.conditions.items() - statement.principal_conditions.items()
            return all(unknown <= met.items() for met in of_all or [{}])

        worst = (one for one in statements if PUT_KEY_POLICY in one.actions and counts(one))
        return self._has_administrator([replace(one, conditions=one.principal_conditions) for one in worst], meter)

    def _names_missing_principal(self, meter: Meter) -> bool:
        """Whether the later policy names a user or role that doesn't exist, as a principal or in a condition."""
        names = (name for statement in self._read(self.later.text, meter) for _, name in statement.principals)
        return bool({*filter(named_identity, names), *unique_ids_in(self.later.text)}.difference(self.later.identities))

    def _has_administrator(self, statements: Sequence[Statement], meter: Meter) -> bool:
        """Whether the key's account is certain to be able to replace this policy.

        Its root can act as any user or role, except a service-linked one.
        """
        document = read_policy(self._write(statements, meter), self.kind, SERVING.for_stored_policy())
        tested = (value for one in statements for values in one.conditions.values() for value in values)
        limited_to = filter(named_identity, (re.sub("[*?]", "x", value) for value in tested))  # Names that can exist.
        unique_ids = {arn: f"ID{number}" for number, arn in enumerate(sorted(limited_to))} | self._unique_ids
        policy = compile_policy(document, unique_ids)
        own = [compile_policy(read_policy(_ADMINISTRATOR, PolicyKind.IDENTITY, SERVING.for_stored_policy()), {})]
        requests = (
            AccessRequest(principal, PUT_KEY_POLICY, self.key_arn, self._account, lambda _key, _part: ())
            for principal in self._principals(unique_ids)
        )
        for request in requests:
            deciding = SERVING.for_decision()
            if decide(request, deciding, resource_policy=policy, identity_policies=own).allowed:
                return True
            meter.spend(deciding.used)
        return False

    def _principals(self, unique_ids: dict[str, str]) -> Iterator[Principal]:
        yield root(self._account, self.partition)
        prefix = f"arn:{self.partition}:iam::{self._account}:"
        for arn, unique_id in unique_ids.items():
            if arn.startswith(f"{prefix}user/"):
                yield user(arn, unique_id)
            elif arn.startswith(f"{prefix}role/") and LINKED_PATH not in arn:
                yield session(arn, unique_id, "administrator")

    @property
    def _account(self) -> str:
        return account_of(self.key_arn)

    def _read(self, text: str, meter: Meter) -> list[Statement]:
        if text == NO_POLICY:
            return []
        read_policy(text, self.kind, SERVING.for_stored_policy())
        return [Statement.read(statement, self.partition, meter) for statement in current_statements(text)]

    def _write(self, statements: Sequence[Statement], meter: Meter) -> str:
        if not statements and self.kind is PolicyKind.IDENTITY:
            return NO_POLICY
        if not statements:
            nothing = {"Sid": "NobodyIsAllowed", "Effect": "Deny", "Action": _NOTHING[self.kind]}
            statements = [Statement.read(nothing, self.partition, meter)]
        sids = [statement.sid for statement in statements]
        written = [
            (statement if sids.index(statement.sid) == place else replace(statement, sid="")).write(
                has_principal=self.kind is not PolicyKind.IDENTITY, has_resource=self.kind is not PolicyKind.TRUST
            )
            for place, statement in enumerate(statements)
        ]
        text = json.dumps({"Version": CURRENT, "Statement": written}, separators=(",", ":"), ensure_ascii=False)
        try:
            read_new_policy(text, self.kind, SERVING.version)
        except KmsError as refusal:
            raise type(refusal)(f"The two policies can't be combined: {refusal.message}") from None
        return text


@contextmanager
def _metered() -> Iterator[Meter]:
    try:
        yield Meter(STEPS_MAX)
    except OverBudget:
        raise LimitExceededException("The two policies can't be combined: they have too many patterns") from None


def unique_ids_in(text: str) -> set[str]:
    return {found[0] for found in UNIQUE_ID_PATTERN.finditer(text)}


def _blocks(statement: Statement) -> bool:
    return statement.effect == "Deny" and PUT_KEY_POLICY in statement.actions


def _binds_all_alike(statement: Statement) -> bool:
    is_for_all = EVERYBODY in statement.principals and not statement.excludes_principals
    return is_for_all and statement.request_conditions == statement.conditions


def _with_effect(statements: Iterable[Statement], effect: str) -> list[Statement]:
    return [statement for statement in statements if statement.effect == effect]


def _new_denies(statements: Iterable[Statement], present: Iterable[Statement], meter: Meter) -> list[Statement]:
    denies = _with_effect(present, "Deny")
    return [
        deny
        for deny in _with_effect(statements, "Deny")
        if deny.actions and not any(deny.is_within(other, meter) for other in denies)
    ]


def _common_allows(old: Sequence[Statement], new: Sequence[Statement], meter: Meter) -> list[Statement]:
    common: list[Statement] = []
    for statement in old:
        # A statement without known actions is for another service, and allows nothing here.
        if (new and not statement.actions) or any(statement.is_within(other, meter) for other in new):
            common.append(statement)
        else:
            common += (part for other in new for part in statement.intersect(other, meter))
        if len(common) > STATEMENTS_MAX:
            raise LimitExceededException("The two policies can't be combined: the result is too long")
    return common


def _distinct(allows: Sequence[Statement], meter: Meter) -> list[Statement]:
    """Returns the statements that no other one subsumes."""
    kept: list[Statement] = []
    for statement in allows:
        if not any(statement.is_within(other, meter) for other in kept):
            kept = [*(other for other in kept if not other.is_within(statement, meter)), statement]
    return kept
