"""Versions of what the members of a region store, tell each other, and decide when they apply the log.

A region is upgraded node by node, so for a while its members run two releases. They all must write what the older one
writes. Which version that is stands in the replicated state: the *region's version*. Its leader raises it once every
member's release reads the next one (node/membership/version_raiser.py).

docs/formats.md says what each version brought. Adding a field to a record, command or message takes one line:

    owner: Annotated[str, Since(3)] = ""

Such a field stands after all older ones. It isn't encoded while it and all fields behind it have their defaults. So a
value that an older release can have is still encoded as that release does it, and code has only to leave the field
alone while the region's version is below 3. A whole structure, such as a new command, says so by a class variable:

    since: ClassVar[int] = 3
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from typing import Any, Final, get_args, get_origin, get_type_hints

import msgspec
from msgspec import Struct

from keycluster.cluster.invariant import require

FIRST: Final = 1
"""The version of all that release 0.1.0 writes."""


class Versions(Struct, frozen=True, array_like=True):
    """The versions that a release reads and writes, from the oldest to the newest."""

    oldest: int
    newest: int

    def __str__(self) -> str:
        return f"version {self.newest}" if self.oldest == self.newest else f"versions {self.oldest} to {self.newest}"


KNOWN: Final = Versions(FIRST, 2)
"""The versions that this release reads and writes."""


@dataclass(frozen=True, slots=True)
class Since:
    """Marks a field by the version that brought it."""

    version: int


@dataclass(frozen=True, slots=True)
class _Growth:
    """What later versions brought to a structure, or to structures inside it."""

    tag: int | str | None
    since: int
    first: int
    """How many fields the first version has. They are always encoded."""
    later: tuple[tuple[int, Any], ...]
    """The version and the default of each later field."""
    nested: tuple[int, ...]
    """The places of the fields that may have structures in them."""


_encoder = msgspec.msgpack.Encoder()
_unchanged: set[type] = set()
"""The structures met so far that no later version has changed."""


def encode(value: Struct) -> bytes:
    """Encodes a structure as msgpack, without later fields that have their defaults."""
    if type(value) in _unchanged:
        return _encoder.encode(value)
    if _growth(type(value)) is None:
        _unchanged.add(type(value))
    return _encoder.encode(_trimmed(value))


def version_of(value: object) -> int:
    """The oldest version that has this value: the newest one that brought any part of it."""
    if isinstance(value, tuple):
        return max(map(version_of, value), default=FIRST)
    growth = _growth(type(value)) if isinstance(value, Struct) else None
    if growth is None:
        return FIRST
    members = msgspec.structs.astuple(value)  # type: ignore[arg-type]  # `_growth` is None for anything else.
    version = growth.since
    for member, (since, default) in zip(members[growth.first :], growth.later, strict=True):
        if member != default:
            version = max(version, since)
    for place in growth.nested:
        version = max(version, version_of(members[place]))
    return version


def _trimmed(value: Any) -> Any:
    """The value with arrays in the place of structures that have grown."""
    if isinstance(value, tuple):
        return tuple(map(_trimmed, value))
    growth = _growth(type(value)) if isinstance(value, Struct) else None
    if growth is None:
        return value
    members = list(msgspec.structs.astuple(value))
    while len(members) > growth.first and members[-1] == growth.later[len(members) - growth.first - 1][1]:
        members.pop()
    for place in growth.nested:
        if place < len(members):
            members[place] = _trimmed(members[place])
    return members if growth.tag is None else [growth.tag, *members]


@cache
def _growth(of: type[Struct]) -> _Growth | None:
    """None if later versions brought nothing to `of` nor to any structure inside it: then it is encoded as it is."""
    hints = get_type_hints(of, include_extras=True)
    names = of.__struct_fields__
    sinces = [_since(hints[name]) for name in names]
    first = next((place for place, since in enumerate(sinces) if since > FIRST), len(names))
    later = sinces[first:]
    defaults = of.__struct_defaults__[len(of.__struct_defaults__) - len(later) :]
    require(later == sorted(later) and FIRST not in later, f"{of.__name__}: later fields stand behind older ones")
    require(len(defaults) == len(later), f"{of.__name__}: a later field needs a default")
    since: int = getattr(of, "since", FIRST) if "since" not in names else FIRST
    inside = (part for name in names for part in _structures(hints[name]) if part is not of)
    if since == FIRST and not later and all(_growth(part) is None for part in inside):
        return None
    nested = tuple(place for place, name in enumerate(names) if any(_structures(hints[name])))
    return _Growth(of.__struct_config__.tag, since, first, tuple(zip(later, defaults, strict=True)), nested)


def _since(hint: Any) -> int:
    return next((mark.version for mark in getattr(hint, "__metadata__", ()) if isinstance(mark, Since)), FIRST)


def _structures(hint: Any) -> Iterator[type[Struct]]:
    """The structures that a value of this type may consist of."""
    if get_origin(hint) is None:
        if isinstance(hint, type) and issubclass(hint, Struct):
            yield hint
        return
    for argument in get_args(hint):
        yield from _structures(argument)
