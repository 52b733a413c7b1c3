"""The identity and login state of a client connected to an HSM node."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from keycluster.cluster.wire.hsm import HsmMessage, HsmRole
from keycluster.cluster.wire.hsm_facts import PasswordHash


@dataclass(slots=True)
class ClientSession:
    """The client of one connection. TLS has authenticated its public key and the name in its certificate."""

    name: str
    public_key: bytes
    address: str
    role: HsmRole | None = None
    """The client's role, or None before login."""
    user: str = ""
    epoch: int = 0
    """The version of the user's password at login. The session is revoked when the user's `epoch` changes."""
    serial: str = ""
    """The serial number of an application's certificate, in hexadecimal. Empty for other clients."""
    certificate: bytes = b""
    """The client's certificate, in DER."""
    password: PasswordHash | None = None
    """The password that this client logged in with as a crypto user, or has set since."""

    @property
    def is_application(self) -> bool:
        return bool(self.serial)


Handler = Callable[[ClientSession, Any, bytes], Awaitable[HsmMessage]]
"""Executes a client's request. The third argument is the id of the KMS request that caused it."""
