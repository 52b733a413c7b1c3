"""Creates the records of call results and events, and passes them to the spool (docs/reference/audit-records.md)."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from keycluster.cluster.authorisation.resources import is_resource
from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.schema.audit.journal import REGION_TRAIL, ChangeRecord
from keycluster.cluster.schema.commands import Caller, Receipt, decode_command, web_identity_caller
from keycluster.cluster.schema.iam.identities import USER_KEY_PREFIX, IdentityKind
from keycluster.cluster.schema.multi_region.reports import ReceiveKeyReport
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import COMMANDS, OPERATIONS
from keycluster.cluster.state_machine.keys.disabled_material import MaterialDisabled
from keycluster.cluster.types import AccountId, ClusterTime
from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.denial import Denial
from keycluster.cluster.wire.dry_runs import SIMULATE_REQUESTS
from keycluster.cluster.wire.errors import AccessDeniedException, KmsError, UnknownOperationException
from keycluster.cluster.wire.operations import ReEncryptResponse
from keycluster.cluster.wire.shape import without_grant_tokens
from keycluster.node.kms.audit import writes
from keycluster.node.kms.audit.call_result import BOTH, Audience, CallDetails, CallResult
from keycluster.node.kms.audit.copies import CopyLimit, OmittedCopy, tenants_copy
from keycluster.node.kms.audit.key_uses import USES, KeyUses, Use
from keycluster.node.kms.audit.record import (
    BACKING_KEY,
    INVENTORY,
    LOG_IN,
    MADE_UP,
    PARAMETERS,
    REFUSALS,
    RESPONSE_FIELDS,
    VERSION,
    AuditRecord,
    RecordedCaller,
    RequestOrigin,
    RoleSession,
)
from keycluster.node.kms.audit.replication import replication_event
from keycluster.node.kms.audit.spool import Judged, Spool
from keycluster.node.kms.audit.truncation import WHOLE_BYTES_MAX, truncate
from keycluster.node.kms.audit.write_log import log_write

OPERATION_CHARS_MAX: Final = 64
"""Maximum recorded length of an unknown operation's name. All real names are shorter."""
ACCESS_DENIED: Final = "AccessDenied"
"""CloudTrail's code for AccessDeniedException."""

_WRITES: Final = frozenset(name for name, operation in OPERATIONS.items() if operation.plane is Plane.WRITE)
_OPERATORS: Final = frozenset(name for name, operation in OPERATIONS.items() if operation.plane is Plane.OPERATOR)
_CHANGING: Final = _WRITES | _OPERATORS
_ATTEMPTS: Final = _WRITES | {SIMULATE_REQUESTS}
"""These can fail on another account's key before any permission is checked."""
OWNERS_OF_READ: Final[Mapping[str, Callable[[Any, Any], Iterable[str]]]] = {
    "ListAccountDependents": lambda request, _response: (request.account,),
    "ListGrantsMadeBy": lambda _request, response: (account_of(grant.key_arn) for grant in response.grants),
}
"""The operators' reads that show accounts' policies or grants, with the accounts that a call has read."""
_NO_DETAILS: Final = CallDetails()
_NOTHING: Final = ()
_ROLE: Final = IdentityKind.ROLE.value
_NO_ACCOUNT: Final = "anonymous"
"""CloudTrail's account id for callers without one."""

_ENCODER: Final = msgspec.msgpack.Encoder()

Resources = Mapping[str, Audience]


def _key_and_material(operation: str, response: Any) -> tuple[str, Any]:
    """Returns the key's ARN or id in a response, or "", and the id of its material if the response has one."""
    if response is None:
        return "", None
    if operation == "Encrypt" and response.encryption_algorithm == SYMMETRIC_DEFAULT:
        return response.key_id, response.ciphertext_blob[BACKING_KEY]
    if operation == "ReEncrypt":
        return response.key_id, (response.source_key_material_id, response.destination_key_material_id)
    if operation in RESPONSE_FIELDS["key_id"]:
        material = response.key_material_id if operation in RESPONSE_FIELDS["key_material_id"] else None
        return response.key_id or "", material
    return response.key_metadata.arn if operation in RESPONSE_FIELDS["key_metadata"] else "", None


def _no_session(_caller: Caller) -> None:
    return None


