"""A strict parser for policy documents, which accepts the elements of IAM's grammar and nothing else.

A policy that is accepted is enforced exactly as written. The error messages for identity and trust policies are IAM's.
AWS KMS has few of its own: for invalid principals, and for authors who would lock themselves out. The other messages
are ours, and give the location of the error.

Sources: IAM User Guide, "Grammar of the IAM JSON policy language"; AWS KMS developer guide, "Creating a key policy".
"""

import re
from collections.abc import Callable, Set
from enum import Enum
from functools import lru_cache, partial
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.policies import strict_json
from keycluster.cluster.policies.access_request import AccessRequest
from keycluster.cluster.policies.budget import (
    ACTION_CHARACTERS,
    ORDINARY_CHARACTERS,
    POLICY_STEPS_MAX,
    Meter,
    OverBudget,
)
from keycluster.cluster.policies.condition_keys import UnknownKey, fold
from keycluster.cluster.policies.conditions import (
    ConditionReader,
    IneffectiveCondition,
    Operands,
    Resources,
    Test,
    WrittenCondition,
    as_written,
)
from keycluster.cluster.policies.elements import (
    GET_RESOURCES,
    READ_LIST_STEPS,
    ElementMalformed,
    check_resources,
    condition_values,
    own_actions,
    read_actions,
    read_resources,
    strings,
)
from keycluster.cluster.policies.operators import OPERATORS
from keycluster.cluster.policies.patterns import NOTHING, BadVariable, FindKey, Matcher, PatternsOf, legacy_steps
from keycluster.cluster.policies.principal_element import InvalidPrincipal, NamedPrincipals, issuer, read_named
from keycluster.cluster.policies.principals import ROLES_ANYWHERE, NamedIdentity
from keycluster.cluster.policies.statement_keys import OWN_SERVICES, SessionClaim, StatementKeys
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire.errors import LimitExceededException, MalformedPolicyDocumentException

MESSAGE_CHARACTERS_MAX: Final = 1_000
SYNTAX: Final = "Syntax errors in policy."
"""The error message that AWS IAM returns, without details, for most malformed policies."""

CURRENT: Final = "2012-10-17"
"""The version of the policy language that supports variables."""
OLD: Final = "2008-10-17"
"""The older version of the policy language, and the default if a policy names none."""

READ_DOCUMENT_STEPS: Final = 20_000
READ_CHARACTER_STEPS: Final = 15
READ_ITEM_STEPS: Final = 400
"""The cost of parsing the JSON, per comma and opening bracket."""
READ_STATEMENT_STEPS: Final = 5_000
READ_PRINCIPAL_STEPS: Final = 1_500
READ_ACTION_STEPS: Final = 800
READ_OTHER_ACTION_STEPS: Final = 500
"""The cost, per action of an identity policy, of finding the service that it belongs to."""
READ_RESOURCE_STEPS: Final = 3_000
SELECT_STEPS: Final = 150
"""The cost, per statement, of selecting the statements for an action, in addition to matching their Action lists."""

_ANY_ARN: Final = Operands(OPERATORS["ArnLike"], Matcher(lambda _, __: True, None, 0, 0), ())
_ROLES_ANYWHERE: Final = "rolesanywhere:"
_TOO_OLD: Final = "Policy document must be version 2012-10-17 or greater."
_UNKNOWN_KEY_ADVICE: Final = (
    " Such a key is accepted only in an Allow, and not with IfExists, Null, ForAllValues, a negated operator or a "
    "variable's default."
)
_NOBODY: Final = NamedPrincipals()
_ELEMENTS: Final = (("Principal", "NotPrincipal"), ("Action", "NotAction"), ("Resource", "NotResource"))
_STATEMENT: Final = frozenset(
    ("Sid", "Effect", "Principal", "NotPrincipal", "Action", "NotAction", "Resource", "NotResource", "Condition")
)
_IAM_SID: Final = re.compile(r"[0-9A-Za-z]*")
_ROLE_ACTIONS: Final = frozenset(
    (
        "sts:assumerole",
        "sts:assumerolewithsaml",
        "sts:assumerolewithwebidentity",
        "sts:setsourceidentity",
        "sts:tagsession",
    )
)


