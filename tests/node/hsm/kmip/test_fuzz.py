"""Arbitrary requests in well-formed TTLV each get a response, and none causes an internal error."""

from pathlib import Path
from random import Random

import pytest
import trio

from keycluster.node.hsm.kmip.attributes import RULES
from keycluster.node.hsm.kmip.clients import KmipClient
from keycluster.node.hsm.kmip.fields import KmipRefusal
from keycluster.node.hsm.kmip.messages import Response, read_request, requested_version, write_answers
from keycluster.node.hsm.kmip.operations import FAULT
from keycluster.node.hsm.kmip.spec import (
    Algorithm,
    CipherMode,
    ErrorContinuation,
    KeyFormat,
    ObjectType,
    Operation,
    Tag,
    UsageMask,
)
from keycluster.node.hsm.kmip.ttlv import Item, Kind, decode, enumeration, integer, octets, structure, text
from tests.support.full import FULL
from tests.support.node.hsm.kmip.kmip_cluster import AES_256, KmipCluster, attribute, create, request
from tests.support.node.hsm.kmip.token_keys import create_key_pair, signature_algorithm, signing_cluster

CHANGED = 2_000 if FULL else 100
CLIENT = KmipClient("kmip/fuzz", "fuzz")
DATE = Item(0, Kind.DATE, 1)
CBC = structure(Tag.CRYPTOGRAPHIC_PARAMETERS, enumeration(Tag.BLOCK_CIPHER_MODE, CipherMode.CBC))
KEY = structure(
    Tag.SYMMETRIC_KEY,
    structure(
        Tag.KEY_BLOCK,
        enumeration(Tag.KEY_FORMAT_TYPE, KeyFormat.RAW),
        structure(Tag.KEY_VALUE, octets(Tag.KEY_MATERIAL, bytes(16))),
        enumeration(Tag.CRYPTOGRAPHIC_ALGORITHM, Algorithm.AES),
        integer(Tag.CRYPTOGRAPHIC_LENGTH, 128),
    ),
)
NAME = attribute("Name", structure(0, text(Tag.NAME_VALUE, "n"), enumeration(Tag.NAME_TYPE, 1)))
MASK = attribute("Cryptographic Usage Mask", integer(0, UsageMask.ENCRYPT | UsageMask.DECRYPT))
ACTIVE = attribute("Activation Date", DATE)
GOES_ON = enumeration(Tag.BATCH_ERROR_CONTINUATION_OPTION, ErrorContinuation.CONTINUE)
REASON = structure(Tag.REVOCATION_REASON, enumeration(Tag.REVOCATION_REASON_CODE, 1))

OPERATIONS: tuple[tuple[int, tuple[Item, ...]], ...] = (
    create(ACTIVE),
    (
        Operation.REGISTER,
        (enumeration(Tag.OBJECT_TYPE, ObjectType.SYMMETRIC_KEY), structure(Tag.TEMPLATE_ATTRIBUTE, MASK, ACTIVE), KEY),
    ),
    create_key_pair(private=[attribute("Cryptographic Usage Mask", integer(0, 15))]),
    (Operation.REKEY, (Item(Tag.OFFSET, Kind.INTERVAL, 0), structure(Tag.TEMPLATE_ATTRIBUTE, MASK))),
    (Operation.SIGN, (signature_algorithm(14, integer(Tag.SALT_LENGTH, 1)), octets(Tag.DIGESTED_DATA, bytes(32)))),
    (Operation.SIGNATURE_VERIFY, (signature_algorithm(14), octets(Tag.DATA, b""), octets(Tag.SIGNATURE_DATA, b"s"))),
    (Operation.LOCATE, (integer(Tag.MAXIMUM_ITEMS, 1), integer(Tag.STORAGE_STATUS_MASK, 1), *AES_256)),
    (Operation.GET, (enumeration(Tag.KEY_FORMAT_TYPE, KeyFormat.TRANSPARENT_SYMMETRIC_KEY),)),
    (Operation.GET_ATTRIBUTES, (text(Tag.ATTRIBUTE_NAME, "State"),)),
    (Operation.GET_ATTRIBUTE_LIST, ()),
    (Operation.ADD_ATTRIBUTE, (NAME,)),
    (Operation.MODIFY_ATTRIBUTE, (attribute("Deactivation Date", DATE, index=0),)),
    (Operation.DELETE_ATTRIBUTE, (text(Tag.ATTRIBUTE_NAME, "Name"), integer(Tag.ATTRIBUTE_INDEX, 0))),
    (Operation.ENCRYPT, (CBC, octets(Tag.DATA, bytes(16)), octets(Tag.IV_COUNTER_NONCE, bytes(16)))),
    (Operation.DECRYPT, (CBC, octets(Tag.DATA, bytes(16)), octets(Tag.IV_COUNTER_NONCE, bytes(16)))),
    (Operation.ACTIVATE, ()),
    (Operation.REVOKE, (REASON, Item(Tag.COMPROMISE_OCCURRENCE_DATE, Kind.DATE, 1))),
    (Operation.DESTROY, ()),
    (Operation.QUERY, (enumeration(Tag.QUERY_FUNCTION, 1),)),
)


