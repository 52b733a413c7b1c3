"""Who is at the other end of a connection to an HSM node."""

from dataclasses import dataclass

from keycluster.cluster.wire.hsm import HsmRole


@dataclass(slots=True)
class ClientSession:
    """A connection's client. TLS has proved its key and the name in its certificate."""

    name: str
    public_key: bytes
    address: str
    role: HsmRole | None = None
    """None until somebody has logged in."""
    user: str = ""
    epoch: int = 0
    """Of the user's password at the log-in."""
