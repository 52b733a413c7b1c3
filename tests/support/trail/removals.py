"""Reads a node's removal notes."""

import msgspec

from keycluster.node.kms.audit.removals import Removal


def read_removals(content: bytes) -> list[Removal]:
    return msgspec.json.Decoder(Removal).decode_lines(content)
