"""Base classes and helpers for the generated methods in operations.py, iam.py and sts.py."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import cached_property, partial
from typing import Any, override

import msgspec

from keycluster.client.pagination import AsyncPages
from keycluster.cluster.wire.operations import Shape


class Operation[R](msgspec.Struct, frozen=True, dict=True):
    """An operation's name, its response type, and whether it is a write."""

    name: str
    response: Callable[[], type[R]]
    """Returns the type. A program then imports only the types of the operations that it calls."""
    is_change: bool
    """Whether this is a write. Writes carry a request id, which makes retries idempotent."""
    id_field: str = ""
    """The request field, if any, in which a node accepts a key's id or ARN, but no alias."""

    @cached_property
    def decoder(self) -> msgspec.msgpack.Decoder[R]:
        return msgspec.msgpack.Decoder(self.response())


def reading[R](name: str, response: Callable[[], type[R]], id_field: str = "") -> Operation[R]:
    """Declares an operation that doesn't modify the region's state."""
    return Operation(name, response, is_change=False, id_field=id_field)


def changing[R](name: str, response: Callable[[], type[R]], id_field: str = "") -> Operation[R]:
    """Declares a write operation."""
    return Operation(name, response, is_change=True, id_field=id_field)


class Calls:
    """The base class of the generated methods. A subclass routes each call to a node."""

    def paginate[**P, R](
        self, method: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> AsyncIterator[R]:
        """Iterates over a list operation's responses: `async for page in client.paginate(client.list_keys)`.

        The other arguments go to every call of `method`, so `limit` and `timeout` apply to each page. A page is fetched
        only when the loop asks for it. An operation without pages yields its one response.
        """
        return AsyncPages(partial(method, *args, **kwargs))

    def _call[R](self, operation: Operation[R], request: Shape, timeout: float | None) -> Awaitable[R]:
        raise NotImplementedError

    def _claim(self) -> bytes:
        """Returns the default `claim` of the operators' calls that return a secret."""
        raise NotImplementedError


class ServiceCalls(Calls):
    """The base class for IAM and STS operations, which are routed like the client's own calls."""

    def __init__(self, client: Calls) -> None:
        self._client = client

    @override
    def _call[R](self, operation: Operation[R], request: Shape, timeout: float | None) -> Awaitable[R]:
        return self._client._call(operation, request, timeout)


def to_bytes(name: str, given: Any) -> bytes:
    """Copies the bytes of any buffer, in C order. Raises TypeError, without quoting the value.

    Call it on entry: `len` and slices of a buffer count its rows or elements, and the caller may change it later.
    """
    if type(given) is bytes:
        return given
    if isinstance(given, str):
        raise TypeError(f"{name} must be bytes, not str: encode the text, or decode it if it is Base64")
    try:
        view = memoryview(given)
    except TypeError, ValueError:
        raise TypeError(f"{name} must be bytes, not {type(given).__name__}") from None
    with view:
        if "O" in "".join(view.format.split(":")[::2]):  # A structure's field names stand between colons.
            raise TypeError(f"{name} is an array of Python objects, whose buffer has only their addresses")
        return view.tobytes()


def binary[T](name: str, given: T) -> T | bytes:
    """Like `to_bytes`, for an argument that may be None."""
    return given if given is None or type(given) is bytes else to_bytes(name, given)


def members[T](given: Sequence[T] | None) -> tuple[T, ...] | None:
    """Converts an optional list argument to a tuple. Raises TypeError for a string or bytes."""
    if given is None:
        return None
    return listed(given)


def listed[T](given: Sequence[T]) -> tuple[T, ...]:
    """Converts a required list argument to a tuple. Raises TypeError for a string or bytes."""
    if isinstance(given, str | bytes):
        raise TypeError(f"expected a list, got {given!r}")
    return tuple(given)
