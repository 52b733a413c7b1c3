"""Makes the records of answers and events, and sees them to the disk."""

from collections.abc import Callable
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.schema.commands import Caller, Command, CommandBody, RecoverAccessKey, decode_command
from keycluster.cluster.schema.operations import OPERATIONS, Plane
from keycluster.cluster.schema.records import ChangeRecord
from keycluster.cluster.schema.rotation_commands import ActivateDomainKey, RetireDomainKey
from keycluster.cluster.state_machine.journal import event_of
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire.shape import without_secrets
from keycluster.node.audit.answer import Answer
from keycluster.node.audit.key_uses import USES, KeyUses
from keycluster.node.audit.record import (
    BACKING_KEY,
    PARAMETERS,
    REFUSALS,
    AuditRecord,
    Origin,
    RecordedCaller,
    RoleSession,
)
from keycluster.node.audit.spool import Judged, Spool

OPERATION_CHARS_MAX: Final = 64
"""Of a name that nobody knows. Those that are known are shorter."""
CHANGES: Final = frozenset(name for name, operation in OPERATIONS.items() if operation.plane is Plane.WRITE) - {
    "GetParametersForImport"
}
"""Operations whose responses are on record, as AWS does it, without what is secret in them."""
NAMES: Final = {
    "CompleteKeyDeletion": "DeleteKey",
    "RotateKeyAutomatically": "RotateKey",
    "AdmitMember": "AdmitNode",
    "BeginRemoveMember": "RemoveNode",
}
"""Commands whose events have other names."""
_BODIES: Final = {
    "key_id": "key",
    "target_key_id": "key",
    "alias_name": "alias",
    "pending_window_in_days": "window_days",
    "rotation_period_in_days": "period_days",
    "node_id": "node",
    "custom_key_store_name": "name",
    "new_custom_key_store_name": "name",
    "cloud_hsm_cluster_id": "cluster_id",
    "user_name": "user",
    "role_name": "role",
    "policy_document": "document",
    "assume_role_policy_document": "trust_policy",
    "max_session_duration": "session_seconds_max",
    "role_session_name": "session",
    "duration_seconds": "seconds",
    "aws_service_name": "service",
}
"""Members of commands that have other names than in requests."""
_NOTHING: Final = ()

_ENCODER: Final = msgspec.msgpack.Encoder()


def _no_session(_caller: Caller) -> None:
    return None


