"""A member's client of its device, which runs and supervises the worker process."""

from collections import deque
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from math import inf
from pathlib import Path
from typing import Final

import msgspec
import structlog
import trio

from keycluster.cluster.environment import Disk
from keycluster.cluster.wire.frames import FrameMalformed, FrameSplitter, frame
from keycluster.cluster.wire.hsm_device_keys import DEVICE_KEY_REFUSAL, DeviceKey
from keycluster.cluster.wire.hsm_mechanisms import AES_BLOCK_BYTES
from keycluster.node.common.pkcs11.child import GRACE_S, RECEIVE_BYTES
from keycluster.node.common.seals.pin_guard import PinGuard
from keycluster.node.common.seals.sealing import SealError
from keycluster.node.common.settings.device import DeviceConfig
from keycluster.node.common.system.helpers import piped_process
from keycluster.node.hsm.token.device.messages import (
    BATCH_CALLS_MAX,
    CONTENT_BYTES_MAX,
    FRAME_BYTES_MAX,
    Batch,
    Call,
    CbcCall,
    Failure,
    Identify,
    LogIn,
    Result,
)
from keycluster.node.hsm.token.interface import TokenFailed

PROGRAM: Final = "keycluster.node.hsm.token.device.worker"
REJECTED_PIN_NAME: Final = "device-pin-rejected"
LOGIN_S: Final = 30.0
"""The time limit for starting the worker, loading the module and logging in."""
BACKOFF_S_MIN, BACKOFF_S_MAX = 0.5, 15.0
RELOAD_S: Final = 300.0
"""The time between reloads while one key fails and another works. A reload delays the calls with every key."""
POLL_S: Final = 0.5
EXIT_S_MAX: Final = 2.0
QUEUED_REQUESTS_MAX: Final = 1_024
WAIT_SHARE: Final = 0.4
"""The share of its caller's timeout that a request may wait in the queue. The rest is for its batch and response."""

_OVERLOADED: Final = Failure("too many requests are waiting for the device")
_EXITED: Final = "the PKCS #11 module's process exited"
_RESULTS: Final = msgspec.msgpack.Decoder(list[Result])

log = structlog.get_logger(__name__)


class DeviceFailed(TokenFailed):
    """The device is unavailable, or lacks a usable key. This never means that a ciphertext is invalid."""


class DeviceOverloaded(DeviceFailed):
    """The device works, but had no time for this call."""


@dataclass(eq=False, slots=True, repr=False)
class _Request:
    calls: Sequence[Call]
    queued_at: float
    timeout_s: float
    """The time after `queued_at` at which the caller abandons the request."""
    results: list[Result] = field(default_factory=list)
    done: trio.Event = field(default_factory=trio.Event)

    def fail(self, failure: Failure) -> None:
        """Fails the calls that have no result yet."""
        self.results += [failure] * (len(self.calls) - len(self.results))
        self.done.set()


