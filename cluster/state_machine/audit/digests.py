"""Applies the commands that build audit digests: signed lists of the trail's files, in one chain per account.

A node announces the files that it has delivered, and their rows are kept until a digest lists them. The leader builds a
digest in three steps, and leadership may change after any of them:

1. `BeginDigest` fixes the digest's location, its time range and its files. Later files go into the next digest.
2. The leader builds the digest from these rows, signs it and uploads it. Any leader would produce the same bytes.
3. `EndDigest` makes it the head of the chain and deletes the rows of its files.

Each step is idempotent: a repeated command finds that its step is done, and changes nothing.
"""

import re
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN
from keycluster.cluster.schema.audit.digests import (
    AnnounceFiles,
    AuditChainRecord,
    AuditFileRecord,
    BeginDigest,
    CreateDigestKey,
    DigestKeyRecord,
    DigestRecord,
    EndDigest,
    audit_file_row,
    load_audit_chain,
    load_digest_key,
    parse_audit_file_row,
)
from keycluster.cluster.schema.commands import TIME_MAX
from keycluster.cluster.schema.records import ONLY_ROW, StateReader, Table, account_row, decode_record, store
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.types import SECOND, AccountId, ClusterTime

FILES_PER_COMMAND_MAX: Final = 64
FILES_PER_DIGEST_MAX: Final = 256
"""The most audit files in one digest, which bounds the work of `EndDigest`. The rest go into the next digest."""
NAME_BYTES_MAX: Final = 1_024  # S3's limit on object keys.
HASH_BYTES: Final = 32
PUBLIC_KEY_BYTES_MAX: Final = 1_024
SEALED_BYTES_MAX: Final = 4_096
SIGNATURE_BYTES_MAX: Final = 1_024

BUCKET_PATTERN: Final = re.compile(r"[A-Za-z0-9._-]{3,255}", re.ASCII)  # Old buckets may have more than 63 characters.


def announce_files(transition: Transition, body: AnnounceFiles) -> None:
    check_field(1 <= len(body.files) <= FILES_PER_COMMAND_MAX, "number of files")
    for place, file in enumerate(body.files):
        check_field(ACCOUNT_PATTERN.fullmatch(file.account) is not None, "account")
        _check_place(file.bucket, file.name)
        check_field(file.name != "" and len(file.sha256) == HASH_BYTES, "file")
        check_field(0 <= file.oldest <= file.newest <= TIME_MAX, "times")
        row = audit_file_row(file.account, transition.index, place)
        record = AuditFileRecord(file.bucket, file.name, file.sha256, file.oldest, file.newest, transition.now)
        store(transition.state, Table.AUDIT_FILES, row, record)


def create_digest_key(transition: Transition, body: CreateDigestKey) -> None:
    check_field(1 <= len(body.public_key) <= PUBLIC_KEY_BYTES_MAX, "public key")
    check_field(1 <= len(body.private_key_sealed) <= SEALED_BYTES_MAX, "private key")
    transition.check_generation(body.private_key_sealed)
    if load_digest_key(transition.state) is None:
        record = DigestKeyRecord(body.public_key, body.private_key_sealed, transition.now)
        store(transition.state, Table.DIGEST_KEY, ONLY_ROW, record)


def begin_digest(transition: Transition, body: BeginDigest) -> None:
    check_field(ACCOUNT_PATTERN.fullmatch(body.account) is not None, "account")
    _check_place(body.bucket, body.prefix)
    chain = load_audit_chain(transition.state, body.account)
    if body.instead_of != (0 if chain.begun is None else chain.begun.end):
        return
    waiting = transition.state.scan(Table.AUDIT_FILES, prefix=account_row(body.account), limit=1)
    if not waiting:
        return
    if chain.newest is not None:
        start = chain.newest.end
    else:
        start = _whole_seconds(decode_record(waiting[0][1], AuditFileRecord).announced)
    taken = max(start, body.instead_of)
    end = ClusterTime(max(_whole_seconds(transition.now), taken + SECOND))
    begun = DigestRecord(body.bucket, body.prefix, start, end, transition.index)
    _put_chain(transition, body.account, replace(chain, begun=begun))


def end_digest(transition: Transition, body: EndDigest) -> None:
    check_field(ACCOUNT_PATTERN.fullmatch(body.account) is not None, "account")
    check_field(len(body.sha256) == HASH_BYTES, "hash")
    check_field(1 <= len(body.signature) <= SIGNATURE_BYTES_MAX, "signature")
    begun = load_audit_chain(transition.state, body.account).begun
    if begun is None or begun.end != body.end:
        return
    for row, _ in files_of(transition.state, body.account, begun):
        transition.state.delete(Table.AUDIT_FILES, row)
    newest = replace(begun, sha256=body.sha256, signature=body.signature)
    _put_chain(transition, body.account, AuditChainRecord(newest=newest))


def files_of(state: StateReader, account: AccountId, digest: DigestRecord) -> Sequence[tuple[bytes, AuditFileRecord]]:
    """Returns the rows of the files that a digest lists. They exist only until its `EndDigest` is applied."""
    rows = state.scan(Table.AUDIT_FILES, prefix=account_row(account), limit=FILES_PER_DIGEST_MAX)
    return [(row, decode_record(file, AuditFileRecord)) for row, file in rows if _index_of(row) < digest.before]


def _index_of(row: bytes) -> int:
    return parse_audit_file_row(row)[1]


def _put_chain(transition: Transition, account: AccountId, chain: AuditChainRecord) -> None:
    store(transition.state, Table.AUDIT_CHAINS, account_row(account), chain)


def _whole_seconds(time: ClusterTime) -> ClusterTime:
    return ClusterTime(time - time % SECOND)


def _check_place(bucket: str, name: str) -> None:
    check_field(BUCKET_PATTERN.fullmatch(bucket) is not None, "bucket")
    check_field(len(name.encode()) <= NAME_BYTES_MAX, "name")


HANDLERS: Final[Handlers] = {
    AnnounceFiles: announce_files,
    CreateDigestKey: create_digest_key,
    BeginDigest: begin_digest,
    EndDigest: end_digest,
}
