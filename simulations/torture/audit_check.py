"""A black-box check of contract 6: every response that a client received is audited, and so is every write that it
knows of.

Responses are matched with audit records as follows:

- AWS API: by the `x-amzn-RequestId` header, which the record has as `requestID`.
- Native API writes: by the request id that the client chose.
- Other native API calls have no id that both sides know, so they are counted: successes by operation and key, errors by
  operation and error code. There must be at least as many records as responses, since a client retries if a response is
  lost. The record of a lost response can therefore mask another missing record.

A client can also learn of a write whose response was lost, by seeing the created key in a list. An audit record or a
row in the region's journal must then name that key.

Responses that need no record of their own are ignored. These are the retryable errors of a node that can't serve, and
authentication and throttling errors, which are aggregated into one record per minute.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.errors import AccessDeniedException, KmsError, ThrottlingException
from keycluster.cluster.wire.operations import Shape
from keycluster.node.kms.audit.recorder import ACCESS_DENIED
from keycluster.simulations.checkers.history import History
from keycluster.simulations.runs import Failure
from keycluster.simulations.torture.records import Record
from keycluster.simulations.workload.aws_api_client import BEFORE_THE_LOG
from keycluster.simulations.workload.aws_http import Response

CHECKER: Final = "audit"
SHOWN_MAX: Final = 10
TOGETHER: Final = frozenset({*BEFORE_THE_LOG, ThrottlingException.code})
"""Errors that are audited in aggregate, not individually."""
CREATED: Final = "CreateKey"

_Kind = tuple[str, str, str]
"""Operation, key and error of a call without an id."""


class ReceivedResponses:
    """The responses that the clients of one run received. Each with an id takes about 150 bytes; the others are only
    counted."""

    def __init__(self) -> None:
        self.count = 0
        """The number of responses that must have an audit record."""
        self._by_id: dict[bytes, str] = {}
        """The operation of each response, by request id."""
        self._by_kind = Counter[_Kind]()

    def hear_aws(self, operation: str, response: Response) -> None:
        """Records a response of the AWS API."""
        if response.status == 200 or (response.status < 500 and response.error()[0] not in TOGETHER):
            self._expect(operation, bytes.fromhex(response.headers["x-amzn-requestid"].replace("-", "")))

    def hear_native(self, operation: str, answer: Shape | KmsError, request_id: bytes | None) -> None:
        """Records a response of the native API. `request_id` is set for writes."""
        if isinstance(answer, KmsError):
            if not answer.retryable and answer.code not in TOGETHER:
                self._count((operation, "", answer.code))
        elif request_id is not None:
            self._expect(operation, request_id)
        else:
            self._count((operation, _used(operation, getattr(answer, "key_id", "")), ""))

    def _expect(self, operation: str, request_id: bytes) -> None:
        self.count += 1
        self._by_id[request_id] = operation

    def _count(self, kind: _Kind) -> None:
        self.count += 1
        self._by_kind[kind] += 1

    def check(
        self, records: Iterable[Record], journal: Iterable[bytes], *, shown_keys: Iterable[str]
    ) -> Iterator[Failure]:
        """Yields failures for responses and writes without an audit record.

        `shown_keys` are the ids of the keys that were created in this run and that clients saw in lists.
        """
        unrecorded, uncounted, uncreated = dict(self._by_id), Counter(self._by_kind), set(shown_keys)
        for record in records:
            request_id = (record.request_id or "").replace("-", "")
            if request_id:
                unrecorded.pop(bytes.fromhex(request_id), None)
            error = AccessDeniedException.code if record.error_code == ACCESS_DENIED else record.error_code
            kind = record.event_name, "" if error else _used(record.event_name, record.key), error
            if kind in uncounted:
                uncounted[kind] -= 1
            if record.event_name == CREATED and not error:
                uncreated.discard(record.key.rpartition("/")[2])
        for change in journal if uncreated else ():
            uncreated = {key for key in uncreated if key.encode() not in change}
        found = [f"{name} was answered without a record: {number.hex()}" for number, name in unrecorded.items()]
        for kind, count in (+uncounted).items():
            found.append(f"{' '.join(filter(None, kind))} was answered without a record, times {count}")
        found += [f"a key is there, and no record tells of its creation: {key}" for key in sorted(uncreated)]
        for message in islice(found, SHOWN_MAX):
            yield Failure(CHECKER, message)
        if len(found) > SHOWN_MAX:
            yield Failure(CHECKER, f"and {len(found) - SHOWN_MAX} more")


def _used(operation: str, key: str) -> str:
    """Returns the key id by which a response is matched with its audit record, or "" if the operation isn't on the data
    plane. Other operations' records name the key as the caller did, so they aren't matched by key."""
    known = OPERATIONS.get(operation)
    return key.rpartition("/")[2] if known is not None and known.plane is Plane.DATA else ""


def shown_keys(history: History) -> set[str]:
    """The ids of all keys that clients have seen in lists."""
    lists = (call.value["Keys"] for call in history.calls if call.operation == "ListKeys" and call.is_ok)
    return {key["KeyId"] for keys in lists for key in keys}
