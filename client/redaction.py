"""Keeps the client's secrets from loggers that record a traceback's local variables, as structlog and Sentry do."""

from collections.abc import Callable
from functools import wraps
from traceback import clear_frames
from typing import override


class SecretBytes(bytes):
    """A short secret. Loggers slice a value of over 80 bytes before they call `repr`, and so show its beginning."""

    __slots__ = ()

    @override
    def __repr__(self) -> str:
        return "<secret>"

    __str__ = __repr__


class SecretText(str):
    """Like `SecretBytes`. It suits a JSON Web Token, whose secret part is the signature at its end."""

    __slots__ = ()

    @override
    def __repr__(self) -> str:
        return "<secret>"


def hides_locals[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Erases the local variables of a blocking function, and of its callees, from the exceptions that it raises."""

    @wraps(function)
    def call(*arguments: P.args, **named: P.kwargs) -> T:
        try:
            return function(*arguments, **named)
        except BaseException as error:
            clear_frames(error.__traceback__)
            raise

    return call