class Trail:
    """One node's. Each account's records are counted by themselves, so that none shows how busy the others are."""

    def __init__(
        self,
        spool: Spool,
        *,
        cluster_time: Callable[[], ClusterTime | None],
        uses: KeyUses | None = None,
        session_of: Callable[[Caller], RoleSession | None] = _no_session,
    ) -> None:
        """`uses`: where it notes the last use of each key. `session_of`: what is known of a caller that has a role."""
        self._spool = spool
        self._uses = (uses or KeyUses()).noted
        self._cluster_time = cluster_time
        self._session_of = session_of
        self._numbers: dict[str, int] = {}

    def note(self, answer: Answer, caller: Caller, origin: Origin, request_id: str) -> bytes:
        """`kept` must follow before the answer leaves. Returns the event id if the answer is to a change that was made.

        `request_id`: by which the caller knows the answer. Empty: by the request's own, if it has one.
        """
        account, response, error, operation = caller.account, answer.response, answer.error, answer.operation
        self._numbers[account] = number = self._numbers.get(account, 0) + 1
        get, request = PARAMETERS.get(operation), answer.request
        resource = getattr(response, "key_id", None)
        if resource is None and (metadata := getattr(response, "key_metadata", None)) is not None:
            resource = metadata.arn
        material: Any = getattr(response, "key_material_id", None)
        if operation == "Encrypt" and getattr(response, "encryption_algorithm", "") == SYMMETRIC_DEFAULT:
            material = getattr(response, "ciphertext_blob", b"")[BACKING_KEY]
        event = event_of(caller.requester, answer.request_id) if answer.request_id and error is None else b""
        record = AuditRecord(
            account,
            number,
            self._cluster_time() or 0,
            operation[:OPERATION_CHARS_MAX],
            request_id or answer.request_id.hex(),
            caller.access_key_id,
            origin,
            _NOTHING if get is None or request is None else get(request),
            resource or "",
            material or "",
            without_secrets(response) if operation in CHANGES else None,
            "" if error is None else error.code,
            "" if error is None else error.message,
            event,
            caller=self._recorded(caller) if caller.identity else None,
        )
        if resource is not None and account not in resource and (owner := _account_of(resource)):
            record = replace(record, shared_number=number)
            self._note_for_owner(owner, record)
        self._spool.put(account, _ENCODER.encode(record))
        if error is None and operation in USES and record.time:
            self._uses[record.resource] = use = (record.time, operation, request_id, account, number)
            if operation == "ReEncrypt":
                self._uses[getattr(response, "source_key_id", "")] = use
        return event

    def _recorded(self, caller: Caller) -> RecordedCaller:
        return RecordedCaller(caller.principal, caller.identity, self._session_of(caller))

    def _note_for_owner(self, owner: str, record: AuditRecord) -> None:
        """The account that has a key sees who else has used it, and not by which access key or what else they said."""
        self._numbers[owner] = number = self._numbers.get(owner, 0) + 1
        for_owner = replace(record, account=owner, number=number, access_key_id="", shared_by=record.account, event=b"")
        self._spool.put(owner, _ENCODER.encode(for_owner))

    def note_change(self, event: bytes, change: ChangeRecord) -> None:
        """Records a change in the place of the node that answered or should have."""
        command = decode_command(change.command)
        caller, name = command.caller, getattr(command.body, "operation", type(command.body).__name__)
        name = NAMES.get(name, name)
        self._put(
            account=caller.account or _account_of(change.key),
            time=change.time,
            operation=name,
            request_id="" if caller.is_region else command.request_id.hex(),
            access_key_id=caller.access_key_id,
            origin=Origin("" if caller.is_region else caller.source),
            parameters=_parameters(name, command.body),
            resource=change.key,
            shown=_shown(command),
            event=event,
            is_region=caller.is_region,
            caller=self._recorded(caller) if caller.identity else None,
        )

    def note_refusals(self, account: str, source: str, code: str, count: int) -> None:
        """Records how many requests were refused alike."""
        self._put(
            account=account,
            time=self._cluster_time() or 0,
            operation=REFUSALS,
            request_id="",
            access_key_id="",
            origin=Origin(source),
            error=code,
            count=count,
        )

    def _put(self, *, account: str, **fields: Any) -> None:
        self._numbers[account] = number = self._numbers.get(account, 0) + 1
        self._spool.put(account, _ENCODER.encode(AuditRecord(account=account, number=number, **fields)))

    async def kept(self) -> None:
        """Returns once all records that were noted before are on the disk. Raises `NotKept`."""
        await self._spool.kept()

    def when_kept(self, then: Judged) -> None:
        """The same without waiting: see `Spool.when_kept`."""
        self._spool.when_kept(then)


def _account_of(arn: str) -> str:
    return arn.split(":")[4] if arn.count(":") > 4 else ""


def _shown(command: Command) -> dict[str, Any] | None:
    """What the record of a change by the region itself says about it."""
    body = command.body
    if isinstance(body, RecoverAccessKey):
        made = body.access_key
        return {"AccessKeyId": made.access_key_id, "Account": made.account, "NodeId": command.caller.source}
    return {"Generation": body.generation} if isinstance(body, ActivateDomainKey | RetireDomainKey) else None


def _parameters(operation: str, body: CommandBody) -> tuple[Any, ...]:
    known = OPERATIONS.get(operation)
    return () if known is None else tuple(getattr(body, _BODIES.get(name, name), None) for name in known.recorded)
