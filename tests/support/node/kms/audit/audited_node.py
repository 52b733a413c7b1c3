"""A complete node in a thread, for testing its audit records. Calls enter at dispatch and leave through a gate.

with audited_node(folder) as node:
    call = node.call(node.root(OWNER), "DescribeKey", KeyId=key)
    call.records[OWNER]["resources"]
"""

import json
import os
import queue
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

import msgspec
import trio

from keycluster.cluster.schema.audit.journal import load_change
from keycluster.cluster.schema.commands import Caller
from keycluster.node.kms.audit.call_result import CallResult
from keycluster.node.kms.audit.cloudtrail import FIRST_LINK, CloudTrailWriter, render
from keycluster.node.kms.audit.gate import Gate
from keycluster.node.kms.audit.record import RequestOrigin
from keycluster.node.kms.audit.recorder import AuditRecorder
from keycluster.node.kms.audit.spool_capacity import SpoolCapacity
from keycluster.node.kms.serving.api.dispatch import Serving
from keycluster.node.kms.serving.api.route import PendingRequest, RequestOptions
from keycluster.node.kms.serving.api.unsigned import on_record
from tests.support.node.kms.region_in_process import ACCESS_KEY, ACCOUNT, RegionInProcess, region_in_process
from tests.support.node.kms.serving.api.region import KeptAtOnce, pass_out
from tests.support.policy_region import allow, policy

OWNER, GUEST, THIRD = ACCOUNT, "210987654321", "333333333333"
SOURCE = "192.0.2.1"
WRITER = CloudTrailWriter("us-east-1", "n0", "life")
Event = dict[str, Any]


class ChargingSpool(KeptAtOnce):
    """A spool that also records each record's size and the account that it was charged to."""

    def __init__(self) -> None:
        super().__init__()
        self.charges: list[tuple[str, int]] = []

    def put(self, account: str, record: bytes) -> None:
        super().put(account, record)
        self.charges.append((account, len(record)))


@dataclass
class Call:
    """A call's response, and the audit records that it caused."""

    answer: CallResult
    records: dict[str, Event]
    """The records, keyed by the account whose trail receives them."""
    from_journal: dict[str, Event]
    """The records that another node would write in this one's place."""
    charges: list[tuple[str, int]]

    @property
    def code(self) -> str:
        return "" if self.answer.error is None else self.answer.error.code

    @property
    def response(self) -> dict[str, Any]:
        assert self.answer.error is None, self.answer.error
        return msgspec.to_builtins(self.answer.response, builtin_types=(bytes,))


def arns(event: Event) -> list[str]:
    return [resource["ARN"] for resource in event.get("resources", ())]


