"""Stores the software token's files, encrypted and authenticated ("sealed") under the token's secret.

Files are replaced atomically. `seals/sealing.py` defines their format.
"""

from collections.abc import Callable
from pathlib import Path

import msgspec
from msgspec import Struct

from keycluster.cluster.environment import Disk, Entropy
from keycluster.node.common.seals.sealing import Seal, SealError, SealTag, open_bytes, seal_bytes
from keycluster.node.hsm.token.interface import TokenFailed


class SealedFiles:
    """Reads and writes a software token's files, which are encrypted and authenticated under the token's secret.

    All methods except `run` block on the disk, so call them from a function that is passed to `run`.
    """

    def __init__(self, secret: bytes, *, disk: Disk, entropy: Entropy) -> None:
        self.disk = disk
        self._seal = Seal(SealTag.KEY_FILE, secret)
        self._entropy = entropy

    async def run[T](self, work: Callable[[], T]) -> T:
        """Runs `work` off the event loop. Raises `TokenFailed` if the disk fails."""
        try:
            return await self.disk.run(work)
        except OSError as error:
            raise TokenFailed(f"the token's files can't be used: {error.strerror or type(error).__name__}") from None

    def read(self, path: Path) -> bytes | None:
        sealed = self.disk.read(path)
        try:
            return None if sealed is None else open_bytes(sealed, self._seal)
        except SealError:
            raise TokenFailed(f"{path} was changed, or is sealed under another secret") from None

    def write(self, path: Path, content: Struct) -> None:
        self.disk.replace(path, seal_bytes(msgspec.msgpack.encode(content), self._seal, entropy=self._entropy))

    def key_names(self, folder: Path) -> set[bytes]:
        """Returns the names of the keys in a directory, without the temporary files of interrupted writes."""
        return {bytes.fromhex(name) for name in self.disk.list(folder) if "." not in name}

    def remove_all(self, folder: Path) -> None:
        for name in self.disk.list(folder):
            self.disk.remove(folder / name)