class AuditRecorder:
    """Creates audit records. Numbers them per account, so that they don't reveal how busy other accounts are."""

    def __init__(
        self,
        spool: Spool,
        *,
        cluster_time: Callable[[], ClusterTime | None],
        uses: KeyUses | None = None,
        session_of: Callable[[Caller], RoleSession | None] = _no_session,
        is_erased: Callable[[str], bool] = lambda _account: False,
    ) -> None:
        """`uses` receives each key's last use. `session_of` looks up the role session of a caller, if it has one."""
        self._spool = spool
        uses = uses or KeyUses()
        self._uses = uses.noted
        self._note_material = uses.note_material
        self.cluster_time = cluster_time
        self._session_of = session_of
        self._is_erased = is_erased
        self._latest: tuple[Caller, RecordedCaller] | None = None  # A connection's requests come in batches.
        self._numbers: dict[str, int] = {}
        self._copy_limit = CopyLimit()

    def note(  # noqa: PLR0912  # Further calls would slow every request down.
        self, answer: CallResult, caller: Caller, origin: RequestOrigin, request_id: str, time: int = 0
    ) -> bytes:
        """Spools the record of a call. Returns the event id if the call was a committed write.

        `request_id` is the id that the caller sees; if it is empty, the request's own id is used. `time` lets
        the calls of a batch share one reading of `cluster_time`.
        """
        time = time or self.cluster_time() or 0
        details = answer.details or _NO_DETAILS
        if details.audited_account:
            self._note_audit(answer, caller, details.audited_account, origin, time)
            return b""
        account, response, error, operation = caller.account, answer.response, answer.error, answer.operation
        number = self._numbers.get(account, 0) + 1
        get, request = PARAMETERS.get(operation), answer.request
        key, material = _key_and_material(operation, response)
        record = AuditRecord(
            account,
            number,
            time,
            operation,
            request_id or answer.request_id.hex(),
            caller.access_key_id,
            origin,
            _NOTHING if get is None or request is None else get(request),
            key,
            details.material or material or "",
            caller=self._recorded(caller) if caller.identity or (caller.scope and not caller.is_root) else None,
            version=VERSION,
        )
        resources: Resources = details.resources
        if error is not None:
            self._put_all(_failed(record, error, details), resources)
        elif operation in OWNERS_OF_READ:
            self._put_read(record, sorted({*OWNERS_OF_READ[operation](request, response)}))
        elif operation in _CHANGING:
            record = _written(record, answer, caller, details)
            receipt = details.receipt
            resources = _with(key, dict.fromkeys(receipt.resources, BOTH) if receipt else {}, resources)
            self._put_all(record, resources, receipt.trails if receipt and not record.repeat_of else ())
            if receipt and record.event:
                log_write(record, resources, receipt.trails)
        # The hot path: one key, owned by the caller.
        elif len(resources) == 1 and key in resources and f":{account}:" in key:
            self._put(record, account)
        else:
            self._put_all(record, _with(key, resources))
        if error is None and operation in USES and record.time:
            self._uses[key] = use = (record.time, operation, request_id, account, number)
            if isinstance(response, ReEncryptResponse):
                self._note_re_encryption(response, use)
            elif material:
                self._note_material(key, record.material, use)
        if operation in OPERATIONS and record.time:
            if caller.access_key_id.startswith(USER_KEY_PREFIX):
                self._uses[caller.access_key_id] = (record.time, operation, request_id, account, number)
            elif caller.access_key_id and caller.identity.startswith(_ROLE):
                self._uses[caller.identity] = (record.time, operation, request_id, account, number)
        return record.event

    def _note_re_encryption(self, response: ReEncryptResponse, use: Use) -> None:
        source = response.source_key_id or ""
        self._uses[source] = use
        if response.source_key_material_id:
            self._note_material(source, response.source_key_material_id, use)
        if response.destination_key_material_id:
            self._note_material(response.key_id or "", response.destination_key_material_id, use)

    def _note_audit(self, answer: CallResult, auditor: Caller, account: str, origin: RequestOrigin, time: int) -> None:
        """Records an operator's read in their own trail, with a copy for the account that was read."""
        details = answer.details or _NO_DETAILS
        record = self._new(
            auditor.account,
            answer.operation,
            time=time,
            access_key_id=auditor.access_key_id,
            caller=None if auditor.is_root else self._recorded(auditor),
            origin=origin,
            parameters=PARAMETERS[answer.operation](answer.request),
            shown={"AuditedAccount": account},
        )
        if auditor.access_key_id.startswith(USER_KEY_PREFIX) and record.time:
            self._uses[auditor.access_key_id] = (record.time, answer.operation, "", auditor.account, record.number)
        if answer.error is not None:
            record = _failed(record, answer.error, details)
        # A failed read has shown nothing, and its account may not exist.
        arns = [arn for arn in details.resources if account_of(arn) == account] if answer.error is None else []
        self._put_read(_listing(record, arns, auditor.account, record.denial), [account] * (answer.error is None))

    def _put_read(self, record: AuditRecord, owners: list[str]) -> None:
        """Spools the record of an operator's read, and a copy for each other account that was read."""
        # An erased account has no reader, and each month's bills would keep its trail from ever expiring.
        others = [owner for owner in owners if owner != record.account and not self._is_erased(owner)]
        self._put(replace(record, shared_number=record.number) if others else record, record.account)
        for owner in others:  # The parameters may name other tenants, as in a search of all accounts.
            self._put(tenants_copy(replace(record, parameters=()), owner, self._next(owner)), record.account)

    def note_denied_token(self, answer: CallResult, origin: RequestOrigin, time: int) -> bool:
        """Records, for a role's owner, that a valid identity token or a certificate was denied. Returns whether it did.

        The caller has no account, so this is the only record of the call.
        """
        details, error = answer.details, answer.error
        if details is not None and details.certificate_holder is not None and error is not None and not error.retryable:
            return self._note_refused_certificate(answer, details.certificate_holder, error, origin, time)
        if details is None or details.web_identity is None or not isinstance(error, AccessDeniedException):
            return False
        role = answer.request.role_arn
        owner = AccountId(account_of(role))
        is_there = details.resources.get(role) is BOTH
        if not is_there or not self._copy_limit.admit(OmittedCopy(owner, "", role, ACCESS_DENIED)):
            return False
        record = self._new(
            owner,
            answer.operation,
            time=time,
            origin=origin,
            parameters=PARAMETERS[answer.operation](answer.request),
            resource=role,
            caller=self._recorded(web_identity_caller(owner, details.web_identity, origin.source)),
        )
        self._put(_failed(record, error, details), "")
        return True

    def _note_refused_certificate(
        self, answer: CallResult, holder: Caller, error: KmsError, origin: RequestOrigin, time: int
    ) -> bool:
        """Rule M6: the trust anchor's account learns the cause. Anybody can provoke one, so these are limited."""
        details, role = answer.details or _NO_DETAILS, answer.request.role_arn
        if details.resources.get(role) is not BOTH or account_of(role) != holder.account:
            role = ""
        copy = OmittedCopy(holder.account, "", role, _code(error.code))
        if self._is_erased(holder.account) or not self._copy_limit.admit(copy, is_verified=details.has_verified_chain):
            return False
        record = self._new(
            holder.account,
            answer.operation,
            time=time,
            origin=origin,
            parameters=PARAMETERS[answer.operation](answer.request),
            resource=role,
            caller=self._recorded(holder),
        )
        denial = details.denial if details.denial and details.denial.account == holder.account else None
        self._put(replace(_failed(record, error, details), message=details.cause or error.message, denial=denial), "")
        return True

    def note_change(self, event: bytes, change: ChangeRecord) -> None:
        """Records a write from the journal, on behalf of the node that responded or should have."""
        command = decode_command(change.command)
        caller, body, declared = command.caller, command.body, COMMANDS[type(command.body)]
        if isinstance(body, ReceiveKeyReport):
            name, shown = replication_event(body, change)
            self._put_all(
                self._new(
                    body.account,
                    name,
                    time=change.time,
                    era=change.era,
                    is_applied=True,
                    shown=shown,
                    event=event,
                    is_region=True,
                ),
                {change.key: BOTH},
            )
            return
        record = self._new(
            caller.account or account_of(change.key),
            declared.event,
            time=change.time,
            is_applied=True,
            request_id="" if caller.is_region else command.request_id.hex(),
            access_key_id=caller.access_key_id,
            origin=RequestOrigin("" if caller.is_region else caller.source),
            parameters=writes.parameters_of_command(body),
            shown=writes.shown_of_command(command, change.response),
            event=event,
            is_region=caller.is_region,
            unique_ids=change.unique_ids,
            era=change.era,
            approved_by=change.approved_by,
            caller=self._recorded(caller) if caller.identity or (caller.scope and not caller.is_root) else None,
        )
        resources = change.resources or tuple(filter(is_resource, (change.key, declared.cost(body).assumed_role)))
        self._put_all(record, dict.fromkeys(resources, BOTH), change.trails)
        log_write(record, resources, change.trails)

    def note_region_event(self, name: str, *, event: bytes, time: int, shown: dict[str, Any]) -> None:
        """Records a region-wide event that has no command. `shown` becomes its `responseElements`."""
        self._put(self._new("", name, time=time, shown=shown, event=event, is_region=True), "")

    def note_inventory(self, account: str, *, time: int, era: int, shown: dict[str, Any]) -> None:
        """Records a part of an account's key inventory, which reflects the log up to the entry with this time."""
        record = self._new(account, INVENTORY, time=time, era=era, is_applied=True, shown=shown, is_region=True)
        self._put(record, account)

    def note_refusals(self, account: str, source: str, code: str, count: int) -> None:
        """Records the count of similar rejected requests, or of logins if `code` is empty."""
        name = REFUSALS if code else LOG_IN
        self._put(self._new(account, name, origin=RequestOrigin(source), error=_code(code), count=count), account)

    def note_omitted_copies(self) -> None:
        """Records for each resource owner how many rejected calls weren't copied to its trail. Resets `CopyLimit`."""
        for (owner, guest, resource, code), count in self._copy_limit.end_period():
            record = self._new(
                owner, REFUSALS, resource=resource, error=code, count=count, shared_by=guest or _NO_ACCOUNT
            )
            self._put(record, guest)

    async def kept(self) -> None:
        """Waits until all records so far are on disk. Raises `RecordNotDurable`."""
        await self._spool.kept()

    def when_kept(self, then: Judged, *, lingers: bool = False) -> None:
        """The callback form of `kept`: see `Spool.when_kept`."""
        self._spool.when_kept(then, lingers=lingers)

    def _recorded(self, caller: Caller) -> RecordedCaller:
        latest = self._latest
        if latest is None or latest[0] is not caller:
            session = self._session_of(caller) if caller.access_key_id else None
            self._latest = latest = caller, RecordedCaller(caller.principal, caller.identity, session)
        return latest[1]

    def _next(self, account: str) -> int:
        return self._numbers.get(account, 0) + 1

    def _new(self, account: str, operation: str, **fields: Any) -> AuditRecord:
        now = self.cluster_time() or 0
        usual: dict[str, Any] = {"time": now, "request_id": "", "access_key_id": "", "origin": RequestOrigin()}
        return AuditRecord(account, self._next(account), operation=operation, version=VERSION, **usual | fields)

    def _put_all(self, record: AuditRecord, resources: Resources, trails: tuple[str, ...] = ()) -> None:
        """Spools the caller's record, and a copy for each other account that owns a resource or is in `trails`."""
        guest = record.account
        listed = [
            arn for arn, audience in resources.items() if audience is not Audience.OWNER or account_of(arn) == guest
        ]
        is_shared = any(trails) or any(account_of(arn) != guest for arn in listed)
        own = _listing(record, listed, guest, record.denial)
        own = self._put(replace(own, shared_number=record.number) if is_shared else own, guest)
        owned: dict[str, list[str]] = {}
        for arn, audience in resources.items():
            if audience is not Audience.CALLER and account_of(arn) != guest:
                owned.setdefault(account_of(arn), []).append(arn)
        is_limited = record.error == ACCESS_DENIED or (record.error and record.operation in _ATTEMPTS)
        for owner, arns in owned.items():
            if is_limited and not self._copy_limit.admit(OmittedCopy(owner, guest, arns[0], record.error)):
                continue
            copy = replace(
                _listing(own, list(dict.fromkeys((*listed, *arns))), owner, record.denial),
                account=owner,
                number=self._next(owner),
                access_key_id="",
                shared_by=guest,
                shared_number=record.number,
            )
            self._put(copy, guest)
        for trail in trails:
            if trail == REGION_TRAIL:
                self._put(replace(own, account=trail, number=self._next(trail), shared_by=guest), guest)
            elif trail not in owned:
                self._put(tenants_copy(own, trail, self._next(trail)), guest)

    def _put(self, record: AuditRecord, charged: str) -> AuditRecord:
        """Spools a record, truncated if necessary, and returns it. Its size counts against the account `charged`."""
        try:
            encoded = _ENCODER.encode(record)
            if len(encoded) > WHOLE_BYTES_MAX and not record.truncated:
                record = truncate(record)
                encoded = _ENCODER.encode(record)
        except OverflowError, UnicodeEncodeError:  # A number or string that JSON can encode and msgpack can't.
            record = replace(record, parameters=(), shown=None, message="", is_minimal=True)
            encoded = _ENCODER.encode(record)
        self._spool.put(charged, encoded)
        self._numbers[record.account] = record.number  # Only now, so that an exception leaves no gap in the chain.
        return record


