"""Fills a region with every kind of user data, and prints its expected contents (`Manifest` in
tests/support/stored/stored_region.py).

`record.py` runs this file with the release's own interpreter, so the clients and formats are the release's too. It
can't import from `tests`, which would import the current code.
"""

import asyncio
import base64
import io
import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

from keycluster import Credentials, Endpoints, KeyClient, Suite, Tag, errors
from keycluster.client.endpoints import read_endpoints
from keycluster.client.environment import REAL

ACCOUNT, OTHER_ACCOUNT = "111122223333", "444455556666"
POLICY = """{
    "Version": "2012-10-17",
    "Id": "written by hand, and kept to the letter: Zoë's",
    "Statement": [{
        "Sid": "Enable IAM User Permissions",
        "Effect": "Allow",
        "Principal": {"AWS": "arn:aws:iam::111122223333:root"},
        "Action": "kms:*",
        "Resource": "*"
    }]
}"""
CONTEXT = {"table": "customers", "Spalte": "Straße", "": "an empty name"}
WINDOW_DAYS = 30  # The longest deletion window.


def text_of(content: bytes) -> str:
    return base64.b64encode(content).decode()


class Filling:
    """A region, and the data stored in it so far."""

    def __init__(self, client: KeyClient, endpoints: Endpoints, file: Path) -> None:
        self.client = client
        self.endpoints = endpoints
        self.file = file
        self.sealed: dict[str, list[dict[str, Any]]] = {}
        self.messages: dict[str, list[dict[str, Any]]] = {}
        self.requests: list[dict[str, Any]] = []

    def note(self, key_id: str, made: str, sealed: bytes, plaintext: bytes, context: dict[str, str]) -> None:
        noted = {"made": made, "sealed": text_of(sealed), "plaintext": text_of(plaintext), "context": context}
        self.sealed.setdefault(key_id, []).append(noted)

    async def encrypt(self, key_id: str, when: str, client: KeyClient | None = None) -> None:
        """Encrypts with and without a context."""
        for context in ({}, CONTEXT):
            plaintext = f"encrypted {when}, {len(context)} pairs".encode()
            made = await (client or self.client).encrypt(
                key_id=key_id, plaintext=plaintext, encryption_context=context or None
            )
            self.note(key_id, f"encrypt {when}", made.ciphertext_blob, plaintext, context)

    async def make_data_keys(self, key_id: str) -> None:
        made = await self.client.generate_data_key(key_id=key_id, key_spec="AES_256", encryption_context=CONTEXT)
        self.note(key_id, "generate_data_key", made.ciphertext_blob, made.plaintext, CONTEXT)
        hidden = await self.client.generate_data_key_without_plaintext(key_id=key_id, number_of_bytes=64)
        opened = await self.client.decrypt(ciphertext_blob=hidden.ciphertext_blob)
        self.note(key_id, "generate_data_key_without_plaintext", hidden.ciphertext_blob, opened.plaintext, {})

    async def re_encrypt(self, source: str, destination: str) -> None:
        plaintext = b"moved to another key and context"
        first = await self.client.encrypt(key_id=source, plaintext=plaintext)
        moved = await self.client.re_encrypt(
            ciphertext_blob=first.ciphertext_blob,
            destination_key_id=destination,
            destination_encryption_context=CONTEXT,
        )
        self.note(destination, "re_encrypt", moved.ciphertext_blob, plaintext, CONTEXT)

    async def write_messages(self, key_id: str) -> None:
        """Writes envelope messages: a string, streams with and without a signature, and a file from the CLI."""
        noted = self.messages.setdefault(key_id, [])

        def note(made: str, message: bytes, plaintext: bytes, context: dict[str, str]) -> None:
            noted.append(
                {"made": made, "sealed": text_of(message), "plaintext": text_of(plaintext), "context": context}
            )

        text = await self.client.encrypt_text(b"database password", key_id=key_id)
        note("encrypt_text", text.encode(), b"database password", {})
        for suite in Suite:
            content, sink = f"a stream of suite {suite.name}, ".encode() * 9, io.BytesIO()
            await self.client.encrypt_stream(
                io.BytesIO(content), sink, key_id=key_id, encryption_context=CONTEXT, suite=suite, frame_bytes=100
            )
            note(f"encrypt_stream {suite.name}", sink.getvalue(), content, CONTEXT)
        plain, encrypted = self.encrypt_file(key_id)
        note("encrypt-file", encrypted, plain, {"order": "17"})

    def encrypt_file(self, key_id: str) -> tuple[bytes, bytes]:
        """Encrypts a file with the CLI. Returns the contents of both files."""
        plain, encrypted = (self.file.with_name(name) for name in ("plain", "encrypted"))
        plain.write_bytes(b"a file\n" * 100)
        options = ("--endpoints", self.file, "--key", key_id, "--context", "order=17")
        command = (sys.executable, "-m", "keycluster", "data", "encrypt-file", *options, plain, encrypted)
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        return plain.read_bytes(), encrypted.read_bytes()

    async def ask_once(self, operation: str, **arguments: Any) -> str | None:
        """Sends a write and records its request id, so that it can be retried. Returns the new key's id, if any."""
        request_id, error, key_id = os.urandom(16), None, None
        environment = replace(REAL, new_request_id=lambda: request_id)
        async with KeyClient(self.endpoints, environment=environment) as client:
            try:
                answer = await getattr(client, operation)(**arguments)
                key_id = answer.key_metadata.key_id if operation == "create_key" else None
            except errors.KmsError as refusal:
                error = type(refusal).__name__
        self.requests.append(
            {"request_id": text_of(request_id), "operation": operation, "arguments": arguments}
            | {"error": error, "key_id": key_id}
        )
        return key_id

    async def describe(self, client: KeyClient, key_id: str) -> dict[str, Any]:
        """Returns the key's current description for the manifest."""
        found = (await client.describe_key(key_id=key_id)).key_metadata
        period = await client.get_key_rotation_status(key_id=key_id)
        return {
            "key_id": key_id,
            "account": found.aws_account_id,
            "state": found.key_state,
            "description": found.description,
            "created": found.creation_date,
            "deletion_date": found.deletion_date,
            "tags": {tag.tag_key: tag.tag_value for tag in (await client.list_resource_tags(key_id=key_id)).tags},
            "aliases": [alias.alias_name for alias in (await client.list_aliases(key_id=key_id)).aliases],
            "policy": (await client.get_key_policy(key_id=key_id)).policy,
            "rotation_period_days": period.rotation_period_in_days if period.key_rotation_enabled else None,
            "next_rotation": period.next_rotation_date,
            "rotations": [
                {"date": rotation.rotation_date, "type": rotation.rotation_type}
                for rotation in (await client.list_key_rotations(key_id=key_id)).rotations
            ],
            "ciphertexts": self.sealed.get(key_id, []),
            "messages": self.messages.get(key_id, []),
        }


