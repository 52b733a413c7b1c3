"""Parses URL-encoded forms and query strings."""

from collections.abc import Collection, Iterable
from typing import Final
from urllib.parse import parse_qsl

from starlette.requests import Request

FORM_BYTES_MAX: Final = 1 << 20
"""The largest form holds two policies of 32 KiB, and URL encoding can triple their size."""
FIELDS_MAX: Final = 1_000
FORM_TYPE: Final = "application/x-www-form-urlencoded"


class BadInput(Exception):
    """A request that the user can correct. The message is shown to them."""


class Fields:
    """The fields of a form or a query string. A missing field reads as an empty one."""

    def __init__(self, pairs: Iterable[tuple[str, str]] = ()) -> None:
        self.pairs = tuple(pairs)

    def __contains__(self, name: str) -> bool:
        return any(key == name for key, _ in self.pairs)

    @property
    def characters(self) -> int:
        return sum(len(key) + len(value) for key, value in self.pairs)

    def over(self, others: Fields) -> Fields:
        """Returns these fields, and those of `others` that have another name."""
        names = {key for key, _ in self.pairs}
        return Fields([*self.pairs, *(pair for pair in others.pairs if pair[0] not in names)])

    def all(self, name: str) -> list[str]:
        """Returns each value of a repeated field, such as a group of checkboxes."""
        return [value for key, value in self.pairs if key == name]

    def raw(self, name: str, default: str = "") -> str:
        """Returns the value with its white space. Browsers send line breaks as CRLF; they are returned as LF."""
        return next((value.replace("\r\n", "\n") for key, value in self.pairs if key == name), default)

    def text(self, name: str, default: str = "") -> str:
        """Returns the value without surrounding white space, or `default` if that leaves nothing."""
        return self.raw(name).strip() or default

    def required(self, name: str, label: str = "") -> str:
        """Like `text`, but raises `BadInput` for an empty value."""
        if not (value := self.text(name)):
            raise BadInput(f"{_label(name, label)} is required.")
        return value

    def integer(self, name: str, default: int, *, least: int = 0, most: int = 2**53 - 1, label: str = "") -> int:
        """Raises `BadInput` unless the value is empty or a whole number from `least` to `most`."""
        if not (value := self.text(name)):
            return default
        if not (value.isascii() and value.isdigit() and len(value) < 20 and least <= int(value) <= most):
            raise BadInput(f"{_label(name, label)} must be a whole number from {least:,} to {most:,}.")
        return int(value)

    def choice(self, name: str, choices: Collection[str], default: str = "", *, label: str = "") -> str:
        """Raises `BadInput` unless the value is empty or one of `choices`."""
        value = self.text(name)
        if value and value not in choices:
            raise BadInput(f"{_label(name, label)} must be one of: {', '.join(filter(None, choices))}.")
        return value or default


def _label(name: str, label: str) -> str:
    return label or name.replace("_", " ").capitalize()


def parse_fields(encoded: bytes) -> Fields:
    """Raises `BadInput`, whose message never quotes the input."""
    try:
        return Fields(parse_qsl(encoded.decode(), keep_blank_values=True, errors="strict", max_num_fields=FIELDS_MAX))
    except UnicodeDecodeError:
        raise BadInput("The request isn't valid UTF-8.") from None
    except ValueError:
        raise BadInput(f"The request has more than {FIELDS_MAX:,} fields.") from None


async def read_form(request: Request, bytes_max: int = FORM_BYTES_MAX) -> Fields:
    """Reads a request's body as a form. Raises `BadInput`."""
    if request.headers.get("content-type", FORM_TYPE).partition(";")[0].strip().lower() != FORM_TYPE:
        raise BadInput(f"A form must be sent as {FORM_TYPE}.")
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > bytes_max:
            raise BadInput(f"The form is larger than {bytes_max // 1024:,} KiB.")
    return parse_fields(bytes(body))
