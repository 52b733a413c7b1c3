"""Models a directory in the kernel's cache, and the states in which a power cut can leave it on disk.

Only synced data is sure to survive. Of a file's later writes, the disk has none, all, a prefix, or any subset of their
sectors. An unsynced directory entry can refer to any of its targets since the last sync, or be missing if it was new.
So a file can be missing although its content was synced, and so can a whole directory.
"""

from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Self

from keycluster.simulations.memory_file import MemoryFile, Truncate, Write, cut, put, sectors

SHARED_MEMORY = "-shm"  # SQLite writes this file by mmap, which isn't recorded, and recreates it after a crash.


@dataclass(frozen=True, slots=True)
class Step:
    """A successful system call."""

    call: str
    path: Path
    """Relative to the recorded directory."""
    number: int = 0
    """The offset of a write, or the size after a truncation."""
    more: bytes = b""
    """The bytes written, or the new path of a rename or link."""

    def __str__(self) -> str:
        return f"{self.call} {self.path}" + (f" to {Path(self.more.decode()).name}" if self.call == "rename" else "")


@dataclass(slots=True)
class Folder:
    names: dict[str, Folder | MemoryFile] = field(default_factory=dict)
    unsynced: dict[str, list[Folder | MemoryFile | None]] = field(default_factory=dict)
    """The successive targets of each entry that changed since the last sync, oldest first."""

    def change(self, name: str, node: Folder | MemoryFile | None) -> None:
        self.unsynced.setdefault(name, [self.names.get(name)]).append(node)
        if node is None:
            del self.names[name]
        else:
            self.names[name] = node


class CutDisk:
    """A directory tree that tracks which of its changes are durable."""

    def __init__(self, root: Folder) -> None:
        self._root = root
        self._unnamed: dict[Path, MemoryFile] = {}
        """Files that have no name yet. A power cut loses them."""

    @classmethod
    def of(cls, folder: Path) -> Self:
        """Reads a directory, treating all of its contents as durable."""
        return cls(_read(folder))

    def copy(self) -> Self:
        return deepcopy(self)

    def take(self, step: Step) -> None:
        """Replays one recorded step."""
        parent = self._find(step.path.parent)
        assert isinstance(parent, Folder), step
        name = step.path.name
        node = self._unnamed.get(step.path) or (parent.names.get(name) if name else self._root)
        match step.call, node:
            case "create" | "empty", None:
                parent.change(name, MemoryFile())
            case "unnamed", _:
                self._unnamed[step.path] = MemoryFile()
            case "link", MemoryFile():
                parent.change(Path(step.more.decode()).name, node)
            case "empty", MemoryFile():
                node.truncate(0)
            case "create", _:
                pass
            case "folder", None:
                parent.change(name, Folder())
            case "write", MemoryFile():
                node.write(step.number, step.more)
            case "truncate", MemoryFile():
                node.truncate(step.number)
            case "sync", MemoryFile():
                node.sync()
            case "sync", Folder():
                node.unsynced.clear()
            case "remove", MemoryFile():
                parent.change(name, None)
            case "rename", MemoryFile():
                new = step.path.parent / Path(step.more.decode()).name
                assert new.parent == step.path.parent, "the product renames within a folder only"
                parent.change(name, None)
                parent.change(new.name, node)
            case _:
                raise AssertionError(f"{step} doesn't go with {node}")

    def files(self) -> dict[Path, bytes]:
        """Returns the files' contents as processes see them."""
        files = ((path, node) for path, node in _nodes(self._root, Path()) if isinstance(node, MemoryFile))
        return {path: bytes(file.content) for path, file in files if not path.name.endswith(SHARED_MEMORY)}

    def put_back(self, folder: Path) -> None:
        """Writes the contents that processes see to an empty directory."""
        for path, node in _nodes(self._root, Path()):
            if isinstance(node, Folder):
                (folder / path).mkdir()
            else:
                (folder / path).write_bytes(node.content)

    def leave(self, folder: Path, chance: Random, *, loses_all: bool) -> None:
        """Writes the result of a power cut to an empty directory: a random one, or only synced data if `loses_all`."""
        _leave(self._root, folder, chance, loses_all=loses_all)

    def _find(self, path: Path) -> Folder | MemoryFile:
        node: Folder | MemoryFile = self._root
        for name in path.parts:
            assert isinstance(node, Folder), path
            node = node.names[name]
        return node


def _read(folder: Path) -> Folder:
    names: dict[str, Folder | MemoryFile] = {}
    for path in folder.iterdir():
        content = b"" if path.is_dir() else path.read_bytes()
        names[path.name] = _read(path) if path.is_dir() else MemoryFile(bytearray(content), bytearray(content))
    return Folder(names)


def _nodes(folder: Folder, path: Path) -> Iterator[tuple[Path, Folder | MemoryFile]]:
    """Yields all files and directories in the tree, parents first."""
    for name, node in folder.names.items():
        yield path / name, node
        if isinstance(node, Folder):
            yield from _nodes(node, path / name)


def _leave(folder: Folder, place: Path, chance: Random, *, loses_all: bool) -> None:
    for name in sorted(folder.names.keys() | folder.unsynced.keys()):
        may_be = folder.unsynced.get(name) or [folder.names[name]]
        node = may_be[0] if loses_all else chance.choice(may_be)
        if isinstance(node, Folder):
            (place / name).mkdir()
            _leave(node, place / name, chance, loses_all=loses_all)
        elif node is not None:
            (place / name).write_bytes(node.durable if loses_all else _torn(node, chance))


def _torn(file: MemoryFile, chance: Random) -> bytes:
    content = bytearray(file.durable)
    way = chance.choice(("nothing", "all", "first", "any"))
    arrived = {"nothing": 0, "first": chance.randint(0, len(file.unsynced))}.get(way, len(file.unsynced))
    for write in file.unsynced[:arrived]:
        match write:
            case Write():
                for sector in sectors(write):
                    if way != "any" or chance.random() < 0.5:
                        put(content, sector.offset, sector.content)
            case Truncate():
                if way != "any" or chance.random() < 0.5:
                    cut(content, write.size)
    return bytes(content)
