"""Each node reports key usage to the region: promptly for a first use, otherwise once per period."""

from typing import Any

import pytest
import trio
from msgspec.structs import replace

from keycluster.cluster.schema.commands import Caller, Outcome
from keycluster.cluster.schema.iam.roles import DeleteRole
from keycluster.cluster.schema.keys.last_use import KeyUseRecord, NoteKeyUses, load_key_use, load_material_uses
from keycluster.cluster.schema.region.access_keys import CreateAccessKey
from keycluster.cluster.types import KeyId
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire import iam
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import AccessDeniedException, DisabledException, ThrottlingException
from keycluster.node.kms.audit import use_reports
from keycluster.node.kms.audit.call_result import CallResult
from keycluster.node.kms.audit.cloudtrail import CloudTrailWriter, event_id, uuid_text
from keycluster.node.kms.audit.key_uses import MATERIALS_PER_KEY_MAX, KeyUses
from keycluster.node.kms.audit.record import RequestOrigin
from keycluster.node.kms.audit.recorder import AuditRecorder
from keycluster.node.kms.audit.spool_capacity import SpoolCapacity
from keycluster.node.kms.audit.use_reports import KeyUseReporter
from tests.support.applying_context import ApplyingContext
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import ACCOUNT, new_access_key
from tests.support.node.kms.serving.api.region import KeptAtOnce
from tests.support.policy_region import PolicyRegion

HOUR_S = 3_600
REQUEST_ID = "040cce3e-9ef3-4651-b8cf-e47c9bafdc9b"


class Spool(KeptAtOnce):
    def __init__(self) -> None:
        super().__init__()
        self.room = SpoolCapacity()

    async def finish(self) -> None:
        await trio.lowlevel.checkpoint()


class Node:
    """A node that tracks and reports key usage."""

    def __init__(self, region: ReportingRegion, name: str) -> None:
        self.region, self.name = region, name
        self.spool, self.uses = Spool(), KeyUses(name)
        self.trail = AuditRecorder(self.spool, cluster_time=region.consensus.cluster_time, uses=self.uses)  # type: ignore[arg-type]
        self.reports = KeyUseReporter(
            self.uses,
            node=region.context.node,
            consensus=region.consensus,
            spool=self.spool,  # type: ignore[arg-type]
            period_s=HOUR_S,
        )

    def answers(self, operation: str, response: Any, error: Any = None) -> None:
        # Sessions have no last use, so only keys are reported.
        caller: Caller = replace(self.region.machine.caller, access_key_id="ASIASESSION000000000")
        self.trail.note(CallResult(1, operation, caller, response, error), caller, RequestOrigin(), REQUEST_ID)

    def encrypts(self, *keys: str) -> None:
        for key in keys:
            arn = self.region.machine.arn(KeyId(key))
            self.answers("Encrypt", wire.EncryptResponse(ciphertext_blob=b"", key_id=arn, encryption_algorithm=""))


class ReportingRegion(ApplyingContext):
    def __init__(self, version: int = KNOWN.newest) -> None:
        super().__init__(IdentityMachine(version=version))

    def use_of(self, key: str) -> KeyUseRecord | None:
        return load_key_use(self.machine.state, KeyId(key))

    def reported(self) -> list[int]:
        """Returns the number of keys in each report."""
        return [len(body.uses) for body in self.consensus.proposed if isinstance(body, NoteKeyUses)]


async def test_first_use_is_reported_with_the_event_of_its_record() -> None:
    """An auditor can find the record by that id."""
    region = ReportingRegion()
    node, key = Node(region, "life"), region.create_key()
    node.encrypts(key, key)
    await node.reports.look()
    used, record = region.use_of(key), node.spool.records[-1]
    assert used is not None
    assert (used.time, used.operation) == (record.time, "Encrypt")
    assert uuid_text(used.event) == event_id(record, CloudTrailWriter("", "", "life"))
    assert uuid_text(used.request) == REQUEST_ID
    assert node.uses.noted == {}, "the region knows it"


