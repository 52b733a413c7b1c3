"""Extracts nodes' secrets from their disks, using their seals, and searches for leaks of them."""

import os
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from keycluster.cluster.crypto.hierarchy import Keyring, Purpose
from keycluster.cluster.crypto.token import open_backing_key, open_secret
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.key_stores.records import (
    HsmClusterRecord,
    KeyStoreRecord,
    hsm_cluster_row,
    key_store_row,
)
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.records import Record, Table, decode_record
from keycluster.cluster.schema.region.members import JoinTokenRecord
from keycluster.cluster.schema.region.rotation import AuthorityRecord
from keycluster.cluster.state_machine.sealed_rows import import_meta, token_meta
from keycluster.cluster.store.state import StateView
from keycluster.cluster.wire.frames import session_key
from keycluster.node.common.seals.sealing import Seal, SealTag, open_bytes
from keycluster.node.common.seals.source import open_seal
from keycluster.node.common.system.environment import real_environment
from keycluster.node.hsm.config import load_hsm_config
from keycluster.node.hsm.state.secrets import TOKEN_FOLDER, open_hsm_secrets
from keycluster.simulations.checkers.secrets import HALF_BYTES, forms, scalar_of
from tests.support.region.node_disk import NodeDisk

ROWS_MAX = 1000
_PEM_LINE = re.compile(rb"\n[A-Za-z0-9+/]{64}\r?\n")


@dataclass
class Secrets:
    """Named secrets that must not leak, and the places where some of them are allowed."""

    by_name: dict[str, bytes] = field(default_factory=dict)
    allowed: dict[str, tuple[str, ...]] = field(default_factory=dict)
    private_keys: dict[str, bytes] = field(default_factory=dict)
    """Complete private keys, as PKCS #8."""

    def add(self, name: str, secret: bytes, *, allowed: tuple[str, ...] = ()) -> None:
        """Adds a secret. `allowed` has the suffixes of the names of places that may contain it."""
        self.by_name[name] = secret
        self.allowed[name] = allowed

    def add_private_key(self, name: str, private_key: bytes) -> None:
        self.private_keys[name] = private_key
        self.add(name, scalar_of(private_key))

    def found_in(self, places: Mapping[str, bytes]) -> list[str]:
        searched = {place: content + _unwrapped(content) for place, content in places.items()}
        return sorted(
            f"{name} in {place}"
            for name, secret in self.by_name.items()
            for place, content in searched.items()
            if not place.endswith(self.allowed[name] or ("\0",)) and is_in(secret, content)
        )

    def __repr__(self) -> str:
        return f"Secrets({sorted(self.by_name)})"


def _unwrapped(content: bytes) -> bytes:
    """Removes the line breaks from PEM content, where they split both ends of a P-521 key. Empty for other content."""
    return content.translate(None, b"\r\n") if _PEM_LINE.search(content) else b""


def is_in(secret: bytes, content: bytes) -> bool:
    halves = dict.fromkeys((secret[:HALF_BYTES], secret[-HALF_BYTES:]))
    return any(form in content for half in halves for form in forms(half))


def files_of(folder: Path) -> dict[str, bytes]:
    """Every file's content, links and locks included."""
    return {f"file: {path}": path.read_bytes() for path in sorted(folder.rglob("*")) if path.is_file()}


def process_tables(pids: Iterable[int]) -> dict[str, bytes]:
    """Returns the environments and command lines of these processes, which other processes can read."""
    return {
        f"process: {pid} {name}": Path(f"/proc/{pid}/{name}").read_bytes()
        for pid in pids
        for name in ("environ", "cmdline")
        if os.access(f"/proc/{pid}/{name}", os.R_OK)
    }


def dig_out(secrets: Secrets, disks: Iterable[NodeDisk]) -> None:
    """Adds each node's own keys and the sealed secrets in its state. The nodes' directories are copies."""
    for disk in disks:
        own = disk.secrets()
        node = own.node
        secrets.add(f"{node}'s seal", (disk.folder / "seal.key").read_bytes(), allowed=(f"{node}/seal.key",))
        secrets.add(f"{node}'s peer key", scalar_of(own.peer_key))
        secrets.add(f"{node}'s native key", scalar_of(own.native_key))
        secrets.add(f"{node}'s wrap key", own.wrap_private)
        keyring = own.keyring()
        for number, generation in own.generations:
            secrets.add(f"domain key {number}", generation)
            for purpose in Purpose:
                secrets.add(f"purpose key {number} {purpose}", keyring.purpose_key(number, purpose))
        with disk.stores() as stores:
            _dig_out_state(secrets, stores.state.view, keyring)