class Device:
    """Encrypts and decrypts with device keys while `run` is running. Calls may be concurrent, and may be cancelled."""

    def __init__(self, config: DeviceConfig, data: Path, disk: Disk) -> None:
        self.trouble = ""
        """The reason why the whole device is unavailable, or "". Only `verify` shows that a key works."""
        self.model = ""
        """The device's maker and model, after the first login."""
        self.pid: int | None = None
        """The id of the latest worker process."""
        self.retired_keys = config.retired_keys
        self._config = config
        self._disk = disk
        self._pin = PinGuard(config.token, config.pin_file, data / REJECTED_PIN_NAME, disk)
        self._queue: deque[_Request] = deque()
        self._wake = trio.Event()
        self._must_reload = False
        self._last_key: DeviceKey | None = None
        """The key of the last successful call."""

    async def cbc(self, calls: Sequence[CbcCall], *, deadline: float = inf) -> list[bytes | DeviceFailed]:
        """Returns each call's result within `timeout_seconds`. Bytes are from a key with the call's check value.

        Calls that other work would delay beyond the caller's `deadline` fail with `DeviceOverloaded`.
        """
        for call in calls:
            size = len(call.content)
            if len(call.iv) != AES_BLOCK_BYTES or size % AES_BLOCK_BYTES or size > CONTENT_BYTES_MAX:
                raise ValueError(f"AES-CBC needs an IV of one block, and up to {CONTENT_BYTES_MAX} bytes in blocks")
        results = await self._submit(calls, self._config.timeout_seconds, deadline) if calls else []
        return [
            result if isinstance(result, bytes) else _error_of(call, result)
            for call, result in zip(calls, results, strict=True)
        ]

    async def verify(self, key: DeviceKey) -> None:
        """Raises `DeviceFailed` unless the device encrypts and decrypts with this key now."""
        [result] = await self.cbc([CbcCall(key)])
        if isinstance(result, DeviceFailed):
            raise result

    async def identify(self, label: str) -> DeviceKey:
        """Returns the only key with this label. Raises `DeviceFailed` unless it works and can't be read."""
        calls = [Identify(label)]
        seconds, was_loaded = LOGIN_S + self._config.timeout_seconds, bool(self.model)
        [result] = await self._submit(calls, seconds)
        if isinstance(result, Failure) and was_loaded:
            self._must_reload = True  # Some modules, such as tpm2-pkcs11, list their keys only as they are loaded.
            [result] = await self._submit(calls, seconds)
        if isinstance(result, Failure):
            raise DeviceFailed(result.reason)
        return DeviceKey(label, result)

    async def _submit(self, calls: Sequence[Call], seconds: float, deadline: float = inf) -> list[Result]:
        if self.trouble or len(self._queue) >= QUEUED_REQUESTS_MAX:
            await trio.lowlevel.checkpoint()
            return [Failure(self.trouble) if self.trouble else _OVERLOADED] * len(calls)
        now = trio.current_time()
        request = _Request(calls, now, deadline - now)
        self._queue.append(request)
        self._wake.set()
        try:
            with trio.move_on_after(seconds):
                await request.done.wait()
        finally:
            self._queue.remove(request)
            request.fail(Failure(f"the device didn't respond within {seconds:.0f} s"))
        return request.results

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keeps a worker running. Doesn't wait for the device, because a member replicates and backs up without it."""
        task_status.started()
        backoff = BACKOFF_S_MIN
        while True:
            began = trio.current_time()
            try:
                await self._run_worker(backoff)
            except (DeviceFailed, SealError, OSError) as error:
                self._set_trouble(str(error))
            if trio.current_time() - began > LOGIN_S + BACKOFF_S_MAX:
                backoff = BACKOFF_S_MIN
            if self.trouble:
                await trio.sleep(backoff)
            backoff = min(2 * backoff, BACKOFF_S_MAX)

    def _set_trouble(self, trouble: str) -> None:
        if trouble and trouble != self.trouble:
            log.warning("the device is unavailable", reason=trouble)
        elif self.trouble and not trouble:
            log.info("the device responds again")
        self.trouble = trouble
        for request in self._queue if trouble else ():
            request.fail(Failure(trouble))

    async def _run_worker(self, backoff: float) -> None:
        """Returns if the module must be reloaded. Requests then wait for the next worker."""
        async with AsyncExitStack() as stack:
            try:
                is_pin_in_doubt = await self._disk.run(self._pin.begin)
                await self._disk.run(self._pin.require_recordable)
                self._must_reload = False
                worker = piped_process(PROGRAM, dict(self._config.variables), failure=DeviceFailed)
                process = await stack.enter_async_context(worker)
                self.pid = process.pid
                await self._log_in(process, is_pin_in_doubt=is_pin_in_doubt)
            finally:
                self._pin.end()
            if self.trouble:
                # If the device accepts logins but still hangs, requests must not wait for it after every restart.
                await self._last_key_works(process)
            self._set_trouble("")
            try:
                await self._serve(process, backoff)
            except trio.Cancelled:
                await _let_exit(process)
                raise
            await _let_exit(process)

    async def _serve(self, process: trio.Process, backoff: float) -> None:
        """After a failed call, only a reload may replace a dead session, or find a key that has returned."""
        began, has_failed = trio.current_time(), False
        while not self._must_reload:
            has_failed |= not await self._serve_batch(process)
            age = trio.current_time() - began
            if has_failed and age >= backoff:
                if age >= RELOAD_S or not await self._last_key_works(process):
                    return
                has_failed = False

    async def _last_key_works(self, process: trio.Process) -> bool:
        if self._last_key is None:
            return False
        return await _exchange(process, [CbcCall(self._last_key)], self._config.timeout_seconds) == [b""]

    async def _log_in(self, process: trio.Process, *, is_pin_in_doubt: bool) -> None:
        config = self._config
        login = LogIn(
            str(config.module),
            config.token,
            str(config.pin_file),
            is_pin_in_doubt,
            config.part_bytes,
            config.allow_extractable,
        )
        try:
            [result] = await _exchange(process, [login], LOGIN_S)
        except DeviceFailed:
            self._pin.interrupted()
            raise
        if isinstance(result, Failure) and result.is_wrong_pin:
            with trio.CancelScope(shield=True):  # Or a restart would send the PIN again.
                raise await self._disk.run(partial(self._pin.rejected, result.reason))
        if isinstance(result, Failure):
            raise DeviceFailed(result.reason)
        self._pin.accepted()
        self.model = result.decode()

    async def _serve_batch(self, process: trio.Process) -> bool:
        """Runs the next queued calls, or waits briefly if there are none. Returns False if a call failed."""
        _shed(self._queue, timeout_share=1)
        # A region resends with a longer timeout. If one call outlasts its first timeout, only resent calls can succeed.
        queued = sorted(self._queue, key=lambda request: -round(request.timeout_s, 0))
        waiting = ((request, call) for request in queued for call in request.calls[len(request.results) :])
        batch = list(islice(waiting, BATCH_CALLS_MAX))
        if not batch:
            if process.returncode is not None:
                raise DeviceFailed(_EXITED)
            self._wake = trio.Event()
            with trio.move_on_after(POLL_S):
                await self._wake.wait()
            return True

        results = await _exchange(process, [call for _, call in batch], self._config.timeout_seconds)
        for (request, call), result in zip(batch, results, strict=False):
            if isinstance(call, CbcCall) and isinstance(result, bytes):
                self._last_key = call.key
            if not request.done.is_set():
                request.results.append(result)
                if len(request.results) == len(request.calls):
                    request.done.set()
        # Overload means that other callers filled this batch. A reload, a key's test or one slow call doesn't count.
        if any(request.timeout_s < inf for request, _ in batch[: len(results)]):
            _shed(queued, timeout_share=WAIT_SHARE)
        return all(isinstance(result, bytes) for result in results)


