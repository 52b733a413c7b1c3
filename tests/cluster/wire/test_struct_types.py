"""Threads that decode concurrently see fully initialised types."""

import sys

import msgspec

from keycluster.cluster.wire.struct_types import learn_struct_types


class Inner(msgspec.Struct):
    number: int


class Outer(msgspec.Struct):
    inner: Inner


class Undecodable(msgspec.Struct):
    """Exists so that `learn_struct_types` encounters an undecodable type."""

    either: Inner | Outer


def is_worked_out_by(kind: type) -> bool:
    """Whether making a decoder has msgspec look at a type's annotations."""
    called = set()
    sys.setprofile(lambda frame, _event, _arg: called.add(frame.f_code.co_name))
    try:
        msgspec.msgpack.Decoder(kind)
    finally:
        sys.setprofile(None)
    return "get_class_annotations" in called


def test_types_are_known_before_the_first_decoder_of_them():
    class Late(msgspec.Struct):
        inner: Inner

    assert is_worked_out_by(Late)
    assert not is_worked_out_by(Late)
    learn_struct_types()
    assert not is_worked_out_by(Outer)
