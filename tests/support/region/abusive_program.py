"""An account that makes every kind of expensive call at the same time: `abusive_program.py ENDPOINTS TOKEN ROLE_ARN`.

TOKEN is a file with a valid identity token that the role, which is another account's, doesn't trust. The program prints
a line when the calls begin. At the end of standard input it prints their outcomes as JSON and exits.
"""

import itertools
import json
import os
import secrets
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

import trio

from keycluster import Credentials, Endpoints, KeyClient, errors
from keycluster.client.endpoints import read_endpoints

CALLERS = 4  # For each kind of call.
USERS = 20
SPELLINGS = ["".join(letters) for letters in itertools.product(*zip("abcdefghij", "ABCDEFGHIJ", strict=True))]

Call = Callable[[], Awaitable[Any]]


def policy(*statements: dict[str, Any]) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": statements}, separators=(",", ":"))


async def with_most_values(store: Callable[[int], Awaitable[Any]], count: int) -> Any:
    """Stores the policy with as many condition values as the region accepts, to within a quarter."""
    while True:
        try:
            return await store(count)
        except errors.MalformedPolicyDocumentException, errors.LimitExceededException:
            if count == 1:
                raise
            count = count * 3 // 4


async def key_with_pattern(root: KeyClient, account: str, name: str, pattern: str, count: int) -> str:
    everything = {"Effect": "Allow", "Principal": {"AWS": account}, "Action": "kms:*", "Resource": "*"}

    def create(count: int) -> Awaitable[Any]:
        condition = {"StringLike": {f"kms:EncryptionContext:{name}": [f"{pattern}{n}*" for n in range(count)]}}
        deny = {"Effect": "Deny", "Principal": "*", "Action": "kms:Encrypt", "Resource": "*", "Condition": condition}
        return root.create_key(policy=policy(everything, deny))

    return (await with_most_values(create, count)).key_metadata.key_id


async def user_with_long_policy(root: KeyClient, endpoints: Endpoints, name: str) -> KeyClient:
    await root.iam.create_user(user_name=name)

    def put(count: int) -> Awaitable[Any]:
        condition = {"ArnLike": {"aws:userid": [f"?:?:?:?:?:{number}?" for number in range(count)]}}
        statement = {"Sid": name, "Effect": "Allow", "Action": "kms:*", "Resource": "*", "Condition": condition}
        return root.iam.put_user_policy(user_name=name, policy_name="long", policy_document=policy(statement))

    await with_most_values(put, 1700)
    key = (await root.iam.create_access_key(user_name=name)).access_key
    return KeyClient(replace(endpoints, credentials=Credentials(key.access_key_id, key.secret_access_key)))


async def send_token(url: str, token: str, role: str) -> None:
    """An unsigned AssumeRoleWithWebIdentity at the AWS API."""
    fields = {"Action": "AssumeRoleWithWebIdentity", "Version": "2011-06-15", "RoleSessionName": "pod"}
    body = urlencode(fields | {"RoleArn": role, "WebIdentityToken": token})
    address = urlsplit(url)
    head = f"POST / HTTP/1.1\r\nHost: {address.netloc}\r\nContent-Type: application/x-www-form-urlencoded\r\n"
    async with await trio.open_tcp_stream(address.hostname, address.port) as stream:
        await stream.send_all(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
        raise ConnectionError(f"HTTP {(await stream.receive_some())[9:12].decode()}")


async def prepare(opened: AsyncExitStack, file: Path, token: str, role: str) -> dict[str, list[Call]]:
    """Returns the callers for each kind of call."""
    endpoints = read_endpoints(file)
    root = await opened.enter_async_context(KeyClient(endpoints, timeout=60))
    me = await root.sts.get_caller_identity()
    variables = await key_with_pattern(root, me.account, "b", "*${kms:EncryptionContext:a}", 800)
    spellings = await key_with_pattern(root, me.account, "abcdefghij", "*x?y", 2500)
    users = [
        await opened.enter_async_context(await user_with_long_policy(root, endpoints, f"u{n}")) for n in range(USERS)
    ]
    trust = policy({"Effect": "Allow", "Principal": {"AWS": f"{me.arn[:-4]}user/u0"}, "Action": "sts:AssumeRole"})
    own_role = (await root.iam.create_role(role_name="flooded", assume_role_policy_document=trust)).role.arn
    encrypt = partial(root.encrypt, plaintext=b"x")

    def with_variables() -> Awaitable[Any]:  # A new context each time, so that no decision is cached.
        return encrypt(key_id=variables, encryption_context={"a": "x" * 4000 + secrets.token_hex(4), "b": "x" * 4100})

    def with_spellings() -> Awaitable[Any]:
        return encrypt(key_id=spellings, encryption_context=dict.fromkeys(SPELLINGS[:430], secrets.token_hex(2)))

    invalid = partial(encrypt, key_id="alias/none", encryption_context={"a": secrets.token_urlsafe(187_000)})
    grant = partial(root.create_grant, key_id=variables, grantee_principal=me.arn, operations=["Decrypt"] * 20_000)
    nodes = next(iter(json.loads(file.read_text())["regions"].values()))["nodes"]
    return {
        "policy variables": [with_variables] * CALLERS,
        "spellings of a context name": [with_spellings] * CALLERS,
        "repeated grant operations": [grant] * CALLERS,
        "refused writes": [partial(user.delete_alias, alias_name="alias/none") for user in users],
        "untrusted token": [partial(send_token, node["aws"], token, role) for node in nodes] * CALLERS,
        "sessions": [partial(users[0].sts.assume_role, role_arn=own_role, role_session_name="flood")] * CALLERS,
        "large invalid calls": [invalid] * CALLERS,
    }


async def repeat(call: Call, outcomes: Counter[str]) -> None:
    while True:
        outcome = "ok"
        try:
            await call()
        except errors.KeyclusterError as error:
            outcome = type(error).__name__
        except (OSError, trio.BrokenResourceError) as error:
            outcome = str(error)
        outcomes[outcome] += 1
        await trio.lowlevel.checkpoint()


async def main(file: Path, token: str, role: str) -> None:
    async with AsyncExitStack() as opened:
        calls = await prepare(opened, file, token, role)
        outcomes = {kind: Counter[str]() for kind in calls}
        print("calling", flush=True)
        async with trio.open_nursery() as nursery:
            for kind, callers in calls.items():
                for call in callers:
                    nursery.start_soon(repeat, call, outcomes[kind])
            async with trio.lowlevel.FdStream(os.dup(sys.stdin.fileno())) as standard_input:
                await standard_input.receive_some()
            nursery.cancel_scope.cancel()
        print(json.dumps(outcomes, indent=1), flush=True)


def yield_cpu() -> None:
    """A real tenant has a machine of its own. Here it gets only the CPU time that the nodes and the victim leave."""
    os.nice(19)
    os.setsid()
    with suppress(OSError):  # Where Linux groups processes by session, a nice value counts only within the group.
        Path("/proc/self/autogroup").write_text("19")


if __name__ == "__main__":
    yield_cpu()
    trio.run(main, Path(sys.argv[1]), Path(sys.argv[2]).read_text(), sys.argv[3])
