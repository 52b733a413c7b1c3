"""A load on a region that is being upgraded. Each release's interpreter runs this program, and so uses its own client:

    PYTHON tests/support/region/upgrade_load.py ENDPOINTS

It runs *stories*: a key is created, updated, disabled and nearly deleted, each step at a different node. Every write is
then retried at the other nodes with its original request id, which must return the original response and change
nothing. Meanwhile, calls that any node may serve run continuously. Further stories create and rename users, start
sessions, and use multi-Region keys.

After each story it prints the cumulative results as a line of JSON (`Report`). At the end of standard input it finishes
its current work and exits.
"""

import dataclasses
import json
import os
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from itertools import cycle
from operator import attrgetter
from typing import Any

import trio

from keycluster import Credentials, Endpoints, KeyClient, Tag, errors
from keycluster.client.endpoints import read_endpoints
from keycluster.client.environment import REAL

CALL_S_MAX = 15.0
NODE_BACK_S_MAX = 60.0  # A call pinned to a node waits this long for the node's upgrade.
PAUSE_S = 0.03  # After each call of a story.
PAUSE_ANYWHERE_S = 0.1
PLAINTEXT = b"what must come back"

REQUEST_ID: ContextVar[bytes] = ContextVar("request_id")
Answer = tuple[str, Any]
"""An error's name and message, or an empty name and the response."""


@dataclass
class Report:
    """Cumulative results. `failed` and `wrong` must always stay empty."""

    stories: int = 0
    iam_stories: int = 0
    calls: int = 0
    repeats: int = 0
    slowest_s: float = 0.0
    failed: list[str] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)

    def check(self, what: str, found: object, expected: object) -> None:
        if found != expected:
            self.wrong.append(f"{what}: {found!r} instead of {expected!r}")


@dataclass(frozen=True)
class Change:
    operation: str
    arguments: dict[str, Any]
    request_id: bytes
    node: str
    answer: Answer


class UpgradeCaller:
    """Makes calls and records their outcomes."""

    def __init__(self, client: KeyClient, nodes: list[str], report: Report) -> None:
        self.client = client
        self.nodes = nodes
        self.report = report

    async def ask(self, node: str | None, operation: str, /, refused: str = "", **arguments: Any) -> Answer:
        """Calls the node, or any node if it is None. The call must fail with the error `refused`, or else succeed."""
        at = self.client if node is None else self.client.at(node)
        began = trio.current_time()
        try:
            response = await attrgetter(operation)(at)(
                **arguments, timeout=CALL_S_MAX if node is None else NODE_BACK_S_MAX
            )
            answer: Answer = ("", response)
        except errors.KeyclusterError as error:
            answer = (type(error).__name__, str(error))
        self.report.calls += 1
        if node is None:
            self.report.slowest_s = max(self.report.slowest_s, trio.current_time() - began)
        if answer[0] != refused:
            self.report.failed.append(f"{operation} at {node or 'any node'}: {answer!r} instead of {refused or 'done'}")
        await trio.sleep(PAUSE_ANYWHERE_S if node is None else PAUSE_S)
        return answer


