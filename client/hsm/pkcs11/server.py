"""Serves one application's PKCS #11 calls over a pair of streams.

The application's threads share the streams, and responses may be sent in any order. The reading thread responds to
calls that need no HSM. Key operations go to a queue, from which threads send them to the HSM in batches. Other calls
that wait, such as key generation, run in a thread pool.
"""

import threading
import traceback
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, BinaryIO, Final, NamedTuple

from keycluster.client.hsm.client import BATCH_MAX, HsmClient, HsmUnavailable
from keycluster.client.hsm.pkcs11 import rpc
from keycluster.client.hsm.pkcs11.library import BLOCKING, Library, PendingUse, UnlistedHandle, Values
from keycluster.client.hsm.pkcs11.types import Pkcs11Error
from keycluster.cluster.wire.hsm import HsmRefusal
from keycluster.cluster.wire.pkcs11 import CKR

BATCH_THREADS: Final = 2
"""The number of threads that send batches of key operations to the HSMs.

A second batch can overtake a slow one. More threads make the batches smaller, which costs CPU time.
"""
GATHER_S: Final = 0.001
"""The time that a batch of key operations waits to grow to the number of calls that were recently in progress.

A member syncs its log for each batch, which costs as much as ten signatures. An application with one thread never
waits.
"""
BLOCKING_THREADS: Final = 6
"""The number of threads for other calls that wait for an HSM, such as key generation.

Together with `BATCH_THREADS` it doesn't exceed the client's connections, so that key generation can't delay a
signature.
"""
CALLS_WAITING_MAX: Final = 1_024
"""The maximum number of calls that wait for an HSM, each of which is a thread of the application.

Further calls fail with CKR_DEVICE_MEMORY.
"""
_DISCARD_BYTES: Final = 1 << 20


class TruncatedFrame(Exception):
    """The stream of requests from the application ended in the middle of a message (frame)."""


class _QueuedUse(NamedTuple):
    tag: int
    call: rpc.Call
    use: PendingUse


