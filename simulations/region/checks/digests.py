"""Checks at the end of a run that every delivered audit file is listed in a digest."""

import gzip
from collections.abc import Callable, Collection, Iterator, Mapping
from hashlib import sha256
from typing import Final

import msgspec
import trio

from keycluster.cluster.environment import StoredObject
from keycluster.node.kms.audit.delivery import RETRY_LONGEST_S
from keycluster.simulations.region.environment.objects import SILENT_S

CHECKER: Final = "digests"
DIGESTED_S_MAX: Final = SILENT_S + RETRY_LONGEST_S + 45.0
"""The time limit for digests. A request that stored a file may hang after the store's outage has ended, and delivery
backs off before it repeats the request. Then an announcement is retried after 5 s, a digest is due after 10 s, and the
leader checks every 10 s."""
POLL_S: Final = 2.0


async def demand_digests(
    objects: Mapping[str, StoredObject], found: Callable[[str, str], None], *, intact: Collection[str]
) -> None:
    """Waits for the digests of the files that are in the store now. Called after all faults have stopped.

    Only files from the `intact` members, which never lost data, are checked. Any other node may have lost the
    announcement of a file.
    """
    waiting = set(_files(objects, intact))
    read: set[str] = set()
    with trio.move_on_after(DIGESTED_S_MAX):
        while True:
            for name in [name for name in objects if _is_digest(name) and name not in read]:
                read.add(name)
                files = msgspec.json.decode(gzip.decompress(objects[name].content))["logFiles"]
                waiting -= {(file["s3Object"], file["hashValue"]) for file in files}
            if not waiting:
                return
            await trio.sleep(POLL_S)
    found(CHECKER, f"no digest names {len(waiting)} delivered files, such as {min(waiting)[0]}")


def _is_digest(name: str) -> bool:
    return "/CloudTrail-Digest/" in name and name.endswith(".json.gz")


def _files(objects: Mapping[str, StoredObject], nodes: Collection[str]) -> Iterator[tuple[str, str]]:
    """The name and hash of each audit file that one of `nodes` delivered."""
    for name, stored in objects.items():
        if "/CloudTrail/" in name:
            content = gzip.decompress(stored.content)
            if msgspec.json.decode(content)["Records"][0]["additionalEventData"]["keycluster"]["node"] in nodes:
                yield name, sha256(content).hexdigest()