class Story:
    """The life cycle of one key."""

    def __init__(self, caller: UpgradeCaller, number: int) -> None:
        self._caller = caller
        self._report = caller.report
        self._alias = f"alias/story-{os.getpid()}-{number}"
        self._nodes = cycle(caller.nodes[number % len(caller.nodes) :] + caller.nodes[: number % len(caller.nodes)])
        self._changes: list[Change] = []

    async def tell(self) -> None:
        _, made = await self._change("create_key", description="first", tags=(Tag(tag_key="stage", tag_value="1"),))
        if not isinstance(made, str):
            key = made.key_metadata.key_id
            blobs = await self._use(key)
            await self._rename(key)
            await self._disable(key)
            await self._rotate(key)
            await self._nearly_delete(key)
            await self._change("update_key_description", key_id=key, description="last")
            await self._repeat()
            await self._repeat_with_other_parameters()
            await self._look(key, blobs)

    async def _change(self, operation: str, /, refused: str = "", **arguments: Any) -> Answer:
        """Sends a write to the next node, with a request id that `_repeat` reuses."""
        node, request_id = next(self._nodes), os.urandom(16)
        with request_id_is(request_id):
            answer = await self._caller.ask(node, operation, refused=refused, **arguments)
        self._changes.append(Change(operation, arguments, request_id, node, answer))
        return answer

    async def _use(self, key: str) -> list[bytes]:
        """Encrypts at each node and decrypts at the next."""
        blobs = []
        for node in self._caller.nodes:
            sealed = await self._caller.ask(node, "encrypt", key_id=key, plaintext=PLAINTEXT)
            data_key = await self._caller.ask(node, "generate_data_key", key_id=key, key_spec="AES_256")
            for (refusal, response), plaintext in ((sealed, PLAINTEXT), (data_key, None)):
                if not refusal:
                    blobs.append(response.ciphertext_blob)
                    await self._decrypt(response.ciphertext_blob, plaintext or response.plaintext)
        return blobs

    async def _decrypt(self, blob: bytes, plaintext: bytes) -> None:
        refusal, opened = await self._caller.ask(next(self._nodes), "decrypt", ciphertext_blob=blob)
        if not refusal:
            self._report.check("decrypt", opened.plaintext, plaintext)

    async def _rename(self, key: str) -> None:
        await self._change("create_alias", alias_name=self._alias, target_key_id=key)
        await self._change("create_alias", alias_name=self._alias, target_key_id=key, refused="AlreadyExistsException")
        await self._change("update_alias", alias_name=self._alias, target_key_id=key)
        await self._change("update_key_description", key_id=key, description="second")
        await self._change("tag_resource", key_id=key, tags=(Tag(tag_key="owner", tag_value="story"),))
        await self._change("untag_resource", key_id=key, tag_keys=("stage",))
        await self._change("delete_alias", alias_name=self._alias)
        await self._change("delete_alias", alias_name=self._alias, refused="NotFoundException")
        await self._change("create_alias", alias_name=f"{self._alias}/kept", target_key_id=key)

    async def _disable(self, key: str) -> None:
        """Disables the key. Every node must then reject its use, with the same message."""
        await self._change("disable_key", key_id=key)
        await self._change("disable_key", key_id=key)
        refusals = [
            await self._caller.ask(node, "encrypt", key_id=key, plaintext=PLAINTEXT, refused="DisabledException")
            for node in self._caller.nodes
        ]
        self._report.check("refusals of a disabled key", refusals, refusals[:1] * len(refusals))
        await self._change("rotate_key_on_demand", key_id=key, refused="DisabledException")
        await self._change("enable_key", key_id=key)

    async def _rotate(self, key: str) -> None:
        await self._change("enable_key_rotation", key_id=key, rotation_period_in_days=100)
        await self._change("rotate_key_on_demand", key_id=key)

    async def _nearly_delete(self, key: str) -> None:
        await self._change("schedule_key_deletion", key_id=key, pending_window_in_days=3, refused="ValidationException")
        await self._change("schedule_key_deletion", key_id=key, pending_window_in_days=7)
        await self._change("enable_key", key_id=key, refused="KMSInvalidStateException")
        await self._change("schedule_key_deletion", key_id=key, refused="KMSInvalidStateException")
        await self._change("cancel_key_deletion", key_id=key)
        await self._change("cancel_key_deletion", key_id=key, refused="KMSInvalidStateException")
        await self._change("enable_key", key_id=key)

    async def _repeat(self) -> None:
        """Retries each write at the other nodes, long after the state has moved on."""
        for change in self._changes:
            for node in self._caller.nodes:
                if node != change.node:
                    with request_id_is(change.request_id):
                        answer = await self._caller.ask(
                            node, change.operation, refused=change.answer[0], **change.arguments
                        )
                    self._report.check(
                        f"{change.operation} at {change.node}, repeated at {node}", answer, change.answer
                    )
                    self._report.repeats += 1

    async def _repeat_with_other_parameters(self) -> None:
        made = self._changes[0]
        with request_id_is(made.request_id):
            mismatch = "IdempotentParameterMismatchException"
            await self._caller.ask(next(self._nodes), made.operation, description="another", refused=mismatch)

    async def _look(self, key: str, blobs: list[bytes]) -> None:
        """Checks that the retries changed nothing, and that the first ciphertexts still decrypt."""
        for node in self._caller.nodes:
            refusal, described = await self._caller.ask(node, "describe_key", key_id=key)
            if not refusal:
                found = described.key_metadata
                self._report.check(f"the key at {node}", (found.description, found.key_state), ("last", "Enabled"))
        for blob in blobs:
            await self._caller.ask(next(self._nodes), "decrypt", ciphertext_blob=blob)


