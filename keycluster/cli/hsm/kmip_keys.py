"""`keycluster hsm kmip-key …`: manages the keys of KMIP clients.

These commands connect as an ordinary KMIP client, so the members authorise, replicate and log their requests as usual.
Even the officer needs a KMIP client certificate to add a key for a group of clients. If the cluster has a quorum, it
must approve that certificate, so these commands can't bypass it.
"""

import argparse
from collections import Counter
from typing import Final, NamedTuple

from keycluster.cli.common.hsm_tenant import warn
from keycluster.cli.common.output import CommandFailed, Output, printable, when
from keycluster.cli.hsm.kmip_connection import KmipConnection, connect
from keycluster.node.hsm.kmip.attributes import Name, attribute, read_attribute, write_attribute
from keycluster.node.hsm.kmip.fields import Fields, needed, value_of
from keycluster.node.hsm.kmip.pinned_names import PIN
from keycluster.node.hsm.kmip.spec import (
    Algorithm,
    KeyPairAlgorithm,
    ObjectType,
    Operation,
    State,
    StorageStatus,
    Tag,
    UsageMask,
)
from keycluster.node.hsm.kmip.token_keys import TEXT_NAME, VALUE
from keycluster.node.hsm.kmip.ttlv import Item, Kind, date, enumeration, integer, structure, text

NAME_CHARS_MAX: Final = 255
PAGE_ITEMS: Final = 4_000
"""The number of identifiers in one Locate response. They take 48 bytes each, and a message may have 256 KiB."""
LISTED: Final = (Name.NAME, Name.OBJECT_TYPE, Name.STATE, Name.ALGORITHM, Name.LENGTH, Name.INITIAL_DATE, PIN.name)
_ALGORITHMS: Final = {each.value: each.name.replace("_", "-") for each in (*Algorithm, *KeyPairAlgorithm)}
_TYPES: Final = {each.value: each.name.lower().replace("_", "-") for each in ObjectType}
_STATES: Final = {each.value: each.name.lower().replace("_", "-") for each in State}


class _Listed(NamedTuple):
    uid: str
    names: list[str]
    kind: str | None
    algorithm: str | None
    bits: int | None
    state: str | None
    created_s: int | None
    is_pinned: bool


def create_key(options: argparse.Namespace, output: Output) -> None:
    name, bits = str(options.name), int(options.bits)
    named = _name_attribute(name)
    with connect(options.address, options.client) as member:
        if _locate(member, StorageStatus.DESTROYED, named):
            hint = "choose another name: a system that stores only the name would decrypt old data with the new key"
            raise CommandFailed(f"a destroyed object has the name {name}", hint=hint)
        template = structure(
            Tag.TEMPLATE_ATTRIBUTE,
            named,
            write_attribute(PIN),
            _attribute(Name.ALGORITHM, enumeration(VALUE, Algorithm.AES)),
            _attribute(Name.LENGTH, integer(VALUE, bits)),
            _attribute(Name.USAGE_MASK, integer(VALUE, UsageMask.ENCRYPT | UsageMask.DECRYPT)),
            # A separate Activate could fail, and this machine's clock may be ahead.
            _attribute(Name.ACTIVATION_DATE, date(VALUE, member.server_time_s)),
        )
        created = member.call(Operation.CREATE, enumeration(Tag.OBJECT_TYPE, ObjectType.SYMMETRIC_KEY), template)
        uid = needed(created.text(Tag.UNIQUE_IDENTIFIER), Tag.UNIQUE_IDENTIFIER)
        if others := [other for other in _locate(member, StorageStatus.ONLINE, named) if other != uid]:
            message = f"{uid} was created, but another member concurrently gave the name {name} to {', '.join(others)}"
            raise CommandFailed(message, hint="don't use this name: create a key with another")
    output.result({"Name": name, "Id": uid, "Algorithm": Algorithm.AES.name, "Bits": bits}, lines=[printable(uid)])