class PolicyKind(Enum):
    """The kind of a policy, which determines the elements that it may have."""

    KEY = "key policy"
    IDENTITY = "identity policy"
    TRUST = "trust policy"


BYTES_MAX: Final = {PolicyKind.KEY: 32_768, PolicyKind.IDENTITY: 32_768, PolicyKind.TRUST: 8_192}
"""The maximum size of a policy document, by kind.

For key policies it is AWS's limit. For trust policies it is the most that AWS allows after a quota increase (its
default is 2,048). The limit for one identity policy also applies to all of a user's or role's together
(`schema/iam/identities.py`).
"""
_TOO_LONG: Final = {
    PolicyKind.KEY: "A key policy has at most {} bytes",
    PolicyKind.IDENTITY: "An identity policy has at most {} bytes",
    PolicyKind.TRUST: "Cannot exceed quota for ACLSizePerRole: {}",
}


class Statement(Struct, frozen=True, gc=False):
    """A parsed statement. It can be evaluated once its principals are resolved to unique ids."""

    sid: str
    is_deny: bool
    named: NamedPrincipals
    """The statement's principals. Empty in an identity policy."""
    is_exception: bool
    """True for NotPrincipal: the statement applies to everybody except `named`."""
    actions: Matcher
    """Matches a lower-case action name."""
    are_actions_excluded: bool
    tests: tuple[Test, ...]
    """The tests that must all pass: the resources first, then the conditions."""
    steps: int
    """The worst-case cost of `tests`, in steps, for a request of the size that `budget.py` assumes."""
    is_static: bool
    """Whether it has neither conditions nor variables."""
    unknown_keys: tuple[str, ...] = ()
    """The condition keys in this Allow that no node can know, as written. Whatever depends on one never matches."""
    session_claims: tuple[SessionClaim, ...] = ()
    """Empty in a trust policy."""
    conditions: tuple[WrittenCondition, ...] = ()
    """Empty except in a trust policy."""
    admits_tokens: bool = False
    """Whether it is a trust policy's Allow of `sts:AssumeRoleWithWebIdentity`."""
    admits_certificates: bool = False
    """Whether it is a trust policy's Allow of `sts:AssumeRole` for IAM Roles Anywhere."""
    of_roles_anywhere: LazyStatement | None = None
    """Set if it names an action or a resource of IAM Roles Anywhere. It replaces the statement for those actions."""

    @property
    def has_own_actions(self) -> bool:
        """False if all of its actions belong to other services, so that no request can match it."""
        return self.actions is not NOTHING or self.are_actions_excluded


class LazyTests(Struct, frozen=True, gc=False):
    """The resources and conditions of a statement, for the tagging API or IAM Roles Anywhere.

    Releases without those APIs have stored such statements unchecked. So each decision that needs one compiles it,
    within that decision's budget, and other requests pay nothing for it. If it is invalid, an Allow never matches, and
    a Deny always does.
    """

    read: Callable[[Meter], Statement]
    """Compiles the statement. Raises ValueError or OverBudget."""
    is_deny: bool

    def holds(self, question: AccessRequest, meter: Meter) -> bool:
        try:
            statement = self.read(meter)
        except ValueError:
            return self.is_deny
        return statement.has_own_actions and all(test.holds(question, meter) for test in statement.tests)


class LazyStatement(Struct, frozen=True, gc=False):
    """A statement as it applies to IAM Roles Anywhere, whose actions and resources older releases left out."""

    patterns: tuple[str, ...]
    """Those of its actions that can match the service's, case-folded."""
    are_actions_excluded: bool
    tests: LazyTests

    def has_action(self, action: str) -> bool:
        """`action` is one of the service's, case-folded."""
        return any(map(_patterns_of(action).includes, self.patterns)) != self.are_actions_excluded


_patterns_of: Final = lru_cache(maxsize=64)(PatternsOf)