def _code(code: str) -> str:
    return ACCESS_DENIED if code == AccessDeniedException.code else code


def _failed(record: AuditRecord, error: KmsError, details: CallDetails) -> AuditRecord:
    operation, parameters = record.operation or details.operation, record.parameters
    if isinstance(error, UnknownOperationException):
        operation = MADE_UP + operation[:OPERATION_CHARS_MAX]
    elif parameters and details.command is not None:
        parameters = writes.with_implied(parameters, details.command)
    return replace(
        record,
        operation=operation,
        parameters=tuple(without_grant_tokens(value) if isinstance(value, str) else value for value in parameters),
        error=_code(error.code),
        message=error.message,
        denial=details.denial,
        material=_refused_material(operation, error) if isinstance(error, MaterialDisabled) else record.material,
    )


def _refused_material(operation: str, error: MaterialDisabled) -> Any:
    """Returns `AuditRecord.material` as if the call had succeeded, so that one search finds who used it and fails."""
    material_id = error.material_id.hex()
    if operation != "ReEncrypt":
        return material_id
    return (None, material_id) if error.encrypts else (material_id, None)


def _written(record: AuditRecord, answer: CallResult, caller: Caller, details: CallDetails) -> AuditRecord:
    """Adds the response fields, implied parameters and event id to a successful write's or operator call's record."""
    operation, body, parameters = OPERATIONS[record.operation], details.command, record.parameters
    if body is not None:
        parameters = writes.with_implied(parameters, body)
    shown = writes.shown_of_answer(operation, answer.request, answer.response, body)
    record = replace(record, parameters=parameters, shown=shown)
    return record if details.receipt is None else _identified(record, details.receipt, caller)


