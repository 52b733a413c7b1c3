"""An object store for many tenants, each of whom controls the keys of its objects.

    PUT /BUCKET/NAME    stores an object of any size
    GET /BUCKET/NAME    returns it

README.md shows how to run it. Objects are streamed, and only ciphertext is stored.
"""

import argparse
import contextlib
import logging
import os
import re
import secrets
from collections.abc import Awaitable, Callable
from functools import partial
from hashlib import sha256
from pathlib import Path

import trio
from tenants import CACHE, TenantClients, account_of
from web import Exchange, Refused, WebServer

from keycluster import KeyClient, Suite, errors, read_endpoints

KEY_HEADER = "encryption-key"  # The id, ARN or alias of a tenant's key, or OWN.
OWN = "service"
OWN_KEY = "alias/objects"  # In the service's own account.
DEFAULT_KEY = "alias/aws/objects"  # In the tenant's account, created when it allows the service.
WITH_OWN_KEY, WITH_TENANTS_KEY = b"S", b"T"  # The first byte of a stored object, before the encrypted message.


class ObjectService:
    def __init__(self, own: KeyClient, tenants: TenantClients, tenants_file: Path, folder: Path) -> None:
        self._own = own
        self._tenants = tenants
        self._tenants_file = tenants_file
        self._folder = folder

    async def handle(self, exchange: Exchange) -> None:
        """Handles one request. Raises `Refused` for an error response."""
        token = exchange.headers.get("authorization", "").removeprefix("Bearer ")
        account = await account_of(token, self._tenants_file)
        place = re.fullmatch(r"/([a-z0-9.-]{1,63})/[^?#]+", exchange.target)
        if place is None:
            raise Refused(400, "an object's address is /BUCKET/NAME")
        # Hashing prevents path traversal.
        path = trio.Path(self._folder, account, sha256(exchange.target.encode()).hexdigest())
        # The context omits the object's name, as with S3 Bucket Keys, because cached data keys are per context.
        context = {"account": account, "bucket": place[1]}
        try:
            if exchange.method == "PUT":
                await self._put(exchange, account, context, path)
            elif exchange.method == "GET":
                await self._get(exchange, account, context, path)
            else:
                raise Refused(405, "objects are put and got")
        except errors.KmsError as refusal:
            status = 503 if refusal.retryable else 403 if refusal.code == "AccessDeniedException" else 400
            raise Refused(status, f"{refusal.code}: {refusal.message}") from None
        except errors.DeadlineExceeded, errors.NodesUnreachable:
            raise Refused(503, "the key can't be reached now") from None

    async def _put(self, exchange: Exchange, account: str, context: dict[str, str], path: trio.Path) -> None:
        named = exchange.headers.get(KEY_HEADER, DEFAULT_KEY)
        is_own = named == OWN
        await path.parent.mkdir(parents=True, exist_ok=True)
        part = path.with_suffix(f".{secrets.token_hex(8)}")
        try:
            async with await trio.open_file(part, "xb") as file:
                await file.write(WITH_OWN_KEY if is_own else WITH_TENANTS_KEY)
                # A signature would keep those who may only decrypt from forging objects. Here one service does both.
                encrypt = partial(
                    KeyClient.encrypt_stream,
                    source=exchange,
                    sink=file,
                    key_id=OWN_KEY if is_own else named,
                    encryption_context=context,
                    suite=Suite.UNSIGNED,
                    plaintext_bytes=exchange.body_bytes,
                )
                made = await self._with_rights(account, encrypt, is_own=is_own)
                await file.flush()
                await trio.to_thread.run_sync(os.fsync, file.fileno())
            await part.replace(path)  # Atomic: readers see either the old object or the new one.
        finally:
            with trio.CancelScope(shield=True):
                await part.unlink(missing_ok=True)
        await exchange.finish(201, "" if is_own else made.key_id)

    async def _get(self, exchange: Exchange, account: str, context: dict[str, str], path: trio.Path) -> None:
        try:
            file = await trio.open_file(path, "rb")
        except FileNotFoundError:
            raise Refused(404, "no such object") from None

        async def decrypt(client: KeyClient) -> None:
            await file.seek(1)
            await client.decrypt_stream(file, exchange, encryption_context=context)

        async with file:
            is_own = await file.read(1) == WITH_OWN_KEY
            await self._with_rights(account, decrypt, is_own=is_own)
        await exchange.finish()

    async def _with_rights[T](self, account: str, work: Callable[[KeyClient], Awaitable[T]], *, is_own: bool) -> T:
        """Runs `work` with the service's own credentials, or with its role in the tenant's account."""
        if not is_own:
            return await self._tenants.use(account, work)
        try:
            return await work(self._own)
        except errors.KmsError:  # The message names the service's key, which tenants must not see.
            logging.exception("the service's own key")
            raise Refused(503, "the key can't be used now") from None


async def serve(options: argparse.Namespace) -> None:
    endpoints = read_endpoints(options.endpoints)
    async with KeyClient(endpoints, data_key_cache=CACHE) as own, trio.open_nursery() as nursery:
        service = ObjectService(own, TenantClients(own, endpoints, nursery), options.tenants, options.folder)
        listen = partial(trio.serve_tcp, WebServer(service.handle).serve, options.port, host="127.0.0.1")
        [listener] = await nursery.start(listen)
        print(f"serves at http://127.0.0.1:{listener.socket.getsockname()[1]}", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="An object store whose tenants control the keys.")
    parser.add_argument("--endpoints", type=Path, required=True, help="the service's endpoints file")
    parser.add_argument("--tenants", type=Path, required=True, help="lines with a token's SHA-256 and an account")
    parser.add_argument("--folder", type=Path, required=True, help="where objects are stored")
    parser.add_argument("--port", type=int, default=8700, help="on this machine only: TLS is a proxy's job")
    with contextlib.suppress(KeyboardInterrupt):
        trio.run(serve, parser.parse_args())
