"""A sequential model of one KMS key's control plane: the effect and response of each operation in each key state.

It is written from AWS's documentation, not from `cluster/state_machine/`, so that the two check each other. The sources
are the state table in the developer guide ("Key states of AWS KMS keys") and each operation's page in the API
Reference.

The region's own actions are modelled as calls too: `CompleteKeyDeletion`, whose outcome is unknown, and
`RotateKeyAutomatically`. Code that advances time far enough to trigger them must record them.
"""

import re
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from keycluster.cluster.types import SECOND
from keycluster.simulations.checkers.history import Call, OutcomeKind
from keycluster.simulations.faults import LEAPT_NS_MAX

ABSENT_STATE: Final = ""
ENABLED: Final = "Enabled"
DISABLED: Final = "Disabled"
PENDING: Final = "PendingDeletion"
PENDING_IMPORT: Final = "PendingImport"
UNAVAILABLE: Final = "Unavailable"
"""The state that a key reports while its custom key store is disconnected, unless the key is pending deletion."""

ON_DEMAND_ROTATIONS_MAX: Final = 25
TAGS_MAX: Final = 50
ROTATION_DAYS_DEFAULT: Final = 365

NOT_FOUND: Final = "NotFoundException"
KEY_DISABLED: Final = "DisabledException"
INVALID_STATE: Final = "KMSInvalidStateException"
LIMIT_EXCEEDED: Final = "LimitExceededException"
ALREADY_EXISTS: Final = "AlreadyExistsException"

DECIDED_BY_REQUEST: Final = frozenset(
    {
        "CustomKeyStoreNotFoundException",
        "InvalidAliasNameException",
        "InvalidArnException",
        "InvalidMarkerException",
        "MalformedPolicyDocumentException",
        "SerializationException",
        "TagException",
        "UnknownOperationException",
        "UnsupportedOperationException",
        "ValidationException",
    }
)
"""Error codes that depend only on the request, and so reveal nothing about the key's state."""

DECIDED_BY_STATE: Final = frozenset({NOT_FOUND, KEY_DISABLED, INVALID_STATE, LIMIT_EXCEEDED, ALREADY_EXISTS})
"""Error codes that depend on the state, so the model must predict them. Errors caused by the caller or by overload
aren't included: if the request was sent twice, its first attempt may have succeeded."""


class Key(NamedTuple):
    """A key's state as the control plane reports it."""

    state: str = ABSENT_STATE
    description: str = ""
    policy: str | None = None
    """None stands for the default policy, whose text the model doesn't know."""
    tags: tuple[tuple[str, str], ...] = ()
    rotation_days: int | None = None
    on_demand_rotations: int = 0
    rotations: int = 0
    material: str | None = None
    """The id of the current key material. None if no response has reported it since it changed."""
    deletion_date: float | None = None
    """None if the key isn't pending deletion or no response has reported the date."""


ABSENT: Final = Key()

_ALWAYS: Final = frozenset({ENABLED, DISABLED, PENDING, PENDING_IMPORT})
_IMPORTING: Final = frozenset({ENABLED, DISABLED, PENDING_IMPORT})
_UNLESS_PENDING: Final = frozenset({ENABLED, DISABLED})
_ENABLED_ONLY: Final = frozenset({ENABLED})
_PENDING_ONLY: Final = frozenset({PENDING})

ALLOWED_IN: Final[dict[str, frozenset[str]]] = {
    "CancelKeyDeletion": _PENDING_ONLY,
    "CreateAlias": _UNLESS_PENDING,
    "DeleteImportedKeyMaterial": _IMPORTING,
    "DescribeKey": _ALWAYS,
    "DisableKey": _UNLESS_PENDING,
    "DisableKeyRotation": _ENABLED_ONLY,
    "EnableKey": _UNLESS_PENDING,
    "EnableKeyRotation": _ENABLED_ONLY,
    "GetKeyPolicy": _ALWAYS,
    "GetKeyRotationStatus": _ALWAYS,
    "GetParametersForImport": _IMPORTING,
    "ImportKeyMaterial": _IMPORTING,
    "ListAliases": _ALWAYS,
    "ListKeyPolicies": _ALWAYS,
    "ListKeyRotations": _ALWAYS,
    "ListResourceTags": _ALWAYS,
    "PutKeyPolicy": _ALWAYS,
    "RotateKeyOnDemand": _ENABLED_ONLY,
    "ScheduleKeyDeletion": _UNLESS_PENDING,
    "TagResource": _UNLESS_PENDING,
    "UntagResource": _UNLESS_PENDING,
    "UpdateAlias": _UNLESS_PENDING,
    "UpdateKeyDescription": _UNLESS_PENDING,
}
"""The key states in which each operation is allowed.

An operation that needs an enabled key gets DisabledException on a disabled one. All other violations get
KMSInvalidStateException. For keys with imported material, the model covers only the operations that workloads use:
import, delete the material, and describe.
"""


class _Refused(Exception):
    """The model rejects the operation. `code` is AWS's name for the error."""

    def __init__(self, code: str) -> None:
        super().__init__(code)
        self.code = code