def leaf(random: Random, tag: int, kind: Kind | None = None) -> Item:
    """Any value, or any of this kind."""
    leaves = (
        integer(tag, random.choice((-(2**31), -1, 0, 1, 3, 256, 2**31 - 1))),
        enumeration(tag, random.choice((0, 1, 2, 3, 7, 9, 2**32 - 1))),
        Item(tag, Kind.DATE, random.choice((-(2**63), 0, 1, 2**63 - 1))),
        Item(tag, Kind.BOOLEAN, random.random() < 0.5),
        Item(tag, Kind.BIG_INTEGER, 2**200),
        text(tag, random.choice(("", "x", "\x00\n", "y" * 300, *RULES))),
        octets(tag, bytes(random.choice((0, 5, 12, 16, 17, 5_000)))),
        structure(tag),
    )
    return next((item for item in leaves if item.kind is kind), random.choice(leaves))


def changed(random: Random, item: Item) -> Item:
    """The item with one field changed, somewhere in it."""
    if not isinstance(item.value, tuple) or not item.value or random.random() < 0.1:
        return leaf(random, item.tag, item.kind if random.random() < 0.7 else None)
    fields = list(item.value)
    place = random.randrange(len(fields))
    match random.randrange(16):
        case 0:
            del fields[place]
        case 1:
            fields.append(fields[place])
        case 2:
            fields.append(leaf(random, random.choice(tuple(Tag))))
        case _:
            fields[place] = changed(random, fields[place])
    return structure(item.tag, *fields)


async def answer(cluster: KmipCluster, message: Item) -> bytes:
    """Returns the response, computed as in `node/hsm/kmip/server.py`."""
    version = requested_version(message)
    try:
        asked = read_request(message)
    except KmipRefusal as refusal:
        return write_answers(version, [Response(refusal=refusal)], now_s=0)
    return write_answers(version, await cluster.hsm.running[0].kmip.carry_out(CLIENT, asked), now_s=0)


def some_request(random: Random) -> Item:
    """Creates an object and runs five other operations on it. Some fields are mutated."""
    batch = []
    for operation, fields in (OPERATIONS[random.randrange(3)], *random.sample(OPERATIONS[3:], 5)):
        payload = structure(Tag.REQUEST_PAYLOAD, *fields)
        if random.random() < 0.4:
            payload = changed(random, payload)
        batch.append((operation, payload.value if isinstance(payload.value, tuple) else ()))
    message = decode(request(*batch, version=(1, 4), header=(GOES_ON,)))
    return changed(random, message) if random.random() < 0.1 else message


@pytest.mark.slow
@pytest.mark.timeout(600)
async def test_any_request_is_answered(tmp_path: Path) -> None:
    random = Random(1)
    async with signing_cluster(tmp_path) as (cluster, _):
        for _ in range(CHANGED):
            with trio.fail_after(20):
                assert decode(await answer(cluster, some_request(random))).tag == Tag.RESPONSE_MESSAGE
        assert [entry for entry in await cluster.log(0) if entry.outcome == FAULT] == []
