"""Reads and modifies a node's disk, as a thief could or as its owner could with the seal."""

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from keycluster.node.common.seals.sealing import SEALED_NAME, NodeSecrets, open_secrets
from keycluster.node.common.seals.source import open_seal
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.config import NodeConfig, load_config
from keycluster.node.kms.upkeep.data_directory import LOG_FOLDER, STATE_FOLDER, Stores, open_stores


@dataclass(frozen=True, slots=True)
class NodeDisk:
    """A node's directory, with its seal beside the data."""

    folder: Path
    data: Path

    @classmethod
    def of(cls, folder: Path) -> NodeDisk:
        return cls(folder, folder / "data")

    def copy_to(self, place: Path) -> NodeDisk:
        """Copies the current data to `place`. The seal is not copied."""
        if place.exists():
            shutil.rmtree(place)
        shutil.copytree(self.data, place)
        return replace(self, data=place)

    @property
    def log(self) -> Path:
        return self.data / LOG_FOLDER / "log.db"

    @property
    def state(self) -> Path:
        return self.data / STATE_FOLDER / "state.db"

    @property
    def sealed(self) -> Path:
        return self.data / SEALED_NAME

    @property
    def config(self) -> NodeConfig:
        return replace(load_config(self.folder / "node.toml"), data=self.data)

    def secrets(self) -> NodeSecrets:
        """Returns the node's secrets, unsealed."""
        disk, config = real_environment().disk, self.config
        seal = open_seal(replace(config, data=self.folder / "data"), disk=disk)
        return open_secrets(seal, region=config.region, node=config.node, data=self.data, disk=disk)

    @contextmanager
    def stores(self) -> Iterator[Stores]:
        """Opens and verifies the stores as a starting node does. Raises StoreError. No node may have them open."""
        stores = open_stores(self.config, self.secrets(), environment=real_environment())
        try:
            yield stores
        finally:
            stores.log.close()
            stores.state.close()


@contextmanager
def sql(database: Path) -> Iterator[sqlite3.Connection]:
    """Opens a database for direct modification, and leaves no WAL behind."""
    connection = sqlite3.connect(database)
    try:
        with connection:
            yield connection
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    finally:
        connection.close()


def flip_byte(path: Path, offset: int) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 0x5A]))