class Document(Struct, frozen=True, gc=False):
    """A parsed and validated policy document."""

    kind: PolicyKind
    statements: tuple[Statement, ...]
    names: tuple[NamedIdentity, ...]
    """The users and roles named as principals, sorted by ARN and without duplicates. The caller looks up their unique
    ids, and raises `unknown_principal` for any that doesn't exist."""
    steps: int
    """The worst-case cost of all statements, in steps, for a request of the size that `budget.py` assumes."""
    selection_steps: int
    """The part of `steps` that selects the statements for an action. Every decision is charged for it."""
    read_steps: int
    characters: int
    language_version: str


def read_policy(text: str, kind: PolicyKind, meter: Meter, *, version: int = KNOWN.newest) -> Document:
    """Parses and validates a policy document.

    For one that is about to be stored, set the region's `version`. A later version accepts more
    policies, and never changes the meaning of one that an earlier version accepts.

    Raises LimitExceededException if it is too long (`BYTES_MAX`) or exhausts `meter`. Raises
    MalformedPolicyDocumentException for any other error, including a condition that could never have its intended
    effect.
    """
    try:
        return _read(text, kind, meter, version)
    except OverBudget:
        raise LimitExceededException(
            f"The {kind.value} is too complex: reading it takes more than {meter.limit:,} steps. Use fewer "
            "statements, conditions, values or wildcards."
        ) from None


def check_ordinary_cost(document: Document) -> None:
    """Raises LimitExceededException if an ordinary request could take more steps than one policy may."""
    if document.steps <= POLICY_STEPS_MAX:
        return
    steps = [*(statement.steps for statement in document.statements), document.selection_steps]
    number = steps.index(max(steps)) + 1
    costliest = f"Statement {number}" if number < len(steps) else "Matching its actions"
    raise LimitExceededException(
        f"The {document.kind.value} is too complex: an ordinary request could take {document.steps:,} steps, and the "
        f"limit is {POLICY_STEPS_MAX:,}. {costliest} takes the most ({max(steps):,}). Use fewer patterns with "
        "wildcards or policy variables."
    )


def _read(text: str, kind: PolicyKind, reading: Meter, version: int) -> Document:
    if len(text.encode(errors="replace")) > BYTES_MAX[kind]:
        raise LimitExceededException(_TOO_LONG[kind].format(BYTES_MAX[kind]))
    on_key = kind is PolicyKind.KEY
    reader = _Reader(kind, reading, version)
    items = text.count(",") + text.count("{") + text.count("[")
    reading.spend(READ_DOCUMENT_STEPS + READ_CHARACTER_STEPS * len(text) + READ_ITEM_STEPS * items)
    try:
        value = strict_json.read(text)
    except strict_json.DuplicateName as error:
        # Other parsers accept such a text, so its author couldn't find the fault from AWS's message.
        old = "" if on_key else SYNTAX
        if version < features.DUPLICATE_NAME_ERROR.since:
            raise _malformed(old, str(error), detail=error) from None
        message = f"{old} {error}".lstrip()[:MESSAGE_CHARACTERS_MAX]
        raise MalformedPolicyDocumentException(message, until=(features.DUPLICATE_NAME_ERROR.since, old)) from None
    except ValueError as error:
        reason = f"The policy is not valid JSON: {error}"
        raise _malformed("" if on_key else SYNTAX, reason, detail=error) from None  # AWS KMS sends no message here.
    try:
        return reader.read(value, len(text))
    except InvalidPrincipal as error:
        raise _invalid_principal(kind, error, f"{reader.location}: {error} is not valid here.{error.advice}") from None
    except UnknownKey as error:
        advice = _UNKNOWN_KEY_ADVICE if version >= features.EXTENDED_POLICIES.since else ""
        raise _malformed(str(error), f"({reader.location}){advice}") from None
    except (ElementMalformed, IneffectiveCondition, BadVariable) as error:
        raise _malformed(str(error), f"({reader.location})") from None
    except ValueError as error:
        message = f"{reader.place}: {error}"
        reason = f"({reader.location})" if on_key else f"{reader.location}: {error}."
        raise _malformed(message if on_key else SYNTAX, reason, detail=message) from None


def check_current_language(document: Document) -> None:
    """Raises MalformedPolicyDocumentException for the older language, which AWS accepts inline but not when managed."""
    if document.language_version != CURRENT:
        raise _malformed(_TOO_OLD, "(The policy, element 'Version')")