class Server:
    def __init__(
        self,
        client: HsmClient,
        label: str,
        *,
        send: Callable[[bytes], object],
        warn: Callable[[str], None],
        aes_mechanisms: tuple[int, ...] = (),
    ) -> None:
        """Creates the server for one application.

        `send` writes all of its bytes to the application. `warn` prints a line that explains an error.

        `aes_mechanisms` is the CKA_ALLOWED_MECHANISMS of new AES keys whose template has none.
        """
        self._client = client
        self._library = Library(client, label, aes_mechanisms)
        self._send_unlocked, self._send_lock = send, threading.Lock()
        self._warn = warn
        self._pool = ThreadPoolExecutor(BLOCKING_THREADS)
        self._pool_capacity = threading.Semaphore(CALLS_WAITING_MAX)
        self._uses: deque[_QueuedUse] = deque()
        self._has_uses = threading.Condition(threading.Lock())
        self._gathering = threading.Lock()
        self._expected_uses = 1
        self._is_closed = False

    def run(self, requests: BinaryIO) -> None:
        """Serves an application's PKCS #11 calls until the stream `requests` ends.

        The application's temporary (session) keys are then deleted. Raises `TruncatedFrame` if the stream ends in the
        middle of a message.
        """
        offered = requests.read(1)
        if not offered:
            return
        self._send(bytes([rpc.VERSION]))
        threads = [threading.Thread(target=self._send_batches) for _ in range(BATCH_THREADS)]
        for thread in threads:
            thread.start()
        try:
            with suppress(ConnectionResetError):  # The application exited with responses unread.
                while header := requests.read(rpc.HEADER.size):
                    self._read_frame(requests, header, offered[0])
        finally:
            with self._has_uses:
                self._is_closed = True
                self._has_uses.notify_all()
            for thread in threads:
                thread.join()
            self._pool.shutdown()
            try:
                self._library.finalize()
            except (HsmRefusal, HsmUnavailable) as error:
                self._warn(f"session keys remain in the HSMs: {error}")

    def _read_frame(self, requests: BinaryIO, header: bytes, offered_version: int) -> None:
        if len(header) < rpc.HEADER.size:
            raise TruncatedFrame
        tag, options_bytes, body_bytes = rpc.HEADER.unpack(header)
        size = options_bytes + body_bytes
        if size > rpc.FRAME_BYTES_MAX:
            for start in range(0, size, _DISCARD_BYTES):  # p11-kit reads no response until it has written all.
                _read_exactly(requests, min(_DISCARD_BYTES, size - start))
            detail = f"a call has {size} bytes, and the limit is {rpc.FRAME_BYTES_MAX}"
            self._send(self._failure(tag, Pkcs11Error(CKR.DEVICE_MEMORY, detail)))
            return
        try:
            call, arguments = rpc.decode_request(_read_exactly(requests, size)[options_bytes:], offered_version)
        except Pkcs11Error as error:
            self._send(self._failure(tag, error))
            return
        self._dispatch(tag, call, arguments)

    def _dispatch(self, tag: int, call: rpc.Call, arguments: list[Any]) -> None:
        method = getattr(self._library, call.name)
        try:
            if call.name not in BLOCKING:
                with suppress(UnlistedHandle):
                    result = method(*arguments)
                    if isinstance(result, PendingUse):
                        self._enqueue(_QueuedUse(tag, call, result))
                    else:
                        self._send(rpc.encode_response(tag, call, result))
                    return
            self._submit(tag, call, partial(method, *arguments))
        except Exception as error:  # noqa: BLE001  # The application would wait forever without a response.
            self._send(self._failure(tag, error))

    def _submit(self, tag: int, call: rpc.Call, method: Callable[[], Values]) -> None:
        if not self._pool_capacity.acquire(blocking=False):
            raise _overloaded()
        self._pool.submit(self._run_blocking, tag, call, method)

    def _run_blocking(self, tag: int, call: rpc.Call, method: Callable[[], Values]) -> None:
        def run() -> Values:
            with suppress(UnlistedHandle):
                return method()
            self._library.list_objects()
            return method()

        response = self._response(tag, call, run)
        self._pool_capacity.release()
        self._send(response)

    def _enqueue(self, queued: _QueuedUse) -> None:
        with self._has_uses:
            if len(self._uses) >= CALLS_WAITING_MAX:
                raise _overloaded()
            self._uses.append(queued)
            if len(self._uses) in (1, self._expected_uses):
                self._has_uses.notify()

    def _next_batch(self) -> list[_QueuedUse]:
        """Waits for queued key operations, and returns them as a batch.

        The batch is empty once the server is closed.
        """
        with self._gathering, self._has_uses:
            self._has_uses.wait_for(lambda: self._uses or self._is_closed)
            self._has_uses.wait_for(lambda: len(self._uses) >= self._expected_uses, GATHER_S)
            return [] if self._is_closed else [self._uses.popleft() for _ in range(min(len(self._uses), BATCH_MAX))]

    def _send_batches(self) -> None:
        while batch := self._next_batch():
            results: list[bytes | Exception]
            try:
                results = [*self._client.use_all([queued.use.request for queued in batch])]
            except Exception as error:  # noqa: BLE001  # Each call of the batch gets it as its response.
                results = [error] * len(batch)
            self._expected_uses = min(len(batch) + len(self._uses), BATCH_MAX)
            responses = [
                self._response(tag, call, partial(use.finish, result))
                for (tag, call, use), result in zip(batch, results, strict=True)
            ]
            self._send(b"".join(responses))

    def _response(self, tag: int, call: rpc.Call, run: Callable[[], Values | PendingUse]) -> bytes:
        """Runs a PKCS #11 call, and returns the encoded response or error.

        If the call needs an HSM to perform a key operation, that operation is queued and b"" is returned. The response
        is then sent later.
        """
        try:
            result = run()
            if not isinstance(result, PendingUse):
                return rpc.encode_response(tag, call, result)
            self._enqueue(_QueuedUse(tag, call, result))
        except Exception as error:  # noqa: BLE001  # The application would wait forever without a response.
            return self._failure(tag, error)
        return b""

    def _failure(self, tag: int, error: Exception) -> bytes:
        if isinstance(error, HsmRefusal | HsmUnavailable):
            error = self._library.error_for(error)
        elif isinstance(error, UnlistedHandle):
            error = Pkcs11Error(error.code)
        elif not isinstance(error, Pkcs11Error):  # Its message could contain a secret.
            where = traceback.extract_tb(error.__traceback__)[-1]
            error = Pkcs11Error(CKR.GENERAL_ERROR, f"{type(error).__name__} at {where.filename}:{where.lineno}")
        if error.detail:
            self._warn(str(error))
        return rpc.encode_error(tag, error.code)

    def _send(self, content: bytes) -> None:
        with self._send_lock, suppress(OSError):  # If the application has exited, the input ends next.
            self._send_unlocked(content)


def _read_exactly(requests: BinaryIO, size: int) -> bytes:
    content = requests.read(size)
    if len(content) < size:
        raise TruncatedFrame
    return content


def _overloaded() -> Pkcs11Error:
    return Pkcs11Error(CKR.DEVICE_MEMORY, f"{CALLS_WAITING_MAX} calls are already waiting for the HSMs")