async def new_key(client: KeyClient, **arguments: Any) -> str:
    return (await client.create_key(**arguments)).key_metadata.key_id


async def fill(endpoints: Endpoints, file: Path, removed: list[str]) -> dict[str, Any]:
    """Fills the region and returns the manifest. `removed` lists former members. Raises unexpected errors."""
    async with KeyClient(endpoints, timeout=30) as client:
        region = Filling(client, endpoints, file)
        plain = await new_key(client)
        await region.encrypt(plain, "under a key without anything")
        rich = await new_key(
            client, description="Bestellungen, заказы, 注文 🔑", tags=[Tag(tag_key="team", tag_value="payments")]
        )
        await client.put_key_policy(key_id=rich, policy=POLICY)
        await client.tag_resource(
            key_id=rich, tags=[Tag(tag_key="stage", tag_value=""), Tag(tag_key="Ä", tag_value="ö")]
        )
        for name, first in (("alias/orders", rich), ("alias/moved", plain), ("alias/deleted", plain)):
            await client.create_alias(alias_name=name, target_key_id=first)
        await client.update_alias(alias_name="alias/moved", target_key_id=rich)
        await client.delete_alias(alias_name="alias/deleted")
        await client.enable_key_rotation(key_id=rich, rotation_period_in_days=90)
        await region.encrypt(rich, "before the first rotation")
        await region.make_data_keys(rich)
        await client.rotate_key_on_demand(key_id=rich)
        await region.encrypt(rich, "between the rotations")
        await region.write_messages(rich)
        await client.rotate_key_on_demand(key_id=rich)
        await region.encrypt(rich, "after the second rotation")
        await region.re_encrypt(plain, rich)

        disabled, pending = await new_key(client, description="disabled"), await new_key(client, description="pending")
        for key_id in (disabled, pending):
            await region.encrypt(key_id, "while the key was enabled")
        await client.create_alias(alias_name="alias/pending", target_key_id=pending)
        await client.enable_key_rotation(key_id=pending)  # Rotation resumes if the deletion is cancelled.
        await client.disable_key(key_id=disabled)
        await client.schedule_key_deletion(key_id=pending, pending_window_in_days=WINDOW_DAYS)

        access_keys = [
            (await client.create_access_key(account=account, operator=operator), operator)
            for account, operator in ((ACCOUNT, True), (ACCOUNT, False), (OTHER_ACCOUNT, False), (ACCOUNT, True))
        ]
        deactivated = access_keys[-1][0].access_key_id
        await client.deactivate_access_key(access_key_id=deactivated)
        other = access_keys[2][0]
        credentials = Credentials(other.access_key_id, other.secret_access_key)
        async with KeyClient(replace(endpoints, credentials=credentials)) as others:
            theirs = await new_key(others, description="another account's")
            await others.create_alias(alias_name="alias/orders", target_key_id=theirs)
            await region.encrypt(theirs, "by another account", others)
            their_keys = [await region.describe(others, theirs)]

        # These come last, because request ids are remembered for only ten minutes of running time.
        made_once = await region.ask_once("create_key", description="made once")
        # Rejected because the alias exists. It no longer does when the request is retried.
        await client.create_alias(alias_name="alias/taken", target_key_id=plain)
        await region.ask_once("create_alias", alias_name="alias/taken", target_key_id=rich)
        await client.delete_alias(alias_name="alias/taken")
        token = (await client.issue_join_token(az="room-z", role="learner")).token
        members = (await client.node_status()).members
        first = endpoints.credentials
        return {
            "keys": [await region.describe(client, key_id) for key_id in (plain, rich, disabled, pending, made_once)]
            + their_keys,
            "access_keys": [
                {"access_key_id": first.access_key_id, "secret": first.secret_access_key}
                | {"account": ACCOUNT, "operator": True, "active": True}
            ]
            + [
                {"access_key_id": made.access_key_id, "secret": made.secret_access_key, "account": made.account}
                | {"operator": operator, "active": made.access_key_id != deactivated}
                for made, operator in access_keys
            ],
            "requests": region.requests,
            "join_token": token,
            "members": {member.node_id: member.state for member in members} | dict.fromkeys(removed, "removed"),
        }


if __name__ == "__main__":
    path = Path(sys.argv[1])
    print(json.dumps(asyncio.run(fill(read_endpoints(path), path, sys.argv[2:])), ensure_ascii=False, indent=1))