def unknown_principal(kind: PolicyKind, identity: NamedIdentity) -> MalformedPolicyDocumentException:
    """The error for a policy that names a user or role that doesn't exist."""
    reason = f"{identity.arn} does not exist. The path and the letter case must match too."
    return _invalid_principal(kind, InvalidPrincipal("AWS", identity.arn), reason)


def _invalid_principal(kind: PolicyKind, error: InvalidPrincipal, reason: str) -> MalformedPolicyDocumentException:
    if kind is PolicyKind.KEY:
        text = "Policy contains a statement with one or more invalid principals."
        return _malformed(text, reason, detail=error)
    return _malformed(f"Invalid principal in policy: {error}", reason)


def _malformed(message: str, reason: str, *, detail: object = "") -> MalformedPolicyDocumentException:
    """Builds the error. It is stored with the request's outcome, so quotations from the policy are truncated."""
    return MalformedPolicyDocumentException(
        message[:MESSAGE_CHARACTERS_MAX],
        detail=str(detail)[:MESSAGE_CHARACTERS_MAX],
        reason=reason[:MESSAGE_CHARACTERS_MAX],
    )


class _Reader:
    """Parses one document. `place` tracks the current position, for error messages."""

    def __init__(self, kind: PolicyKind, reading: Meter, version: int) -> None:
        self._kind = kind
        self._version = version
        self._is_extended_identity = kind is PolicyKind.IDENTITY and version >= features.EXTENDED_POLICIES.since
        """Whether other services' actions and resources are checked for syntax only, and left out."""
        self.skips_arns = self._is_extended_identity
        self._issuers: frozenset[str] = frozenset()
        self._reading = reading
        self._number = 0
        self._element = ""
        # Statements of long policies mostly repeat these lists, so each is compiled once.
        self._actions: dict[tuple[str, ...], Matcher] = {}
        self._resources: dict[tuple[str, ...], tuple[Operands | None, int]] = {}

    @property
    def place(self) -> str:
        return f"Statement {self._number}" if self._number else "The policy"

    @property
    def location(self) -> str:
        """The statement and element being parsed. Unlike `place`, it never appears in a replicated error."""
        return f"{self.place}, element {self._element!r}" if self._element else self.place

    def read(self, policy: Any, characters: int) -> Document:
        if not isinstance(policy, dict) or not policy.keys() <= {"Version", "Id", "Statement"}:
            self._element = _unknown(policy, {"Version", "Id", "Statement"})
            raise ValueError("it is an object with Version, Id and Statement")
        version = policy.get("Version", OLD)
        if version not in (CURRENT, OLD) or type(policy.get("Id", "")) is not str:
            self._element = "Id" if version in (CURRENT, OLD) else "Version"
            raise ValueError(f"its Version is {CURRENT} or {OLD}, and its Id a string")
        statements = policy.get("Statement")
        statements = statements if isinstance(statements, list) else [statements]
        if not statements:
            raise ValueError("it has no statement")
        self._reading.spend(READ_STATEMENT_STEPS * len(statements))
        named = [self._named(number, statement) for number, statement in enumerate(statements, 1)]
        self._number, self._element = 0, "Version"
        if self._kind is PolicyKind.IDENTITY and version != CURRENT and not self._is_extended_identity:
            raise ElementMalformed(_TOO_OLD)
        self._element = "Sid"
        self._check_sids(statements)
        self._issuers = frozenset(fold(issuer(provider)) for names in named for provider in names.providers)
        conditions = ConditionReader(
            on_key=self._kind is PolicyKind.KEY, has_variables=version == CURRENT, reading=self._reading
        )
        identities = {identity.arn: identity for names in named for identity in names.identities}
        read = tuple(
            self._with_roles_anywhere(self._statement(number, statement, names, conditions), statement, conditions)
            for number, (statement, names) in enumerate(zip(statements, named, strict=True), 1)
        )
        selection_steps = 0 if self._reading.is_legacy else self._selection_steps(read)
        return Document(
            self._kind,
            read,
            tuple(identities[arn] for arn in sorted(identities)),
            steps=selection_steps + sum(statement.steps for statement in read),
            selection_steps=selection_steps,
            read_steps=self._reading.used,
            characters=characters,
            language_version=version,
        )

    def _selection_steps(self, statements: tuple[Statement, ...]) -> int:
        matching = sum(matcher.cost(1, ACTION_CHARACTERS) for matcher in self._actions.values())
        return matching + SELECT_STEPS * sum(statement.has_own_actions for statement in statements)

    def _named(self, number: int, statement: Any) -> NamedPrincipals:
        """Validates a statement's structure, and returns its principals."""
        self._number = number
        if not isinstance(statement, dict) or not statement.keys() <= _STATEMENT:
            self._element = _unknown(statement, _STATEMENT)
            raise ValueError("it is an object with the elements of IAM's grammar")
        for element, opposite in _ELEMENTS:
            if opposite in statement and element in statement:
                self._element = opposite
                raise ValueError(f"it has {element} or {opposite}, not both")
        if statement.get("Effect") not in ("Allow", "Deny") or type(statement.get("Sid", "")) is not str:
            self._element = "Sid" if statement.get("Effect") in ("Allow", "Deny") else "Effect"
            raise ValueError("its Effect is Allow or Deny, and its Sid a string")
        for element in ("Action", "NotAction", "Resource", "NotResource"):
            if element in statement and type(statement[element]) is not str:
                self._element = element
                strings(statement[element])
        principal = "Principal" if "Principal" in statement else "NotPrincipal" if "NotPrincipal" in statement else ""
        self._element = principal or "Principal"
        if self._kind is PolicyKind.IDENTITY:
            if principal:
                raise ElementMalformed("Policy document should not specify a principal.")
            return _NOBODY
        return self._principals(statement, principal)

    def _principals(self, statement: dict[str, Any], element: str) -> NamedPrincipals:
        principals: Any = statement.get(element, "")
        if isinstance(principals, dict):
            principals = {kind: strings(names) for kind, names in principals.items()}
            self._reading.spend(READ_PRINCIPAL_STEPS * (2 + sum(map(len, principals.values()))))
        elif type(principals) is not str:
            raise ValueError("its Principal is * or an object")
        if not any(principals.values() if isinstance(principals, dict) else principals):
            on_key = self._kind is PolicyKind.KEY
            raise ElementMalformed(
                "Policy contains a statement with no principal." if on_key else "Missing required field Principal"
            )
        if element == "NotPrincipal" and (self._kind is PolicyKind.TRUST or statement["Effect"] == "Allow"):
            raise ElementMalformed("NotPrincipal can only be used in a key policy, with the effect Deny")
        return read_named(principals, trust=self._kind is PolicyKind.TRUST)

    def _check_sids(self, statements: list[dict[str, Any]]) -> None:
        """Enforces IAM's rules for Sids. In key policies, a Sid may be any string and need not be unique."""
        if self._kind is PolicyKind.KEY:
            return
        sids = [statement["Sid"] for statement in statements if statement.get("Sid")]
        if not all(map(_IAM_SID.fullmatch, sids)):
            raise ElementMalformed(
                "Statement IDs (SID) must be alpha-numeric. Check that your input satisfies the regular expression "
                "[0-9A-Za-z]*"
            )
        if len(set(sids)) < len(sids):
            raise ElementMalformed("Statement IDs (SID) in a single policy must be unique.")

    def _statement(
        self, number: int, statement: dict[str, Any], named: NamedPrincipals, reader: ConditionReader
    ) -> Statement:
        self._number, self._element = number, "NotAction" if "NotAction" in statement else "Action"
        actions = strings(statement.get("Action", statement.get("NotAction", [])))
        keys = StatementKeys(self._version, statement["Effect"] == "Allow", self._issuers)
        keys.has_session_claims = self._kind is not PolicyKind.TRUST
        if self._is_extended_identity:
            self._reading.spend(READ_OTHER_ACTION_STEPS * len(actions))
            actions, other_services = own_actions(actions, self._reading)
            if not actions and "Action" in statement:
                return self._of_other_services(statement, reader)
            keys.other_services = other_services
            if "Action" in statement and actions == (GET_RESOURCES,):
                return self._of_tagging(statement, other_services, reader)
        return self.evaluated(statement, actions, keys, named, reader)

    def _with_roles_anywhere(self, read: Statement, statement: dict[str, Any], reader: ConditionReader) -> Statement:
        """Spends no steps, because policies that releases have stored must keep their cost."""
        if not self._is_extended_identity:
            return read
        actions = strings(statement.get("Action", statement.get("NotAction", [])))
        resources = strings(statement.get("Resource", statement.get("NotResource", [])))
        if _ROLES_ANYWHERE not in " ".join((*actions, *resources)).lower():
            return read
        patterns = tuple(one for one in map(fold, actions) if one == "*" or one.startswith(_ROLES_ANYWHERE))
        services = frozenset(one.partition(":")[0].lower() for one in actions) - OWN_SERVICES
        tests = partial(_read_lazily, statement, self._version, services, reader.has_variables, skips_arns=False)
        return replace(
            read,
            is_static=read.is_static and "Condition" not in statement and "${" not in "".join(resources),
            of_roles_anywhere=LazyStatement(
                patterns, "NotAction" in statement, LazyTests(tests, statement["Effect"] == "Deny")
            ),
        )

    def _of_tagging(
        self, statement: dict[str, Any], other_services: frozenset[str], reader: ConditionReader
    ) -> Statement:
        """Checks only the syntax of a statement that can match only the tagging API, and leaves the rest for later."""
        checked = self._of_other_services(statement, reader)
        actions = self._actions.get((GET_RESOURCES,)) or self._read_actions((GET_RESOURCES,))
        if "Condition" not in statement and statement.get("Resource") in ("*", ["*"]):
            return replace(checked, actions=actions)
        read = partial(_read_lazily, statement, self._version, other_services, reader.has_variables)
        return replace(checked, actions=actions, tests=(LazyTests(read, checked.is_deny),), is_static=False)

    def evaluated(
        self,
        statement: dict[str, Any],
        actions: tuple[str, ...],
        keys: StatementKeys,
        named: NamedPrincipals,
        reader: ConditionReader,
    ) -> Statement:
        action_matcher = self._actions.get(actions) or self._read_actions(actions)
        tests: list[Test] = []
        resources, steps = None, 0
        if self._kind is PolicyKind.TRUST:
            self._check_trust(statement, actions)
        else:
            written, is_negated = self._written_resources(statement), "NotResource" in statement
            find_variable = reader.variables(keys, is_negated=is_negated)
            resources, steps = self._resources.get(written) or self._read_resources(written, find_variable)
            if resources is not None or is_negated:
                tests.append(Resources(resources or _ANY_ARN, is_negated))
        self._element = "Condition"
        block = _block(statement["Condition"]) if "Condition" in statement else {}
        conditions, more = reader.read(block, keys)
        is_trust = self._kind is PolicyKind.TRUST
        if not all(values for tested in block.values() for values in tested.values()):
            # An Allow with an empty list never matches. Without actions, no report takes it for conditional access.
            return Statement(statement.get("Sid", ""), False, named, False, NOTHING, False, (), 0, is_static=True)
        return Statement(
            sid=statement.get("Sid", ""),
            is_deny=statement["Effect"] == "Deny",
            named=named,
            is_exception="NotPrincipal" in statement,
            actions=action_matcher,
            are_actions_excluded="NotAction" in statement,
            tests=(*tests, *conditions),
            steps=(steps if tests else 0) + more,
            is_static=not conditions and not (resources is not None and resources.variable),
            unknown_keys=tuple(dict.fromkeys(keys.unknown)),
            session_claims=tuple(keys.session_claims.values()),
            conditions=as_written(block, conditions) if is_trust else (),
            admits_tokens=is_trust and keys.is_allow and "sts:assumerolewithwebidentity" in map(fold, actions),
            admits_certificates=(
                is_trust
                and keys.is_allow
                and ROLES_ANYWHERE in named.services
                and "sts:assumerole" in map(fold, actions)
            ),
        )

    def _of_other_services(self, statement: dict[str, Any], reader: ConditionReader) -> Statement:
        """Checks only the syntax of a statement whose actions all belong to other services, since it never matches."""
        written = self._written_resources(statement)
        self._reading.spend(READ_LIST_STEPS + READ_RESOURCE_STEPS * len(written))
        check_resources(written)
        self._element = "Condition"
        reader.check_syntax(_block(statement.get("Condition", {})), self._version)
        is_deny = statement["Effect"] == "Deny"
        return Statement(statement.get("Sid", ""), is_deny, _NOBODY, False, NOTHING, False, (), 0, is_static=True)

    def _written_resources(self, statement: dict[str, Any]) -> tuple[str, ...]:
        self._element = "NotResource" if "NotResource" in statement else "Resource"
        return strings(statement.get(self._element, []))

    def _read_actions(self, actions: tuple[str, ...]) -> Matcher:
        if not actions and self._is_extended_identity:  # A NotAction that lists only other services' actions.
            return NOTHING
        # Earlier releases stored the tagging API's actions without this charge.
        charged = len(actions) - (self._is_extended_identity and actions[-1] == GET_RESOURCES)
        if charged or not actions:
            self._reading.spend(READ_LIST_STEPS + READ_ACTION_STEPS * charged + legacy_steps(actions, self._reading))
        matcher = self._actions[actions] = read_actions(actions, self._reading)
        return matcher

    def _read_resources(self, written: tuple[str, ...], find_variable: FindKey | None) -> tuple[Operands | None, int]:
        """Returns the compiled resources (None if they include `*`), and the estimated cost of matching them."""
        self._reading.spend(READ_LIST_STEPS + READ_RESOURCE_STEPS * len(written) + legacy_steps(written, self._reading))
        templates = read_resources(written, find_variable, self._reading, skip_other_services=self.skips_arns)
        resources, with_variables = None, "${" in "".join(written)
        if "*" not in written:
            resources = Operands.compile(_ANY_ARN.operator, templates, self._reading, with_variables=with_variables)
        steps = (resources or _ANY_ARN).ordinary_steps(1, ORDINARY_CHARACTERS, self._reading)
        if not with_variables:  # Whether a variable is accepted depends on the statement.
            self._resources[written] = resources, steps
        return resources, steps

    def _check_trust(self, statement: dict[str, Any], actions: tuple[str, ...]) -> None:
        if "NotAction" in statement or not {fold(action) for action in actions} <= _ROLE_ACTIONS:
            raise ElementMalformed(
                "Trust Policy statement actions can only be sts:AssumeRole, sts:AssumeRoleWithSAML,  and "
                "sts:AssumeRoleWithWebIdentity"
            )
        if "Resource" in statement or "NotResource" in statement:
            self._element = "NotResource" if "NotResource" in statement else "Resource"
            raise ElementMalformed("Has prohibited field Resource.")