class IamStory(Story):
    """The life cycle of a user, its role and its sessions, which use a new multi-Region key."""

    async def tell_at(self, endpoints: Endpoints) -> None:
        name = self._alias.removeprefix("alias/")
        key = await self._new_key()
        encrypts = allowing(Action="kms:Encrypt", Resource=key)
        user = (await self._must("iam.create_user", user_name=name)).user.arn
        access_key = (await self._must("iam.create_access_key", user_name=name)).access_key
        managed = (await self._must("iam.create_policy", policy_name=name, policy_document=encrypts)).policy.arn
        await self._must("iam.attach_user_policy", user_name=name, policy_arn=managed)
        await self._must("create_grant", key_id=key, grantee_principal=user, operations=["DescribeKey"])
        trust = allowing(Action=["sts:AssumeRole", "sts:TagSession"], Principal={"AWS": user})
        role = (await self._must("iam.create_role", role_name=name, assume_role_policy_document=trust)).role.arn
        await self._must("iam.put_role_policy", role_name=name, policy_name="p", policy_document=encrypts)
        sessions = await self._start_sessions(endpoints, access_key, role)
        await self._must("iam.update_user", user_name=name, new_user_name=f"{name}-renamed")
        await self._must("iam.create_user", user_name=name)
        await self._change("iam.create_user", user_name=name, refused="EntityAlreadyExistsException")
        sessions += await self._start_sessions(endpoints, access_key, role)
        await self._repeat()
        for session in sessions:
            async with self._acting_as(endpoints, session) as caller:
                await caller.ask(next(self._nodes), "encrypt", key_id=key, plaintext=PLAINTEXT)
        await self._must("iam.detach_user_policy", user_name=f"{name}-renamed", policy_arn=managed)
        async with self._acting_as(endpoints, access_key) as caller:
            await caller.ask(None, "describe_key", key_id=key)
            await caller.ask(None, "encrypt", key_id=key, plaintext=PLAINTEXT, refused="AccessDeniedException")
        await self._must("revoke_role_sessions", role_name=name)
        await self._must("iam.delete_policy", policy_arn=managed)
        await self._must("iam.delete_user", user_name=name)

    async def _must(self, operation: str, /, **arguments: Any) -> Any:
        """Sends a write that the rest of the story depends on, and returns its response."""
        refusal, response = await self._change(operation, **arguments)
        assert not refusal, self._report.failed
        return response

    async def _new_key(self) -> str:
        """Creates several keys, because region versions 3 and 4 respond differently for one id in 16."""
        return [await self._must("create_key", multi_region=True) for _ in range(4)][-1].key_metadata.arn

    async def _start_sessions(self, endpoints: Endpoints, access_key: Any, role: str) -> list[Any]:
        async with self._acting_as(endpoints, access_key) as caller:
            user, tags = IamStory(caller, self._report.calls), [{"Key": "team", "Value": "red"}]
            assumed = await user._must("sts.assume_role", role_arn=role, role_session_name="story", tags=tags)
            token = await user._must("sts.get_session_token")
            await user._repeat()
        return [assumed.credentials, token.credentials]

    @asynccontextmanager
    async def _acting_as(self, endpoints: Endpoints, key: Any) -> AsyncIterator[UpgradeCaller]:
        credentials = Credentials(key.access_key_id, key.secret_access_key)
        async with connect(dataclasses.replace(endpoints, credentials=credentials)) as client:
            yield UpgradeCaller(client, self._caller.nodes, self._report)


def allowing(**elements: Any) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", **elements}]})


async def tell_iam_stories(caller: UpgradeCaller, endpoints: Endpoints, ending: trio.Event) -> None:
    while not ending.is_set():
        await IamStory(caller, caller.report.iam_stories).tell_at(endpoints)
        caller.report.iam_stories += 1


async def tell_stories(caller: UpgradeCaller, ending: trio.Event) -> None:
    while not ending.is_set():
        await Story(caller, caller.report.stories).tell()
        caller.report.stories += 1
        print_report(caller.report)


async def work_anywhere(caller: UpgradeCaller, ending: trio.Event) -> None:
    """Makes calls like an application, which doesn't care which node responds."""
    refusal, made = await caller.ask(None, "create_key", description="0")
    count = 0
    while not refusal and not ending.is_set():
        key, count = made.key_metadata.key_id, count + 1
        await caller.ask(None, "update_key_description", key_id=key, description=str(count))
        _, described = await caller.ask(None, "describe_key", key_id=key)
        if not isinstance(described, str):
            caller.report.check("the description", described.key_metadata.description, str(count))
        failed, sealed = await caller.ask(None, "encrypt", key_id=key, plaintext=PLAINTEXT)
        if not failed:
            await caller.ask(None, "decrypt", ciphertext_blob=sealed.ciphertext_blob)


@contextmanager
def request_id_is(request_id: bytes) -> Iterator[None]:
    """Sets the request id for this task's writes during the block."""
    token = REQUEST_ID.set(request_id)
    try:
        yield
    finally:
        REQUEST_ID.reset(token)


def next_request_id() -> bytes:
    return REQUEST_ID.get(None) or os.urandom(16)


def connect(endpoints: Endpoints) -> KeyClient:
    return KeyClient(endpoints, surroundings=dataclasses.replace(REAL, new_request_id=next_request_id))


async def run(endpoints_file: str) -> None:
    endpoints = read_endpoints(endpoints_file)
    report, ending = Report(), trio.Event()
    async with connect(endpoints) as client, trio.open_nursery() as nursery:
        caller = UpgradeCaller(client, sorted(address.node for address in endpoints.nodes), report)
        nursery.start_soon(tell_stories, caller, ending)
        nursery.start_soon(work_anywhere, caller, ending)
        nursery.start_soon(tell_iam_stories, caller, endpoints, ending)
        async with trio.lowlevel.FdStream(os.dup(sys.stdin.fileno())) as standard_input:
            while await standard_input.receive_some():
                pass
        ending.set()
    print_report(report)


def print_report(report: Report) -> None:
    print(json.dumps(dataclasses.asdict(report)), flush=True)


if __name__ == "__main__":
    trio.run(run, *sys.argv[1:])