def pin_key(options: argparse.Namespace, output: Output) -> None:
    name = str(options.name)
    named = _name_attribute(name)
    with connect(options.address, options.client) as member:
        uids = _locate(member, StorageStatus.ONLINE, named) or _locate(member, StorageStatus.DESTROYED, named)[:1]
        if not uids:
            raise CommandFailed(f"no key has the name {name}", hint="see `keycluster hsm kmip-key list`")
        if len(uids) > 1:
            raise CommandFailed(f"{', '.join(uids)} all have the name {name}", hint="rename the wrong ones first")
        [uid] = uids
        if not _describe(member, uid).is_pinned:
            member.call(Operation.ADD_ATTRIBUTE, text(Tag.UNIQUE_IDENTIFIER, uid), write_attribute(PIN))
    output.result({"Name": name, "Id": uid}, lines=[printable(uid)])


def list_keys(options: argparse.Namespace, output: Output) -> None:
    with connect(options.address, options.client) as member:
        objects = [_describe(member, uid) for uid in _locate(member, StorageStatus.ONLINE | StorageStatus.DESTROYED)]
    rows = [
        [
            ",".join(each.names) or "-",
            each.uid,
            each.kind or "-",
            "-".join(str(part) for part in (each.algorithm, each.bits) if part) or "-",
            each.state or "-",
            "yes" if each.is_pinned else "no",
            when(each.created_s),
        ]
        for each in objects
    ]
    fields = ("Id", "Names", "Type", "Algorithm", "Bits", "State", "Created", "IsPinned")
    value = {"Objects": [dict(zip(fields, each, strict=True)) for each in objects]}
    output.table(["NAME", "ID", "TYPE", "ALGORITHM", "STATE", "PINNED", "CREATED"], rows, value=value)
    for name, count in Counter(name for each in objects for name in set(each.names)).items():
        if count > 1:
            warn(f"{count} objects have the name {name}: a client that stores only the name may use the wrong one")


def _name_attribute(name: str) -> Item:
    if not (0 < len(name) <= NAME_CHARS_MAX and name.isprintable()):
        raise CommandFailed(f"a key's name must have 1 to {NAME_CHARS_MAX} printable characters")
    return _attribute(Name.NAME, structure(VALUE, text(Tag.NAME_VALUE, name), enumeration(Tag.NAME_TYPE, TEXT_NAME)))


def _attribute(name: str, value: Item) -> Item:
    return write_attribute(attribute(name, value))


def _locate(member: KmipConnection, storage: StorageStatus, *attributes: Item) -> list[str]:
    """Runs KMIP's Locate, page by page, and returns the ids of all objects with these attributes, newest first."""
    uids: list[str] = []
    while True:
        limits = integer(Tag.MAXIMUM_ITEMS, PAGE_ITEMS), integer(Tag.OFFSET_ITEMS, len(uids))
        response = member.call(Operation.LOCATE, *limits, integer(Tag.STORAGE_STATUS_MASK, storage), *attributes)
        page = [value_of(item, Kind.TEXT, str) for item in response.all(Tag.UNIQUE_IDENTIFIER)]
        uids += page
        if len(page) < PAGE_ITEMS:
            return list(dict.fromkeys(uids))  # An object that was created meanwhile shifts the later pages.


def _describe(member: KmipConnection, uid: str) -> _Listed:
    wanted = (text(Tag.ATTRIBUTE_NAME, name) for name in LISTED)
    response = member.call(Operation.GET_ATTRIBUTES, text(Tag.UNIQUE_IDENTIFIER, uid), *wanted)
    attributes, names, numbers = list(map(read_attribute, response.all(Tag.ATTRIBUTE))), [], {}
    for each in attributes:
        value = needed(each.value, VALUE)
        if each.name == Name.NAME:
            names.append(needed(Fields(value).text(Tag.NAME_VALUE), Tag.NAME_VALUE))
        elif isinstance(value.value, int):
            numbers[each.name] = value.value

    def word(name: str, words: dict[int, str]) -> str | None:
        return words.get(numbers[name], str(numbers[name])) if name in numbers else None

    return _Listed(
        uid,
        names,
        kind=word(Name.OBJECT_TYPE, _TYPES),
        algorithm=word(Name.ALGORITHM, _ALGORITHMS),
        bits=numbers.get(Name.LENGTH),
        state=word(Name.STATE, _STATES),
        created_s=numbers.get(Name.INITIAL_DATE),
        is_pinned=any(each.name == PIN.name for each in attributes),
    )
