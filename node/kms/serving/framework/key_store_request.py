"""A handler's result when its response depends on the HSMs of a custom key store."""

from collections.abc import Callable, Sequence
from typing import Any, override

from msgspec import Struct

from keycluster.cluster.types import KeyId
from keycluster.cluster.wire.hsm import HsmMessage, HsmRequest


class KeyStoreRequest(Struct, frozen=True, gc=False):
    """Requests for a store's HSMs, and a continuation. Handlers can't wait, so the dispatcher sends the requests.

    `then` turns the HSMs' responses into the operation's response or, for a write, into the command to propose. It may
    also return another `KeyStoreRequest`, or raise KmsError. It runs later than the handler, so it must not read the
    state. The dispatcher checks again that the store is usable before it sends the response.
    """

    store: str
    """The custom key store's id."""
    requests: tuple[HsmRequest, ...]
    then: Callable[[Sequence[HsmMessage]], Any]
    key_id: KeyId | None = None
    """The key that the only request encrypts or decrypts with. The result is refused if its material is disabled."""
    is_probe: bool = False
    """Whether the request only asks for the name of a material."""
    fallback: Struct | None = None
    """The response of a read that can do without the HSMs, for when they fail."""

    @override
    def __repr__(self) -> str:
        """Omits `then`, which may hold a data key."""
        return f"KeyStoreRequest({self.store}, {self.requests})"