def _read_lazily(
    statement: dict[str, Any],
    version: int,
    other_services: frozenset[str],
    has_variables: bool,
    meter: Meter,
    *,
    skips_arns: bool = True,
) -> Statement:
    """Compiles the resources and conditions. The caller has matched the action."""
    meter.spend(READ_STATEMENT_STEPS)
    keys = StatementKeys(
        version, statement["Effect"] == "Allow", other_services=other_services, has_session_claims=True
    )
    conditions = ConditionReader(on_key=False, has_variables=has_variables, reading=meter)
    reader = _Reader(PolicyKind.IDENTITY, meter, version)
    reader.skips_arns &= skips_arns
    return reader.evaluated(statement, (GET_RESOURCES,), keys, _NOBODY, conditions)


def _unknown(value: Any, known: Set[str]) -> str:
    """Returns the first name in a JSON object that the grammar doesn't have, or "" if there is none."""
    return next((name[:100] for name in value if name not in known), "") if isinstance(value, dict) else ""


def _block(condition: Any) -> dict[str, dict[str, tuple[str, ...]]]:
    if not isinstance(condition, dict) or not all(isinstance(keys, dict) for keys in condition.values()):
        raise ValueError("its Condition has an object for each operator")
    return {
        operator: {key: condition_values(values) for key, values in keys.items()}
        for operator, keys in condition.items()
    }
