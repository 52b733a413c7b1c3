"""The child process that loads a device's module. Only this process reads the PIN."""

import hashlib
import os
import signal
import time
from collections.abc import Sequence
from typing import BinaryIO, Final, NamedTuple

import msgspec

from keycluster.cluster.wire.frames import LENGTH_BYTES, frame
from keycluster.cluster.wire.hsm_device_keys import DeviceKey
from keycluster.cluster.wire.hsm_mechanisms import AES_BLOCK_BYTES
from keycluster.cluster.wire.pkcs11 import CKA
from keycluster.node.common.pkcs11.child import GRACE_S, run_child
from keycluster.node.common.pkcs11.module import ModuleUnfit, Pkcs11Error
from keycluster.node.common.pkcs11.user_session import SessionError, UserSession, WrongPin
from keycluster.node.hsm.token.device.messages import (
    CHECK_BYTES,
    Batch,
    Call,
    Failure,
    Identify,
    LogIn,
    Result,
)

CHECK_IV: Final = bytes(range(AES_BLOCK_BYTES))
CHECK_PLAINTEXT: Final = b"keycluster/device-key/check/0001"
SLICE_S: Final = 0.1
"""The time after which a batch's remaining calls are left out. Decrypting back doubles it, and a region waits
only a second for the running batch and its own."""
_ERRORS: Final = (SessionError, ModuleUnfit, Pkcs11Error)


class _Encryption(NamedTuple):
    iv: bytes
    plaintext: bytes
    ciphertext: bytes