class AuditedNode:
    """A node whose gate never reports a write as audited, so the journal keeps each write for half a minute."""

    def __init__(self, region: RegionInProcess) -> None:
        self.region = region
        self.server = region.node("n0").request_server
        self._token = trio.lowlevel.current_trio_token()
        self._names = count(1)
        self.last_responses: dict[str, Any] = {}
        self._known: dict[tuple[str, str], Caller] = {}
        self.operator = self._caller(ACCESS_KEY.access_key_id)
        self.begin_trail()

    def begin_trail(self, room: SpoolCapacity | None = None) -> None:
        self.spool = ChargingSpool()
        context = self.server.context
        self.trail = AuditRecorder(
            self.spool, cluster_time=context.consensus.cluster_time, session_of=context.authoriser.session
        )
        self.gate = Gate(self.trail, room=room)

    def run(self, function: Any, *arguments: Any) -> Any:
        return trio.from_thread.run(function, *arguments, trio_token=self._token)

    def caller(self, access_key_id: str) -> Caller:
        return trio.from_thread.run_sync(self._caller, access_key_id, trio_token=self._token)

    def _caller(self, access_key_id: str) -> Caller:
        return self.server.context.credential(access_key_id).caller(SOURCE)

    def call(self, caller: Caller, operation: str, /, request_id: bytes | None = None, **fields: Any) -> Call:
        return self.run(self._call, caller, operation, msgspec.msgpack.encode(fields), request_id)

    def ask(self, caller: Caller, operation: str, /, **fields: Any) -> dict[str, Any]:
        return self.call(caller, operation, **fields).response

    async def _call(self, caller: Caller, operation: str, content: bytes, request_id: bytes | None) -> Call:
        dispatch, consensus = self.server.dispatch, self.server.context.consensus
        await self.region.until(consensus.may_serve)
        answer = dispatch.begin(
            dispatch.native_routes, operation, content, number=1, caller=caller, serving=Serving(True)
        )
        if isinstance(answer, PendingRequest):
            terms = RequestOptions(trio.current_time() + 20, dispatch.running_time, request_id or os.urandom(16))
            answer = await dispatch.perform(answer, terms)
        if answer.error is None:
            self.last_responses[operation] = answer.response
        await pass_out(self.gate, [on_record(answer)], RequestOrigin(caller.source))
        charges, records = list(self.spool.charges), self.take()
        receipt = answer.details and answer.details.receipt
        if receipt and (change := load_change(consensus.view, receipt.event)):
            self.trail.note_change(receipt.event, change)
        return Call(answer, records, self.take(), charges)

    def take(self) -> dict[str, Event]:
        """Renders and removes the spool's records. No account may have two."""
        records = {record.account: json.loads(render(record, WRITER, FIRST_LINK)) for record in self.spool.records}
        assert len(records) == len(self.spool.records)
        self.spool.records.clear()
        self.spool.charges.clear()
        return records

    def name(self) -> str:
        return f"name{next(self._names)}"

    def root(self, account: str) -> Caller:
        if (account, "root") not in self._known:
            created = self.ask(self.operator, "CreateAccessKey", Account=account)
            self._known[account, "root"] = self.caller(created["AccessKeyId"])
        return self._known[account, "root"]

    def admin(self, account: str) -> Caller:
        """A user whose policy allows everything."""
        return self._user(account, "admin", allow("*"))

    def nobody(self, account: str) -> Caller:
        """A user without a policy."""
        return self._user(account, "nobody")

    def _user(self, account: str, name: str, *statements: dict[str, Any]) -> Caller:
        if (account, name) not in self._known:
            root = self.root(account)
            self.ask(root, "iam:CreateUser", UserName=name)
            if statements:
                self.ask(root, "iam:PutUserPolicy", UserName=name, PolicyName="p", PolicyDocument=policy(*statements))
            created = self.ask(root, "iam:CreateAccessKey", UserName=name)
            self._known[account, name] = self.caller(created["AccessKey"]["AccessKeyId"])
        return self._known[account, name]

    def key(self, account: str = OWNER, *guests: str) -> str:
        """Creates a key that the guest accounts may use, and returns its ARN."""
        return self.ask(self.root(account), "CreateKey", Policy=key_policy(account, *guests))["KeyMetadata"]["Arn"]


def key_policy(*accounts: str) -> str:
    return policy(*(allow("kms:*", account) for account in accounts))


@contextmanager
def audited_node(folder: Path) -> Iterator[AuditedNode]:
    started = queue.Queue[AuditedNode | None]()
    done = trio.Event()

    async def run() -> None:
        try:
            # The node serves all tests of a file, and each of them has its own timeout.
            async with region_in_process(folder, seconds_max=1_800) as region:
                await region.found("n0")
                started.put(AuditedNode(region))
                await done.wait()
        finally:
            started.put(None)

    async def stop() -> None:
        done.set()

    thread = threading.Thread(target=trio.run, args=(run,))
    thread.start()
    node = started.get()
    assert node is not None, "the node didn't start"
    try:
        yield node
    finally:
        node.run(stop)
        thread.join()