# The effect of each write on a key whose state allows it.


def _schedule_deletion(key: Key, call: Call) -> Key:
    date = call.value.get("DeletionDate") if call.is_ok else None
    return key._replace(state=PENDING, deletion_date=date)


def _cancel_deletion(key: Key, call: Call) -> Key:
    return key._replace(state=DISABLED, deletion_date=None)


def _tag(key: Key, call: Call) -> Key:
    merged = tuple(sorted({**dict(key.tags), **tag_pairs(call.arguments["Tags"])}.items()))
    if len(merged) > TAGS_MAX:
        raise _Refused(LIMIT_EXCEEDED)
    return key._replace(tags=merged)


def _untag(key: Key, call: Call) -> Key:
    return key._replace(tags=tuple(tag for tag in key.tags if tag[0] not in call.arguments["TagKeys"]))


def _enable_rotation(key: Key, call: Call) -> Key:
    return key._replace(rotation_days=call.arguments.get("RotationPeriodInDays") or ROTATION_DAYS_DEFAULT)


def _rotate(key: Key, call: Call) -> Key:
    if key.on_demand_rotations >= ON_DEMAND_ROTATIONS_MAX:
        raise _Refused(LIMIT_EXCEEDED)
    return key._replace(on_demand_rotations=key.on_demand_rotations + 1, rotations=key.rotations + 1, material=None)


_CHANGES: Final[dict[str, Callable[[Key, Call], Key]]] = {
    "CancelKeyDeletion": _cancel_deletion,
    "CreateAlias": lambda key, call: key,
    "DeleteImportedKeyMaterial": lambda key, call: key._replace(state=PENDING_IMPORT),
    "DisableKey": lambda key, call: key._replace(state=DISABLED),
    "DisableKeyRotation": lambda key, call: key._replace(rotation_days=None),
    "EnableKey": lambda key, call: key._replace(state=ENABLED),
    "EnableKeyRotation": _enable_rotation,
    "GetParametersForImport": lambda key, call: key,
    "ImportKeyMaterial": lambda key, call: key._replace(state=ENABLED),
    "PutKeyPolicy": lambda key, call: key._replace(policy=without_identities(call.arguments["Policy"])),
    "RotateKeyOnDemand": _rotate,
    "ScheduleKeyDeletion": _schedule_deletion,
    "TagResource": _tag,
    "UntagResource": _untag,
    "UpdateAlias": lambda key, call: key,
    "UpdateKeyDescription": lambda key, call: key._replace(description=call.arguments["Description"]),
}

CHANGES: Final = frozenset(_CHANGES) | {"CreateKey", "DeleteAlias"}
"""The operations that modify a key or an alias."""


# Response checks. Each returns the key, updated with any new information from the response, or None if the response
# contradicts the key.


def _described(key: Key, call: Call) -> Key | None:
    metadata = call.value["KeyMetadata"]
    is_hidden = metadata["KeyState"] == UNAVAILABLE and "CustomKeyStoreId" in metadata and key.state in _UNLESS_PENDING
    if metadata["KeyState"] != key.state and not is_hidden:
        return None
    if metadata["Enabled"] is not (key.state == ENABLED and not is_hidden):
        return None
    if metadata.get("Description", "") != key.description:
        return None
    date = metadata.get("DeletionDate")
    if (date is not None) is not (key.state == PENDING):
        return None
    if date is not None and not _may_be_deletion_date(key, date, call):
        return None
    taught = _taught_material(key, metadata.get("CurrentKeyMaterialId"))
    return None if taught is None else taught._replace(deletion_date=date)


def _may_be_deletion_date(key: Key, date: float, call: Call) -> bool:
    """A correction of time moves dates back. If the clocks then make it up, dates move forward by up to that much,
    including those that were set in between (decisions/time.md, 2 and 3)."""
    if key.deletion_date is None or date == key.deletion_date:
        return True
    return call.follows_correction and date <= key.deletion_date + LEAPT_NS_MAX / SECOND


def _taught_material(key: Key, material: str | None) -> Key | None:
    if material is None:
        return key
    if key.material is None:
        return key._replace(material=material)
    return key if key.material == material else None


def without_identities(policy: str) -> str:
    """Blanks a policy's users and roles. A deleted one is shown by its id, and a key's model doesn't see deletions."""
    return re.sub(r'"(arn:aws:iam::\d+:(user|role)/[^"]+|(AIDA|AROA)[A-Z2-7]{17})"', '""', policy)


def _policy_got(key: Key, call: Call) -> Key | None:
    return key if key.policy in (None, without_identities(call.value["Policy"])) else None


def _tags_listed(key: Key, call: Call) -> Key | None:
    tags = tag_pairs(call.value["Tags"])
    if "Marker" in call.arguments or call.value.get("Truncated", False):
        return key
    return key if tags == dict(key.tags) else None


def _rotation_got(key: Key, call: Call) -> Key | None:
    is_shown = key.rotation_days is not None and key.state != PENDING
    if call.value["KeyRotationEnabled"] is not is_shown:
        return None
    return key if not is_shown or call.value["RotationPeriodInDays"] == key.rotation_days else None


