"""Collects secrets as they are generated, and checks that none ever appears on the wire or on a disk.

The secrets are domain keys, nodes' private keys and seals, and all backing keys, including those in HSMs. The search
covers everything that is sent, even inside TLS, since none of these may leave a node unwrapped. At the end it also
covers the disks, except for the seal files, which an operator keeps elsewhere.
"""

from collections.abc import Callable, Collection

from keycluster.cluster.crypto.hierarchy import Generations, Keyring
from keycluster.cluster.crypto.token import generation_of, open_backing_key
from keycluster.cluster.schema.keys.records import KeyRecord, load_key
from keycluster.cluster.schema.records import Table
from keycluster.cluster.state_machine.sealed_rows import token_meta
from keycluster.cluster.types import KeyId, NodeId
from keycluster.node.common.seals.sealing import NodeSecrets
from keycluster.simulations.checkers.secrets import Leak, SecretSearch, scalar_of
from keycluster.simulations.region.node import SimNode


class SecrecyWatch:
    """Tracks the secrets of one run and searches for them."""

    def __init__(self, *, found: Callable[[str, str], None]) -> None:
        """`found` is called with the checker's name and a message for each leak."""
        self._found = found
        self._search = SecretSearch()
        self._known: set[str] = set()
        self.ever_held: dict[NodeId, set[bytes]] = {}
        """The domain keys that each node has had."""

    def tap(self, sender: str, receiver: str, content: bytes) -> None:
        """Searches bytes that are being sent."""
        self._tell(self._search.feed(f"{sender} to {receiver}", content))

    def learn_node(self, node: SimNode, secrets: NodeSecrets) -> None:
        """Adds the secrets of a node that has opened its data directory."""
        self._learn_domain_keys(node, secrets.generations)
        self.add(f"wrap key of {node.name}", secrets.wrap_private)
        self.add(f"peer key of {node.name}", scalar_of(secrets.peer_key))
        self.add(f"native key of {node.name}", scalar_of(secrets.native_key))
        path = node.config.seal.path
        seal = node.disk.read(path) if path is not None else None
        if seal:
            self.add(f"seal of {node.name}", seal)

    def learn_rows(self, node: SimNode, touched: Collection[tuple[int, bytes]]) -> None:
        """Adds the new domain keys, and the backing keys in the key rows that were just written."""
        running = node.running
        if running is None:
            return
        keyring = running.member.stores.keyring
        self._learn_domain_keys(node, keyring.export())
        for table, row in touched:
            record = load_key(running.member.stores.state.view, KeyId(row.decode())) if table == Table.KEYS else None
            if record is not None:
                self._learn_key(record, keyring)

    def _learn_key(self, record: KeyRecord, keyring: Keyring) -> None:
        for backing in record.backing_keys:
            name = f"backing key {backing.id.hex()}"
            if backing.token and name not in self._known and generation_of(backing.token) in keyring:
                material = open_backing_key(keyring, backing.token, token_meta(record, backing.id))
                self.add(name, scalar_of(material) if record.public_key else material)

    def _learn_domain_keys(self, node: SimNode, generations: Generations) -> None:
        for number, key in generations:
            self.add(f"domain key {number}", key)
            self.ever_held.setdefault(node.name, set()).add(key)

    def look_on_disk(self, node: SimNode) -> None:
        """Searches all files of a disk."""
        for path, content in node.disk.files().items():
            if path != node.config.seal.path:
                self._tell(self._search.look_in(f"{path}", content))

    def add(self, name: str, secret: bytes) -> None:
        """Adds a newly generated secret to the search."""
        if name not in self._known:
            self._known.add(name)
            self._search.add(name, secret)

    def _tell(self, found: list[Leak]) -> None:
        for one in found:
            failure = one.failure()
            self._found(failure.checker, failure.message)
