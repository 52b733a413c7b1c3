"""Initialises msgspec's type information for all structs before any thread starts.

msgspec resolves a struct's fields when the first decoder for it is created. If another thread creates a decoder
meanwhile, it finds half-resolved types, and the process crashes with SIGSEGV as soon as it decodes. Many of our
decoders are created on first use, and disk threads decode too.
"""

from collections.abc import Iterator
from contextlib import suppress

import msgspec


def learn_struct_types() -> None:
    """Resolves all struct types, in about 35 ms. Call after a process's imports, and before it starts threads."""
    for kind in list(_subclasses(msgspec.Struct)):
        with suppress(TypeError):  # Some are never decoded, and have unions that msgspec couldn't tell apart.
            msgspec.msgpack.Decoder(kind)


def _subclasses(kind: type[msgspec.Struct]) -> Iterator[type[msgspec.Struct]]:
    for subclass in kind.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)
