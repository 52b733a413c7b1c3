"""Serves Encrypts and Decrypts in memory, for `test_instructions.py` to run under callgrind in any checkout."""

import os
import subprocess

import trio
from trio.testing import MockClock

from keycluster.cluster.wire.frames import encode_requests
from keycluster.cluster.wire.operations import DecryptRequest, EncryptRequest, EncryptResponse
from tests.support.node.kms.serving.api.region import KeptAtOnce, ServingRegion

FRAMES, PER_FRAME = 80, 64


class NoSpool(KeptAtOnce):
    def put(self, account: str, record: bytes) -> None:
        pass


async def main() -> None:
    region = ServingRegion(spool=NoSpool())
    if hasattr(region, "limit_all_accounts"):  # The other checkout may have no rate limits.
        region.limit_all_accounts(100_000)
    encryption = EncryptRequest(key_id=region.add_key().key_id, plaintext=bytes(1_024))
    async with region.native() as client:
        blob = (await client.ask_for("Encrypt", encryption, EncryptResponse)).ciphertext_blob
        frames = [
            encode_requests([client.request(operation, request) for _ in range(PER_FRAME)])
            for operation, request in (("Encrypt", encryption), ("Decrypt", DecryptRequest(ciphertext_blob=blob)))
        ]

        async def send(frame: bytes) -> None:
            for _ in range(FRAMES):
                await client.send(frame)
                assert not any(reply.failed for reply in (await client.replies(PER_FRAME)).values())

        for frame in frames:  # Fills the caches, and lets the interpreter specialise the code.
            await send(frame)
        subprocess.run(["callgrind_control", "--instr=on", str(os.getpid())], check=True)
        for frame in frames:
            os.getppid()  # Callgrind writes its count at each call of this.
            await send(frame)
        os.getppid()


if __name__ == "__main__":
    trio.run(main, clock=MockClock())  # Under valgrind, real time would split each batch into many.
