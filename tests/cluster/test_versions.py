"""Extensible structures: a value keeps the encoding that an older release gave it."""

import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any, ClassVar, TypeAliasType, get_args, get_origin, get_type_hints

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Struct

import keycluster
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.versions import FIRST, Since, encode, version_of


class PartBefore(Struct, frozen=True, array_like=True):
    name: str


class Part(Struct, frozen=True, array_like=True):
    name: str
    size: Annotated[int, Since(3)] = 0


class Before(Struct, frozen=True, array_like=True, tag=5):
    """The structure in the first release."""

    number: int
    parts: tuple[PartBefore, ...] = ()
    text: str = "old default"


class After(Struct, frozen=True, array_like=True, tag=5):
    """The structure two releases later."""

    number: int
    parts: tuple[Part, ...] = ()
    text: str = "old default"
    owner: Annotated[str | None, Since(2)] = None
    limits: Annotated[tuple[int, ...], Since(3)] = ()


class New(Struct, frozen=True, array_like=True, tag=6):
    since: ClassVar[int] = 3
    number: int = 0


class Either(Struct, frozen=True, array_like=True):
    body: After | New


PARTS = st.lists(st.builds(Part, st.text(), st.sampled_from([0, 7]))).map(tuple)
VALUES = st.builds(
    After, st.integers(0, 9), PARTS, st.text(), st.none() | st.text(), st.sampled_from([(), (1,), (1, 2)])
)


@given(st.builds(Before, st.integers(0, 9), st.lists(st.builds(PartBefore, st.text())).map(tuple), st.text()))
def test_older_values_keep_their_bytes(value: Before) -> None:
    """A value written before a field existed decodes, and encodes to the same bytes."""
    written = msgspec.msgpack.encode(value)
    read = msgspec.msgpack.decode(written, type=After)
    assert encode(read) == written
    assert version_of(read) == FIRST


@given(VALUES)
def test_values_come_back(value: After) -> None:
    """Values round-trip, whichever fields are omitted."""
    assert msgspec.msgpack.decode(encode(value), type=After) == value
    assert msgspec.msgpack.decode(encode(Either(value)), type=Either) == Either(value)


@given(VALUES)
def test_version_of_a_value_is_that_of_its_newest_part(value: After) -> None:
    """An older release can read exactly the values of its version."""
    expected = 3 if value.limits or any(part.size for part in value.parts) else 2 if value.owner is not None else 1
    assert version_of(value) == version_of(Either(value)) == expected


def test_a_new_structure_has_a_version_as_a_whole() -> None:
    """New commands are an example."""
    assert version_of(New()) == version_of(Either(New())) == 3
    assert msgspec.msgpack.decode(encode(Either(New())), type=Either) == Either(New())


def _unordered() -> type[Struct]:
    class Unordered(Struct, array_like=True):
        later: Annotated[int, Since(3)] = 0
        earlier: Annotated[int, Since(2)] = 0

    return Unordered


def _behind() -> type[Struct]:
    class Behind(Struct, array_like=True):
        later: Annotated[int, Since(2)] = 0
        first: int = 0

    return Behind


def _required() -> type[Struct]:
    class Required(Struct, array_like=True):
        later: Annotated[int, Since(2)]

    return Required


@pytest.mark.parametrize("make", [_unordered, _behind, _required])
def test_fields_stand_in_the_order_of_their_versions(make: Any) -> None:
    """Anything else would change older values' bytes. Such a structure can't be encoded at all."""
    made = make()
    with pytest.raises(InvariantBroken):
        encode(made(**dict.fromkeys(made.__struct_fields__, 0)))


def _stored_types() -> Iterator[type[Struct]]:
    """Yields the array-like structs of `cluster/`, and of each module in `node/` that uses `versions.py`."""
    package = Path(keycluster.__file__).parent
    uses_versions = re.compile(r"^from keycluster\.cluster\b.*\bversions\b", re.MULTILINE)
    versioned = (path for path in (package / "node").rglob("*.py") if uses_versions.search(path.read_text()))
    for path in (*(package / "cluster").rglob("*.py"), *versioned):
        name = ".".join(path.relative_to(package.parent).with_suffix("").parts).removesuffix(".__init__")
        for kind in list(vars(import_module(name)).values()):
            if isinstance(kind, msgspec.StructMeta) and kind.__struct_config__.array_like:
                yield kind


def _aliases(hint: Any, seen: set[type]) -> Iterator[str]:
    """Yields the names of the `type` aliases in a hint, and in the structs that it reaches."""
    origin = get_origin(hint) or hint
    if isinstance(origin, TypeAliasType):
        yield origin.__name__
    elif isinstance(origin, msgspec.StructMeta) and origin not in seen:
        seen.add(origin)
        for name, field in get_type_hints(origin, include_extras=True).items():
            yield from (f"{origin.__name__}.{name}: {alias}" for alias in _aliases(field, seen))
    for argument in get_args(hint):
        yield from _aliases(argument, seen)


def test_stored_types_have_no_type_aliases() -> None:
    """`encode` and `version_of` don't see through a `type` statement, so one would change the stored bytes."""
    seen = set[type]()
    assert [alias for kind in _stored_types() for alias in _aliases(kind, seen)] == []
    assert {"cluster", "node"} <= {kind.__module__.split(".")[1] for kind in seen}


type Hidden = Part
type Several[T] = tuple[T, ...]


class Aliased(Struct, frozen=True, array_like=True):
    nested: tuple[Hidden | None, ...]
    generic: Annotated[Several[Part], Since(2)] = ()


def test_type_aliases_are_found_at_any_depth() -> None:
    assert list(_aliases(tuple[Aliased, ...], set())) == ["Aliased.nested: Hidden", "Aliased.generic: Several"]