def _identified(record: AuditRecord, receipt: Receipt, caller: Caller) -> AuditRecord:
    """Gives a record the write's event id and time, unless a different access key or address made the write.

    Readers keep one record per event id. So a caller who reuses a request id must not be able to override the write's
    author or time.
    """
    if (receipt.access_key_id, receipt.source) != (caller.access_key_id, caller.source):
        return replace(record, repeat_of=receipt.event)
    time, is_applied = receipt.time or record.time, bool(receipt.time)
    return replace(
        record,
        event=receipt.event,
        time=time,
        is_applied=is_applied,
        unique_ids=receipt.unique_ids,
        era=receipt.era,
        approved_by=receipt.approved_by,
    )


def _with(key: str, *found: Resources) -> Resources:
    """Merges resources, putting the key that the response names first."""
    merged = {key: BOTH} if is_resource(key) else {}
    for resources in found:
        for arn, audience in resources.items():
            merged.setdefault(arn, audience)
    return merged


def _listing(record: AuditRecord, arns: list[str], account: str, denial: Denial | None) -> AuditRecord:
    """Returns the record with the resources that `account` may see, and with the denial if its policy decided."""
    shown = denial if denial is not None and denial.account == account else None
    if shown is not None and shown.resource not in arns and account_of(shown.resource) not in ("", "aws", account):
        shown = replace(shown, resource="")  # Another account's key, behind an alias or a ciphertext.
    return replace(record, resource=arns[0] if arns else "", other_resources=tuple(arns[1:]), denial=shown)