async def test_key_in_constant_use_is_renewed_once_a_period_by_all_nodes_together() -> None:
    """The number of uses and of nodes makes no difference."""
    region = ReportingRegion()
    nodes, key = [Node(region, "a"), Node(region, "b")], region.create_key()
    for _ in range(3 * 60):
        region.machine.pass_time(60)
        for node in nodes:
            node.encrypts(key)
            await node.reports.look()
    assert region.reported() == [1] * 3


async def test_last_use_is_reported_in_the_end() -> None:
    """This holds even if it came right after a report and the key is never used again."""
    region = ReportingRegion()
    node, key = Node(region, "a"), region.create_key()
    node.encrypts(key)
    await node.reports.look()
    region.machine.pass_time(1)
    node.encrypts(key)
    last = region.machine.time
    for _ in range(61):
        region.machine.pass_time(60)
        await node.reports.look()
    used = region.use_of(key)
    assert used is not None
    assert used.time == last
    assert region.reported() == [1, 1]
    assert node.uses.noted == {}


async def test_stopping_node_reports_what_it_has() -> None:
    """Whether or not it is due."""
    region = ReportingRegion()
    node, key = Node(region, "a"), region.create_key()
    for _ in range(2):
        region.machine.pass_time(1)
        node.encrypts(key)
        await node.reports.finish()
    used = region.use_of(key)
    assert used is not None
    assert used.time == region.machine.time


async def test_both_keys_of_a_re_encryption_were_used_and_refusals_use_none() -> None:
    """Generating random bytes and describing a key don't count as uses either."""
    region = ReportingRegion()
    node = Node(region, "a")
    source, target = (region.machine.arn(KeyId(region.create_key())) for _ in range(2))
    node.answers("Encrypt", None, DisabledException("off"))
    node.answers("GenerateRandom", wire.GenerateRandomResponse(plaintext=b"x"))
    node.answers("GetKeyRotationStatus", wire.GetKeyRotationStatusResponse(key_rotation_enabled=False, key_id=source))
    assert node.uses.noted == {}
    response = wire.ReEncryptResponse(
        ciphertext_blob=b"",
        source_key_id=source,
        key_id=target,
        source_encryption_algorithm="",
        destination_encryption_algorithm="",
        source_key_material_id="",
        destination_key_material_id="",
    )
    node.answers("ReEncrypt", response)
    assert node.uses.noted.keys() == {source, target}
    assert node.uses.last(source) == node.uses.last(target)


