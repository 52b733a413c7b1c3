"""Executes KMIP requests: runs the operations of a batch in order, and records each in the node's log."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import structlog

from keycluster.cluster.environment import Clock, Entropy
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.store.errors import StoreError
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal
from keycluster.node.hsm.applications.keys import ApplicationKeys
from keycluster.node.hsm.kmip import asymmetric, ciphers, key_pairs, life, lookups, rekey
from keycluster.node.hsm.kmip.call import Call, Handler, Payload
from keycluster.node.hsm.kmip.clients import KmipClient
from keycluster.node.hsm.kmip.fields import Fields, KmipRefusal, value_of, words_of
from keycluster.node.hsm.kmip.host import KmipHost
from keycluster.node.hsm.kmip.messages import Request, RequestItem, Response, read_version, write_version
from keycluster.node.hsm.kmip.object_store import ManagedObjectStore
from keycluster.node.hsm.kmip.objects import TAGS
from keycluster.node.hsm.kmip.shared_objects import SharedObjects
from keycluster.node.hsm.kmip.spec import VERSIONS, Operation, QueryFunction, ResultReason, Tag
from keycluster.node.hsm.kmip.token_keys import TokenKeys
from keycluster.node.hsm.kmip.ttlv import Item, Kind, enumeration, text

VENDOR: Final = "Keycluster"
FAULT: Final = "Fault"
"""The outcome that is logged for an internal error."""
NODE_STOPS_ON: Final = (StoreError, InvariantBroken)

log = structlog.get_logger(__name__)


async def query(call: Call, fields: Fields) -> Payload:
    """Lists the server's capabilities. Unsupported query functions are ignored."""
    asked = {value_of(item, Kind.ENUMERATION, int) for item in fields.all(Tag.QUERY_FUNCTION)}
    fields.end()
    answer: list[Item] = []
    if QueryFunction.OPERATIONS in asked:
        answer += (enumeration(Tag.OPERATION, operation) for operation in HANDLERS if call.client.may(operation))
    if QueryFunction.OBJECTS in asked:
        answer += (enumeration(Tag.OBJECT_TYPE, kind) for kind in TAGS)
    if QueryFunction.SERVER_INFORMATION in asked:
        answer.append(text(Tag.VENDOR_IDENTIFICATION, VENDOR))
    return tuple(answer)


async def discover_versions(_call: Call, fields: Fields) -> Payload:
    """Returns the KMIP versions that both sides support, newest first, or all of ours if the client lists none."""
    asked = [read_version(item) for item in fields.all(Tag.PROTOCOL_VERSION)]
    fields.end()
    return tuple(write_version(version) for version in VERSIONS if not asked or version in asked)


HANDLERS: Final[Mapping[Operation, Handler]] = {
    Operation.DISCOVER_VERSIONS: discover_versions,
    Operation.QUERY: query,
    Operation.CREATE: life.create,
    Operation.CREATE_KEY_PAIR: key_pairs.create_key_pair,
    Operation.REGISTER: life.register,
    Operation.REKEY: rekey.rekey,
    Operation.LOCATE: lookups.locate,
    Operation.GET: lookups.get,
    Operation.GET_ATTRIBUTES: lookups.get_attributes,
    Operation.GET_ATTRIBUTE_LIST: lookups.get_attribute_list,
    Operation.ADD_ATTRIBUTE: lookups.add_attribute,
    Operation.MODIFY_ATTRIBUTE: lookups.modify_attribute,
    Operation.DELETE_ATTRIBUTE: lookups.delete_attribute,
    Operation.ACTIVATE: life.activate,
    Operation.REVOKE: life.revoke,
    Operation.DESTROY: life.destroy,
    Operation.ENCRYPT: ciphers.encrypt,
    Operation.DECRYPT: ciphers.decrypt,
    Operation.SIGN: asymmetric.sign,
    Operation.SIGNATURE_VERIFY: asymmetric.signature_verify,
}

UNRECORDED: Final = frozenset({Operation.DISCOVER_VERSIONS, Operation.QUERY})
"""Operations that aren't logged, because they don't involve an object."""
_WITHOUT_OBJECT: Final = UNRECORDED | {
    Operation.CREATE,
    Operation.CREATE_KEY_PAIR,
    Operation.REGISTER,
    Operation.LOCATE,
}
"""Operations that don't name an existing object."""


