"""Requests as storage systems and hypervisors send them: batches, attributes of their own, and little ceremony."""

from pathlib import Path

import pytest

from keycluster.node.hsm.kmip.spec import (
    ErrorContinuation,
    KeyFormat,
    Operation,
    QueryFunction,
    ResultReason,
    State,
    Tag,
)
from keycluster.node.hsm.kmip.ttlv import Item, Kind, boolean, date, enumeration, structure, text
from tests.support.node.hsm.kmip.kmip_cluster import (
    Files,
    RawClient,
    answers,
    attribute,
    create,
    in_thread,
    kmip_cluster,
    named,
    request,
)


def value_in(payload: tuple[Item, ...], tag: Tag) -> object:
    return next(item.value for item in payload if item.tag == tag)


def be_vsphere(files: Files, port: int) -> None:
    """It never activates a key, takes none that isn't active, and marks its own afterwards."""
    with RawClient(files, port) as vsphere:
        [(refused, payload)] = answers(vsphere.ask(request(create())))
        assert refused is None
        uid = str(value_in(payload, Tag.UNIQUE_IDENTIFIER))
        wanted = (named(uid), text(Tag.ATTRIBUTE_NAME, "State"), text(Tag.ATTRIBUTE_NAME, "x-Product_Version"))
        [(_, payload)] = answers(vsphere.ask(request((Operation.GET_ATTRIBUTES, wanted))))
        assert payload == (named(uid), attribute("State", enumeration(0, State.ACTIVE)))
        marks = [attribute(name, text(0, name)) for name in ("x-Product_Version", "x-Vendor", "x-Product")]
        added = answers(vsphere.ask(request(*((Operation.ADD_ATTRIBUTE, (named(uid), mark)) for mark in marks))))
        assert added == [(None, (named(uid), mark)) for mark in marks]
        assert answers(vsphere.ask(request((Operation.LOCATE, marks)))) == [(None, (named(uid),))]
        [(refused, payload)] = answers(vsphere.ask(request((Operation.GET, (named(uid),)))))
        assert refused is None
        assert payload[-1].tag == Tag.SYMMETRIC_KEY


def be_a_storage_array(files: Files, port: int) -> None:
    """It asks for its key in one batch, in which only the first operation says which key."""
    mark = attribute("x-ResourceID", text(0, "san01"))
    batch = (
        (Operation.QUERY, (enumeration(Tag.QUERY_FUNCTION, QueryFunction.OPERATIONS),)),
        (Operation.LOCATE, (mark,)),
        (Operation.GET, (enumeration(Tag.KEY_FORMAT_TYPE, KeyFormat.OPAQUE),)),
        (Operation.GET_ATTRIBUTES, (text(Tag.ATTRIBUTE_NAME, "State"),)),
    )
    with RawClient(files, port) as array:
        missing = [refused for refused, _ in answers(array.ask(request(*batch, version=(1, 0))))]
        assert missing == [None, None, ResultReason.ITEM_NOT_FOUND]  # A failure ends the batch.
        goes_on = enumeration(Tag.BATCH_ERROR_CONTINUATION_OPTION, ErrorContinuation.CONTINUE)
        missing = [refused for refused, _ in answers(array.ask(request(*batch, header=(goes_on,))))]
        assert missing == [None, None, ResultReason.ITEM_NOT_FOUND, ResultReason.ITEM_NOT_FOUND]
        made = answers(array.ask(request(create(mark), (Operation.ACTIVATE, ()))))
        assert [refused for refused, _ in made] == [None, None]
        found = answers(array.ask(request(*batch)))
        assert [refused for refused, _ in found] == [None] * 4
        assert found[3][1][-1] == attribute("State", enumeration(0, State.ACTIVE))


def keep_promises(files: Files, port: int) -> None:
    """Attributes that restrict an object do so, and can't be loosened again."""
    with RawClient(files, port) as client:

        def ask(operation: int, *fields: Item) -> ResultReason | None:
            [(refused, _)] = answers(client.ask(request((operation, fields), version=(1, 4))))
            return refused

        [(_, payload)] = answers(client.ask(request(create(attribute("Activation Date", date(0, 1))))))
        uid = named(str(value_in(payload, Tag.UNIQUE_IDENTIFIER)))
        assert ask(Operation.GET, uid) is None
        assert ask(Operation.GET, uid, structure(Tag.KEY_WRAPPING_SPECIFICATION)) is ResultReason.FEATURE_NOT_SUPPORTED
        assert ask(Operation.MODIFY_ATTRIBUTE, uid, attribute("Extractable", boolean(0, False))) is None
        assert ask(Operation.GET, uid) is ResultReason.NOT_EXTRACTABLE
        looser = attribute("Extractable", boolean(0, True))
        assert ask(Operation.MODIFY_ATTRIBUTE, uid, looser) is ResultReason.PERMISSION_DENIED
        limits = attribute("Usage Limits", Item(0, Kind.STRUCTURE, ()))
        assert ask(Operation.ADD_ATTRIBUTE, uid, limits) is ResultReason.PERMISSION_DENIED
        assert ask(create(limits)[0], *create(limits)[1]) is ResultReason.INVALID_FIELD
        assert ask(Operation.MODIFY_ATTRIBUTE, uid, attribute("Deactivation Date", date(0, 2))) is None
        state = attribute("State", enumeration(0, State.DEACTIVATED))
        assert answers(client.ask(request((Operation.LOCATE, (state,))))) == [(None, (uid,))]


@pytest.mark.slow
async def test_clients_that_are_only_known_by_their_requests(tmp_path: Path) -> None:
    async with kmip_cluster(tmp_path) as cluster:
        await in_thread(be_vsphere, cluster.certify("kmip/vcenter"), cluster.port(0))
        await in_thread(be_a_storage_array, cluster.certify("kmip/san"), cluster.port(1))
        await in_thread(keep_promises, cluster.certify("kmip/strict"), cluster.port(0))
