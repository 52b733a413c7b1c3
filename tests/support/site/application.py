"""Runs on the admin workstation: `application.py ENDPOINTS COUNT` creates COUNT keys and a ciphertext under each.

Without a count it prints how many of the ciphertexts so far decrypt with `KeyClient`. It also decrypts a few with
boto3, at the public address in the file.
"""

import json
import sys
import time
from pathlib import Path

import boto3
import trio
from botocore.exceptions import SSLError

from keycluster import KeyClient

CALLERS = 20
KEPT = Path("ciphertexts.json")
PROXY_S_MAX = 3.0
"""HAProxy checks each node once a second. After an outage of all nodes, it closes connections until a check passes."""


async def main(endpoints: str, count: int, sealed: dict[str, str]) -> None:
    to_make, to_open, opened = iter(range(count)), iter(list(sealed.items())), []

    async def make() -> None:
        for _ in to_make:
            arn = (await client.create_key()).key_metadata.arn
            sealed[arn] = (await client.encrypt(key_id=arn, plaintext=arn.encode())).ciphertext_blob.hex()

    async def decrypt() -> None:
        for arn, blob in to_open:
            answer = await client.decrypt(ciphertext_blob=bytes.fromhex(blob))
            opened.append((answer.key_id, answer.plaintext) == (arn, arn.encode()))

    async with KeyClient.from_endpoints(endpoints, timeout=60) as client, trio.open_nursery() as nursery:
        for _ in range(CALLERS):
            nursery.start_soon(make if count else decrypt)
    print(sum(opened))


def check_public_address(endpoints: str, sealed: dict[str, str]) -> None:
    file = json.loads(Path(endpoints).read_text())
    [(region, entry)] = file["regions"].items()
    session = boto3.Session(file["access_key_id"], file["secret_access_key"], region_name=region)
    kms = session.client("kms", endpoint_url=entry["public"]["url"], verify=file["ca_file"])
    deadline = time.monotonic() + PROXY_S_MAX

    def decrypt(blob: str) -> bytes:
        while True:
            try:
                return kms.decrypt(CiphertextBlob=bytes.fromhex(blob))["Plaintext"]
            except SSLError as error:
                if "EOF" not in str(error) or time.monotonic() > deadline:
                    raise
                time.sleep(0.1)

    for arn, blob in list(sealed.items())[-5:]:
        assert decrypt(blob) == arn.encode()


if __name__ == "__main__":
    kept = json.loads(KEPT.read_text()) if KEPT.exists() else {}
    trio.run(main, sys.argv[1], int(sys.argv[2]) if sys.argv[2:] else 0, kept)
    if not sys.argv[2:]:
        check_public_address(sys.argv[1], kept)
    KEPT.write_text(json.dumps(kept))