class DeviceWorker:
    _session: UserSession
    _part_bytes: int
    _allow_extractable: bool

    def __init__(self) -> None:
        self._handles: dict[DeviceKey, int] = {}
        self._batch_keys: dict[DeviceKey, tuple[int, list[_Encryption]]] = {}
        """The keys that this batch has used, each with its handle and its encryptions. The first is the check."""

    def run_batch(self, calls: Sequence[Call]) -> list[Result]:
        """Tests each key before its first call by encrypting, and after the last call by decrypting.

        A handle can come to name another key at any time, as when a module fails over to another appliance. With only
        one test, a change in mid-batch would return ciphertexts that never decrypt.
        """
        self._batch_keys.clear()
        results: list[Result] = []
        deadline = time.monotonic() + SLICE_S
        for call in calls:
            try:
                results.append(self._run(call))
            except _ERRORS as error:
                results.append(Failure(str(error), isinstance(error, WrongPin)))
            if time.monotonic() > deadline:
                break

        try:
            for handle, (check, *encryptions) in self._batch_keys.values():
                self._decrypt_back(handle, [*encryptions, check])
        except _ERRORS as error:
            return [Failure(str(error))] * len(results)
        return results

    def close(self) -> None:
        if hasattr(self, "_session"):
            self._session.close()

    def _run(self, call: Call) -> bytes:
        if isinstance(call, LogIn):
            self._session = UserSession(call.module, call.token, call.pin_file, is_pin_in_doubt=call.is_pin_in_doubt)
            self._part_bytes, self._allow_extractable = call.part_bytes, call.allow_extractable
            return self._session.model.encode()
        if isinstance(call, Identify):
            return self._identify(call)
        if call.key not in self._batch_keys:
            self._batch_keys[call.key] = self._find(call.key)
        handle, encryptions = self._batch_keys[call.key]
        result = self._cbc(handle, call.iv, call.content, encrypts=call.encrypts)
        if call.encrypts:
            encryptions.append(_Encryption(call.iv, call.content, result))
        return result

    def _decrypt_back(self, handle: int, encryptions: Sequence[_Encryption]) -> None:
        """A fault in one encryption would pass the check value, and its caller may then discard the only plaintext.

        Each ciphertext follows its IV, so that CBC decrypts them all as one message, in few calls to the module.
        """
        joined = b"".join(each.iv + each.ciphertext for each in encryptions)
        decrypted, start = self._cbc(handle, CHECK_IV, joined, encrypts=False), 0
        for each in encryptions:
            start += AES_BLOCK_BYTES
            if not decrypted.startswith(each.plaintext, start):
                raise SessionError("the device didn't decrypt its own ciphertext: it is faulty, or its key has changed")
            start += len(each.plaintext)

    def _cbc(self, handle: int, iv: bytes, content: bytes, *, encrypts: bool) -> bytes:
        outputs = []
        for start in range(0, len(content), self._part_bytes):
            part = content[start : start + self._part_bytes]
            outputs.append(self._session.cbc(handle, iv, part, encrypts=encrypts))
            iv = (outputs[-1] if encrypts else part)[-AES_BLOCK_BYTES:]
        return b"".join(outputs)

    def _labelled(self, label: str) -> Sequence[int]:
        if handles := self._session.find_keys(label):
            return handles
        raise SessionError(
            f"token {self._session.token!r} has no AES key labelled {label!r}: check the label, or restore the key "
            "from the vendor's backup"
        )

    def _find(self, key: DeviceKey) -> tuple[int, list[_Encryption]]:
        cached = self._handles.pop(key, None)
        for handle in self._labelled(key.label) if cached is None else [cached]:
            ciphertext = self._cbc(handle, CHECK_IV, CHECK_PLAINTEXT, encrypts=True)
            if _check_value(ciphertext) == key.check:
                if cached is None:  # The adoption didn't check the copy of a later member, or a restored copy.
                    self._require_secret(handle, key.label)
                self._handles[key] = handle
                return handle, [_Encryption(CHECK_IV, CHECK_PLAINTEXT, ciphertext)]
        raise SessionError(
            f"token {self._session.token!r} has another key under this label: restore the original from the vendor's "
            "backup"
        )

    def _require_secret(self, handle: int, label: str) -> None:
        if self._session.reveals(handle):
            raise SessionError(
                f"key {label!r} can be read from the device, so it isn't used: create or import it as a sensitive key. "
                "If somebody may have read it, replace the device key"
            )
        if self._session.has_flag(handle, CKA.EXTRACTABLE) and not self._allow_extractable:
            raise SessionError(
                f"key {label!r} is extractable: create one that isn't, or set device.allow_extractable if the device "
                "doesn't let this PIN wrap keys"
            )

    def _identify(self, call: Identify) -> bytes:
        session, label = self._session, call.label
        handle, *others = self._labelled(label)
        if others:
            raise SessionError(f"token {session.token!r} has {len(others) + 1} keys labelled {label!r}: relabel one")
        self._require_secret(handle, label)

        # Decrypting from the second block tests the chaining too, and so finds a module that ignores the IV.
        plaintext = CHECK_PLAINTEXT + os.urandom(self._part_bytes)
        ciphertext = self._cbc(handle, CHECK_IV, plaintext, encrypts=True)
        first, rest = ciphertext[:AES_BLOCK_BYTES], ciphertext[AES_BLOCK_BYTES:]
        if ciphertext == plaintext or self._cbc(handle, first, rest, encrypts=False) != plaintext[AES_BLOCK_BYTES:]:
            raise SessionError(f"the device's AES-CBC gives wrong results with key {label!r}")
        return _check_value(ciphertext[: len(CHECK_PLAINTEXT)])


def _check_value(ciphertext: bytes) -> bytes:
    return hashlib.sha256(ciphertext).digest()[:CHECK_BYTES]


def serve(requests: BinaryIO, responses: BinaryIO) -> None:
    worker, decoder = DeviceWorker(), msgspec.msgpack.Decoder(Batch)
    while length := requests.read(LENGTH_BYTES):
        batch = decoder.decode(requests.read(int.from_bytes(length, "big")))
        # SIGALRM kills this process even if the module hangs and the member has already exited.
        signal.setitimer(signal.ITIMER_REAL, batch.seconds)
        results = worker.run_batch(batch.calls)
        signal.setitimer(signal.ITIMER_REAL, 0)
        responses.write(frame(msgspec.msgpack.encode(results)))
        responses.flush()
    signal.setitimer(signal.ITIMER_REAL, GRACE_S)
    worker.close()


if __name__ == "__main__":
    run_child(serve)