async def test_many_keys_take_several_reports_with_pauses(autojump_clock: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Using all keys simultaneously must put little load on the region."""
    monkeypatch.setattr(use_reports, "USES_PER_COMMAND_MAX", 2)
    region = ReportingRegion()
    node, keys = Node(region, "a"), [region.create_key() for _ in range(5)]
    node.encrypts(*keys)
    began = trio.current_time()
    await node.reports.look()
    assert trio.current_time() - began == 2 * use_reports.PAUSE_S
    assert region.reported() == [2, 2, 1]
    began = trio.current_time()
    region.machine.pass_time(1)
    node.encrypts(*keys)
    await node.reports.finish()
    assert sorted(region.reported()[3:]) == [1, 2, 2]
    assert trio.current_time() == began, "a stopping node has no time to spare"


async def test_report_that_fails_is_made_again(monkeypatch: pytest.MonkeyPatch) -> None:
    region = ReportingRegion()
    node, key = Node(region, "a"), region.create_key()
    node.encrypts(key)

    async def refuse(command: bytes) -> Outcome:
        raise ThrottlingException("later")

    with monkeypatch.context() as patch:
        patch.setattr(region.consensus, "propose", refuse)
        await node.reports.look()
    assert region.use_of(key) is None
    await node.reports.look()
    assert region.use_of(key) is not None


async def test_use_during_a_report_is_reported_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """It takes a moment until the region has it, and callers don't wait."""
    region = ReportingRegion()
    node, key = Node(region, "a"), region.create_key()
    node.encrypts(key)
    propose = region.consensus.propose

    async def propose_and_use(command: bytes) -> Outcome:
        region.machine.pass_time(1)
        node.encrypts(key)
        return await propose(command)

    with monkeypatch.context() as patch:
        patch.setattr(region.consensus, "propose", propose_and_use)
        await node.reports.look()
    last = region.machine.time
    region.machine.pass_time(HOUR_S)
    await node.reports.look()
    used = region.use_of(key)
    assert used is not None
    assert used.time == last


async def test_event_is_not_named_before_its_record_is_kept() -> None:
    """The node may be killed, and then no trail would have it."""
    region = ReportingRegion()
    node, key = Node(region, "a"), region.create_key()
    node.encrypts(key)
    node.spool.room.report("full")
    await node.reports.look()
    assert region.reported() == []


async def test_region_that_does_not_take_reports_costs_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """The trail still has every use."""
    monkeypatch.setattr(use_reports, "HELD_MAX", 3)
    region = ReportingRegion()
    node = Node(region, "a")
    node.encrypts(*(region.create_key() for _ in range(5)))
    monkeypatch.setattr(region.consensus, "cluster_time", lambda: None)
    await node.reports.look()
    assert region.reported() == []
    assert len(node.uses.noted) == 3


async def test_reports_come_sixty_times_a_period(autojump_clock: Any) -> None:
    """The use of a long-idle key is therefore known everywhere within a minute."""
    region = ReportingRegion()
    node, key = Node(region, "a"), region.create_key()
    async with trio.open_nursery() as nursery:
        await nursery.start(node.reports.run)
        node.encrypts(key)
        await trio.sleep(59)
        assert region.use_of(key) is None
        await trio.sleep(2)
        assert region.use_of(key) is not None
        nursery.cancel_scope.cancel()


async def test_a_roles_last_use_is_stored_until_the_role_is_deleted() -> None:
    region = PolicyRegion()
    session, node = region.session("app"), Node(region, "n0")

    def last_used():
        return region.read("iam:GetRole", iam.GetRoleRequest(role_name="app")).role.role_last_used

    assert last_used() == iam.RoleLastUsed()
    denied = CallResult(1, "ListKeys", session, None, AccessDeniedException())
    node.trail.note(denied, session, RequestOrigin(), REQUEST_ID)
    await node.reports.look()
    assert ReportingRegion.reported(region) == [1]
    assert last_used().region == region.context.region
    region.change(DeleteRole("app"))
    assert load_key_use(region.machine.state, session.identity) is None


async def test_an_operators_key_has_a_last_use_and_a_roots_key_has_none() -> None:
    region = ReportingRegion()
    node, keys = Node(region, "life"), {"AKIAOPERATOR00000000": True, "AKIAROOT000000000000": False}
    for key, is_operator in keys.items():
        region.machine.apply(CreateAccessKey(new_access_key(key, ACCOUNT, operator=is_operator)))
        caller = replace(region.machine.caller, access_key_id=key)
        node.trail.note(CallResult(1, "ListKeys", None, None, None), caller, RequestOrigin(), REQUEST_ID)
    await node.reports.look()
    assert ([region.use_of(key) is not None for key in keys], node.uses.noted) == ([True, False], {})


async def test_each_material_has_one_row_however_a_response_names_it() -> None:
    region = ReportingRegion()
    node, key, other = Node(region, "life"), region.create_key(), region.create_key()
    encrypted = region.ask("Encrypt", key_id=key, plaintext=b"x")
    moved = region.ask("ReEncrypt", ciphertext_blob=encrypted.ciphertext_blob, destination_key_id=other)
    source, destination = bytes.fromhex(moved.source_key_material_id), bytes.fromhex(moved.destination_key_material_id)
    node.answers("Encrypt", encrypted)
    assert node.uses.last_of_materials(encrypted.key_id)[source].operation == "Encrypt"
    node.answers("ReEncrypt", moved)
    await node.reports.look()
    for key_id, material_id in ((key, source), (other, destination)):
        assert load_material_uses(region.machine.state, key_id, limit=9) == {material_id: region.use_of(key_id)}
        assert region.use_of(key_id).operation == "ReEncrypt"
    assert (node.uses.noted, node.uses.last_of_materials(encrypted.key_id)) == ({}, {})


def test_a_keys_unreported_materials_are_bounded() -> None:
    uses = KeyUses()
    for number in range(MATERIALS_PER_KEY_MAX + 1):
        uses.note_material("key/k", f"{number:064x}", (1, "Decrypt", "", ACCOUNT, 1))
    assert len(uses.noted) == MATERIALS_PER_KEY_MAX
