"""The messages between a member and its device's worker process. Each is one frame of msgpack."""

from typing import Final, override

from msgspec import Struct

from keycluster.cluster.wire.hsm_device_keys import DeviceKey

CHECK_BYTES: Final = 16
CONTENT_BYTES_MAX: Final = 16_384
BATCH_CALLS_MAX: Final = 128
FRAME_BYTES_MAX: Final = 2 * BATCH_CALLS_MAX * CONTENT_BYTES_MAX


class CbcCall(Struct, frozen=True, array_like=True, tag=1):
    """One AES-CBC encryption or decryption of whole blocks. Without content, it only tests the check value."""

    key: DeviceKey
    encrypts: bool = True
    iv: bytes = bytes(16)
    content: bytes = b""

    @override
    def __repr__(self) -> str:
        return f"CbcCall({self.key}, encrypts={self.encrypts}, {len(self.content)} bytes)"


class LogIn(Struct, frozen=True, array_like=True, tag=2):
    """The first request. Its result is the device's maker and model."""

    module: str
    token: str
    pin_file: str
    is_pin_in_doubt: bool
    part_bytes: int
    allow_extractable: bool


class Identify(Struct, frozen=True, array_like=True, tag=3):
    """Tests whether a key is fit to be a device key. Its result is the check value."""

    label: str


class Failure(Struct, frozen=True):
    reason: str
    is_wrong_pin: bool = False


Call = CbcCall | Identify | LogIn
Result = bytes | Failure


class Batch(Struct, frozen=True, array_like=True):
    """The response is a list of results for the first calls: at least one, and all unless the device is slow."""

    calls: list[Call]
    seconds: float
    """The time after which the worker kills itself."""