class KmipOperations:
    """Executes KMIP operations on an HSM node."""

    def __init__(
        self, host: KmipHost, shared: SharedObjects, keys: ApplicationKeys, *, clock: Clock, entropy: Entropy
    ) -> None:
        self._keeper = ManagedObjectStore(host, shared, TokenKeys(keys, host, shared, entropy=entropy), entropy)
        self._clock = clock

    def now_s(self) -> int:
        return self._clock.wall() // SECOND

    async def carry_out(self, client: KmipClient, request: Request) -> list[Response]:
        """Runs a KMIP request's operations and returns their results. The request decides whether to stop on error."""
        call = Call(self._keeper, client, request.version, self._clock.wall())
        answers = []
        for item in request.items:
            answer = await self._carry_out(call, item)
            answers.append(answer)
            if answer.refusal is not None and request.stops_at_errors:
                break
        return answers

    async def _carry_out(self, call: Call, item: RequestItem) -> Response:
        """Runs one KMIP operation, and records it in the node's audit log before returning, even if it failed."""
        call.uid, call.detail, call.now = "", "", self._clock.wall()
        payload, refusal = await _attempt(call, item)
        if item.operation not in UNRECORDED:
            name = "Unsupported"  # The operation is a metric's label, so a client must not be able to choose it.
            if item.operation in HANDLERS:
                name = words_of(Operation(item.operation))
            else:
                call.uid = f"operation {item.operation}"
            outcome = "" if refusal is None else refusal.outcome
            try:
                await self._keeper.host.record(
                    call.client, f"KMIP {name}", f"{call.uid} {call.detail}".strip(), outcome
                )
            except HsmRefusal as failure:
                return Response(refusal=_translated(failure), item=item)
        return Response(payload, refusal, item)


async def _attempt(call: Call, item: RequestItem) -> tuple[Payload, KmipRefusal | None]:
    if item.operation not in HANDLERS:
        refusal = KmipRefusal(ResultReason.OPERATION_NOT_SUPPORTED, f"operation {item.operation} isn't supported")
        return (), refusal
    try:
        await call.keeper.host.check(call.client)
        operation, fields = Operation(item.operation), Fields(item.payload)
        if not call.client.may(operation):
            return (), _not_permitted(call, operation, fields)
        if operation not in _WITHOUT_OBJECT:  # Reading consumes a field, so this leaves `fields` to the handler.
            await call.keeper.fetch_if_missing(call.client, call.about(Fields(item.payload)))
        return await HANDLERS[operation](call, fields), None
    except KmipRefusal as refusal:
        return (), refusal
    except HsmRefusal as failure:
        return (), _translated(failure)
    except NODE_STOPS_ON:
        raise
    except Exception as error:  # noqa: BLE001  # A bug must produce an error response, not stop the node.
        fault = _place_of(error)
        log.error("internal error in a KMIP operation", operation=item.operation, fault=fault)  # noqa: TRY400
        return (), KmipRefusal(ResultReason.GENERAL_FAILURE, "internal error in the HSM node", outcome=FAULT)


def _not_permitted(call: Call, operation: Operation, fields: Fields) -> KmipRefusal:
    with suppress(KmipRefusal):
        call.uid = call.about(fields)  # So that the log shows which object the client tried.
    message = f"the client's certificate doesn't permit {words_of(operation)}"
    return KmipRefusal(ResultReason.PERMISSION_DENIED, message, outcome="OperationNotPermitted")


def _place_of(error: Exception) -> str:
    """Returns an exception's type and location. Omits its message, which may contain secrets."""
    place = error.__traceback__
    while place is not None and place.tb_next is not None:
        place = place.tb_next
    where = f"{place.tb_frame.f_code.co_filename}:{place.tb_lineno}" if place is not None else "?"
    return f"{type(error).__name__} at {where}"


def _translated(failure: HsmRefusal) -> KmipRefusal:
    """Converts an HSM error to a KMIP error.

    KMIP has no result reason for temporary unavailability. The error message therefore includes the HSM's error code,
    which shows whether a retry at another HSM node may succeed.
    """
    if failure.code is HsmCode.NOT_ALLOWED:
        return KmipRefusal(ResultReason.PERMISSION_DENIED, failure.message)
    if failure.code is HsmCode.BACKUPS_FAILING:
        return KmipRefusal(ResultReason.GENERAL_FAILURE, failure.message, outcome=failure.code)
    text = f"the HSM node is temporarily unavailable ({failure.code}): try another member"
    return KmipRefusal(ResultReason.GENERAL_FAILURE, text, outcome=failure.code)