def _rotations_listed(key: Key, call: Call) -> Key | None:
    rotations = call.value["Rotations"]
    if "Marker" in call.arguments or call.value.get("Truncated", False):
        return key
    has_first = call.arguments.get("IncludeKeyMaterial") == "ALL_KEY_MATERIAL"
    if len(rotations) != key.rotations + has_first:
        return None
    current = [rotation["KeyMaterialId"] for rotation in rotations if rotation["KeyMaterialState"] == "CURRENT"]
    if not rotations:
        return key
    return _taught_material(key, current[0]) if len(current) == 1 else None


_ANSWERS: Final[dict[str, Callable[[Key, Call], Key | None]]] = {
    "DescribeKey": _described,
    "GetKeyPolicy": _policy_got,
    "GetKeyRotationStatus": _rotation_got,
    "ListAliases": lambda key, call: key,
    "ListKeyPolicies": lambda key, call: key,
    "ListKeyRotations": _rotations_listed,
    "ListResourceTags": _tags_listed,
}

ON_ONE_KEY: Final = frozenset(_CHANGES) | frozenset(_ANSWERS)


class KeyModel:
    """The model of one key. In the initial state the key doesn't exist yet."""

    initial = ABSENT

    def step(self, state: Key, call: Call) -> Key | None:
        """See `linearizability.Model`."""
        if call.operation == "ListKeys":
            return state if (state.state != ABSENT_STATE) is call.value["IsListed"] else None
        if call.code in DECIDED_BY_REQUEST:
            return state
        try:
            after = self._carried_out(state, call)
        except _Refused as refusal:
            if call.kind is OutcomeKind.UNKNOWN:
                return state
            return state if call.code == refusal.code else None
        return after if call.kind is OutcomeKind.UNKNOWN or call.is_ok else self._refused(state, call)

    def is_read(self, call: Call) -> bool:
        """See `linearizability.Model`."""
        return call.operation not in CHANGES and call.operation not in _BY_ITSELF

    @staticmethod
    def _carried_out(state: Key, call: Call) -> Key | None:
        """Returns the key after the operation, or None if the response doesn't match. Raises `_Refused` if the model
        rejects the operation."""
        own = _BY_ITSELF.get(call.operation)
        if own is not None:
            return own(state, call)
        if state.state not in ALLOWED_IN[call.operation]:
            raise _Refused(_refusal(state, call.operation))
        change = _CHANGES.get(call.operation)
        if change is not None:
            return change(state, call)
        return _ANSWERS[call.operation](state, call) if call.is_ok else state

    @staticmethod
    def _refused(state: Key, call: Call) -> Key | None:
        """Checks an error that the model didn't predict. It is valid only if its cause lies outside the model."""
        if call.operation == "CreateAlias" and call.code in (ALREADY_EXISTS, LIMIT_EXCEEDED):
            return state  # The key is validated first, then the alias and the key's number of aliases.
        if call.operation == "UpdateAlias" and call.code == LIMIT_EXCEEDED:
            return state
        if call.operation in ("GetKeyPolicy", "PutKeyPolicy") and call.code == NOT_FOUND:
            return state if call.arguments.get("PolicyName") not in (None, "default") else None
        return None


def _refusal(state: Key, operation: str) -> str:
    if state.state == ABSENT_STATE:
        return NOT_FOUND
    if state.state == DISABLED and ALLOWED_IN[operation] is _ENABLED_ONLY:
        return KEY_DISABLED
    return INVALID_STATE


def _created(state: Key, call: Call) -> Key | None:
    if state.state != ABSENT_STATE:
        raise _Refused(ALREADY_EXISTS)
    arguments = call.arguments
    made = Key(
        state=PENDING_IMPORT if arguments.get("Origin") == "EXTERNAL" else ENABLED,
        description=arguments.get("Description") or "",
        policy=arguments.get("Policy") and without_identities(arguments["Policy"]),
        tags=tuple(sorted(tag_pairs(arguments.get("Tags") or ()).items())),
    )
    return _described(made, call) if call.is_ok else made


def _deleted(state: Key, call: Call) -> Key:
    """Deletes the key after its waiting period, so that later calls find no key.

    `Until` is the latest Unix time at which the deletion may have happened. A key with a later deletion date stays.
    """
    until = call.arguments.get("Until")
    is_due = until is None or state.deletion_date is None or state.deletion_date <= until
    return ABSENT if state.state == PENDING and is_due else state


def _rotated(state: Key, call: Call) -> Key:
    if state.state != ENABLED or state.rotation_days is None:
        return state
    return state._replace(rotations=state.rotations + 1, material=None)


_BY_ITSELF: Final[dict[str, Callable[[Key, Call], Key | None]]] = {
    "CompleteKeyDeletion": _deleted,
    "CreateKey": _created,
    "RotateKeyAutomatically": _rotated,
}
"""Operations that don't go through `ALLOWED_IN`: key creation and the region's own actions."""


def tag_pairs(tags: Any) -> dict[str, str]:
    """Converts a list of tags to a dictionary of tag values by tag key."""
    return {tag["TagKey"]: tag["TagValue"] for tag in tags}
