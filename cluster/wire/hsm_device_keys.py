"""The requests about device keys (docs/internals/decisions/device-key.md). They need version 5 of the HSM link."""

import hashlib
from typing import Annotated, ClassVar, Final, override

from msgspec import Meta

from keycluster.cluster.wire.hsm import HsmMessage, HsmRequest, HsmRole, Spread

DEVICE_KEY_ID_BYTES: Final = 12
LABEL_CHARS_MAX: Final = 128

Label = Annotated[str, Meta(min_length=1, max_length=LABEL_CHARS_MAX)]


class DeviceKey(HsmMessage, frozen=True, gc=False):
    """Identifies an AES key in the tenant's devices. A label alone doesn't, because another key can take it."""

    label: Label
    check: Annotated[bytes, Meta(min_length=16, max_length=16)]
    """The key's check value: its encryption of a fixed text."""

    @property
    def id(self) -> bytes:
        return hashlib.sha256(b"keycluster/hsm/device-key/1" + self.check + self.label.encode()).digest()[
            :DEVICE_KEY_ID_BYTES
        ]

    @override
    def __str__(self) -> str:
        return f"{self.label!r} ({self.check[:4].hex()})"


class ReadDeviceKey(HsmRequest, frozen=True, gc=False):
    """Asks a member whether it could adopt the key with this label in its device.

    Ask one member at a time. If it doesn't find the key, it reloads its module, and can't use its device meanwhile.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = (HsmRole.OFFICER, HsmRole.MEMBER)

    label: Label


class DeviceKeyFound(HsmMessage, frozen=True, gc=False):
    key: DeviceKey | None
    obstacle: str = ""
    """The reason why `key` is None."""


class AdoptDeviceKey(HsmRequest, frozen=True, gc=False):
    """Makes this the device key that all new material of custom key stores' keys needs."""

    roles: ClassVar[tuple[HsmRole, ...]] = (HsmRole.OFFICER,)

    key: DeviceKey


class DeviceKeyStatus(HsmMessage, frozen=True, gc=False):
    key: DeviceKey
    encrypts: bool
    """Whether it is the current device key, or some key still encrypts with it. Otherwise it only decrypts."""
    trouble: str
    """The reason why the member's last test of the key failed, or ""."""


DEVICE_KEY_REFUSAL: Final = "device key "
"""The beginning of the message of a `TOKEN_FAILED` that the device has caused."""
DEVICE_KEY_TROUBLE: Final = "its device key is unavailable"
"""`Health.trouble` of a member that can't encrypt for that reason."""


class DeviceKeyState(HsmMessage, frozen=True, gc=False):
    """One member's report on the device keys that the cluster needs."""

    keys: tuple[DeviceKeyStatus, ...] = ()
    """The current device key, and then the replaced ones that some material needs, except retired ones."""
    keys_without_current: int = 0
    """The number of custom key stores' keys that still encrypt without the current device key."""
    has_device: bool = False

    @property
    def trouble(self) -> str:
        """The reason why the member can't encrypt with some key, or ""."""
        return next((each.trouble for each in self.keys if each.encrypts and each.trouble), "")


DEVICE_KEY_ANSWERS: Final[dict[type[HsmRequest], type[HsmMessage]]] = {
    ReadDeviceKey: DeviceKeyFound,
    AdoptDeviceKey: Spread,
}
