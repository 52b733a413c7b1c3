"""The identity and login state of a client connected to an HSM node."""

from dataclasses import dataclass

from keycluster.cluster.wire.hsm import HsmRole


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
