"""An account that sends the largest writes as fast as it can, until it is killed: `greedy_program.py ENDPOINTS`."""

import os
import sys
from pathlib import Path

import trio

from keycluster import KeyClient, errors
from keycluster.cluster.wire.operations import Tag

CLIENTS = 4
WRITERS = 16  # Per client.
TAGS = tuple(Tag(tag_key=f"{number:02}" + "k" * 126, tag_value="v" * 256) for number in range(50))


async def write(client: KeyClient) -> None:
    """Creates keys of the maximum size, and rewrites them once it reaches its quota."""
    keys: list[str] = []
    while True:
        try:
            created = await client.create_key(description="d" * 8192, tags=TAGS, timeout=30)
            keys.append(created.key_metadata.key_id)
        except errors.KmsError:
            if keys:
                await rewrite(client, keys[-1])
        except errors.KeyClientError:
            await trio.sleep(0.1)


async def rewrite(client: KeyClient, key: str) -> None:
    try:
        await client.tag_resource(key_id=key, tags=TAGS[:1], timeout=30)
    except errors.KmsError, errors.KeyClientError:
        await trio.sleep(0.01)


async def main(endpoints: Path) -> None:
    async with trio.open_nursery() as nursery:
        for _ in range(CLIENTS):
            client = await nursery.start(run_client, endpoints)
            for _ in range(WRITERS):
                nursery.start_soon(write, client)


async def run_client(endpoints: Path, task_status: trio.TaskStatus[KeyClient]) -> None:
    async with KeyClient.from_endpoints(endpoints) as client:
        task_status.started(client)
        await trio.sleep_forever()


if __name__ == "__main__":
    os.nice(19)  # A real tenant has its own machine. Here it gets the CPU time that the nodes leave.
    trio.run(main, Path(sys.argv[1]))