def _dig_out_state(secrets: Secrets, view: StateView, keyring: Keyring) -> None:
    for key in _rows(view, Table.KEYS, KeyRecord):
        for backing_key in key.backing_keys:
            if not backing_key.token:
                continue  # The material is in the HSMs.
            material = open_backing_key(keyring, backing_key.token, token_meta(key, backing_key.id))
            if key.public_key:
                secrets.add_private_key(f"private key {key.key_id}", material)
            else:
                secrets.add(f"backing key {backing_key.id.hex()}", material)
        for one in key.imported.secrets if key.imported else ():
            secrets.add(f"import secret {one.id.hex()}", open_backing_key(keyring, one.token, import_meta(key, one.id)))
    for cluster in _rows(view, Table.HSM_CLUSTERS, HsmClusterRecord):
        owner = hsm_cluster_row(cluster.account, cluster.cluster_id)
        private_key = open_secret(keyring, Purpose.HSM_CLIENT, cluster.private_key_sealed, owner=owner)
        secrets.add(f"client key for {cluster.cluster_id}", scalar_of(private_key))
    for store in _rows(view, Table.KEY_STORES, KeyStoreRecord):
        owner = key_store_row(store.store_id)
        password = open_secret(keyring, Purpose.HSM_PASSWORD, store.password_sealed, owner=owner)
        secrets.add(f"kmsuser's password for {store.store_id}", password)
    for authority in _rows(view, Table.AUTHORITIES, AuthorityRecord):
        private_key = open_secret(
            keyring, Purpose.AUTHORITY, authority.private_key_sealed, owner=authority.name.encode()
        )
        secrets.add(f"{authority.name} CA's key", scalar_of(private_key))
    for access_key in _rows(view, Table.ACCESS_KEYS, AccessKeyRecord):
        owner = access_key.access_key_id.encode()
        secret = open_secret(keyring, Purpose.ACCESS_KEY, access_key.secret_sealed, owner=owner)
        secrets.add(f"secret of {access_key.access_key_id}", secret, allowed=("dev.json", "endpoints.json"))
        secrets.add(f"log-in key of {access_key.access_key_id}", session_key(secret))
    for token in _rows(view, Table.JOIN_TOKENS, JoinTokenRecord):
        secret = open_secret(keyring, Purpose.JOIN_TOKEN, token.secret_sealed, owner=token.token_id)
        secrets.add(f"secret of join token {token.token_id.hex()}", secret)


def _rows[R: Record](view: StateView, table: Table, kind: type[R]) -> list[R]:
    return [decode_record(row, kind) for _, row in view.scan(table, limit=ROWS_MAX)]


def memory_of(pid: int) -> bytes:
    """Returns a process's writable memory, which holds everything that it has generated or received."""
    for _ in range(5):
        with suppress(OSError):  # The running process may unmap memory between our reading its maps and the memory.
            return _read_memory(pid)
    return _read_memory(pid)


def _read_memory(pid: int) -> bytes:
    found = bytearray()
    with Path(f"/proc/{pid}/mem").open("rb", buffering=0) as memory:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            addresses, rights, *_ = line.split()
            if rights.startswith("rw"):
                start, end = (int(address, 16) for address in addresses.split("-"))
                memory.seek(start)
                while start < end and (part := memory.read(end - start)):
                    found += part
                    start += len(part)
    return bytes(found)


def keys_in_token(folder: Path) -> list[bytes]:
    """The tenant keys of an HSM node with a software token. `folder` has its `node.toml`."""
    disk, config = real_environment().disk, load_hsm_config(folder / "node.toml")
    secrets = open_hsm_secrets(open_seal(config, disk=disk), data=config.data, disk=disk)
    seal = Seal(SealTag.KEY_FILE, secrets.token_secret)
    files = (config.data / TOKEN_FOLDER / "keys").iterdir()
    return [msgspec.msgpack.decode(open_bytes(file.read_bytes(), seal))[1] for file in files]
