"""What a handler returns if a custom key store's HSMs have to be asked before there is an answer."""

from collections.abc import Callable, Sequence
from typing import Any

from msgspec import Struct

from keycluster.cluster.wire.hsm import HsmMessage, HsmRequest


class KeyStoreRequest(Struct, frozen=True, gc=False):
    """Handlers can't wait, so dispatch asks for them.

    On the data plane `then` makes the response from the HSMs' answers, in a write the command that is proposed. It may
    also return another `KeyStoreRequest`, and raise a KmsError. It runs later than the handler, so it reads no state:
    whether the store may still be used is checked again before the answer leaves.
    """

    store: str
    """The custom key store's id."""
    requests: tuple[HsmRequest, ...]
    then: Callable[[Sequence[HsmMessage]], Any]

    def __repr__(self) -> str:
        """`then` may hold a data key."""
        return f"AskStore({self.store}, {self.requests})"