async def _let_exit(process: trio.Process) -> None:
    """Gives the worker time to close its sessions, before it is killed."""
    assert process.stdin is not None
    with trio.move_on_after(EXIT_S_MAX, shield=True):
        await process.stdin.aclose()
        await process.wait()


def _shed(requests: Sequence[_Request], *, timeout_share: float) -> None:
    """Refuses calls that have waited too long. Otherwise an overloaded device works only on abandoned requests."""
    now = trio.current_time()
    for request in requests:
        if now - request.queued_at > timeout_share * request.timeout_s:
            request.fail(_OVERLOADED)


def _error_of(call: CbcCall, failure: Failure) -> DeviceFailed:
    kind = DeviceOverloaded if failure is _OVERLOADED else DeviceFailed
    return kind(f"{DEVICE_KEY_REFUSAL}{call.key}: {failure.reason}")


async def _exchange(process: trio.Process, calls: list[Call], seconds: float) -> list[Result]:
    assert process.stdin is not None
    assert process.stdout is not None
    frames = FrameSplitter(FRAME_BYTES_MAX)
    with trio.move_on_after(seconds):
        with suppress(trio.BrokenResourceError, FrameMalformed, msgspec.MsgspecError):
            await process.stdin.send_all(frame(msgspec.msgpack.encode(Batch(calls, seconds + GRACE_S))))
            while received := await process.stdout.receive_some(RECEIVE_BYTES):
                for body in frames.feed(bytes(received)):
                    return _RESULTS.decode(body)
        raise DeviceFailed(_EXITED)
    raise DeviceFailed(f"the device didn't respond within {seconds:.0f} s")
