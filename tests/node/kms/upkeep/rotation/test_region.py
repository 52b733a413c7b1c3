"""Domain keys and authorities are rotated in a region of whole nodes."""

from pathlib import Path

import pytest
import trio

from keycluster.cluster.crypto.hierarchy import GenerationUnknown
from keycluster.cluster.crypto.token import generation_of, open_backing_key
from keycluster.cluster.environment import DialError
from keycluster.cluster.schema.commands import decode_command
from keycluster.cluster.schema.keys.lifecycle import CreateKey
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.members import BeginRemoveMember
from keycluster.cluster.schema.region.rotation import RenewAuthorities, RotateDomainKey
from keycluster.cluster.state_machine.sealed_rows import token_meta
from keycluster.node.common.concurrency.actors import describe
from keycluster.node.common.seals.sealing import open_secrets
from keycluster.node.common.seals.source import open_seal
from keycluster.node.kms.upkeep.consensus.raft_driver import RaftDriver
from keycluster.node.kms.upkeep.identity import certificates
from keycluster.node.kms.upkeep.rotation import steps
from tests.support.node.kms.region_in_process import region_in_process
from tests.support.virtual_time import current_environment


@pytest.fixture(autouse=True)
def retired_at_once(monkeypatch):
    monkeypatch.setattr(steps, "RETIRING_NS", 0)


async def three_nodes(region):
    await region.found("n0")
    await region.join("n1", az="b")
    await region.join("n2", az="c")
    await region.all_serve()


def on_disk(region, name):
    config, disk = region.config(name), current_environment().disk
    return open_secrets(open_seal(config, disk=disk), region=config.region, node=name, data=config.data, disk=disk)


async def all_keep_only(region, generation):
    for name in region.running:
        await region.until(lambda name=name: on_disk(region, name).keyring().generations == (generation,))


def material(keyring, key):
    return open_backing_key(keyring, key.current.token, token_meta(key, key.current.id))


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_node_comes_back_that_missed_two_domain_keys_and_two_authorities(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(certificates, "STILL_HEARD_NS", 0)
    async with region_in_process(tmp_path) as region:
        await three_nodes(region)
        key = region.stored("n0", await region.create_key("n0"))
        founded = on_disk(region, "n0")
        await region.until(lambda: not steps.voters_without_key(region.node("n0").member.consensus.view))
        await region.stop("n2")
        for generation in (2, 3):
            await region.carry_out("n0", RenewAuthorities(new_keys=True))
            await region.carry_out("n0", RotateDomainKey())
            await all_keep_only(region, generation)
        assert len(region.node("n0").member.secrets().former_peer_cas) == 2

        await region.start("n2")
        await all_keep_only(region, 3)
        await region.until(lambda: not on_disk(region, "n0").former_peer_cas)
        await region.kill("n2")
        await region.start("n2")
        await region.all_serve()

        now = on_disk(region, "n2")
        assert material(now.keyring(), region.stored("n2", key.key_id)) == material(founded.keyring(), key)
        assert now.client_ca != founded.client_ca
        for trusted in (founded.client_ca, now.client_ca):
            stream = await current_environment().network.dial_native(
                region.config("n2").native.advertised, client_ca=trusted
            )
            await stream.aclose()


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_stolen_machine_opens_nothing_later_and_passes_for_no_node(tmp_path: Path) -> None:
    async with region_in_process(tmp_path) as region:
        await three_nodes(region)
        earlier = region.stored("n0", await region.create_key("n0"))
        await region.until(lambda: not region.node("n0").member.consensus.view.count(Table.CHANGES))  # Has its token.
        await region.carry_out("n0", BeginRemoveMember("n2", stolen=True))
        await region.until(lambda: region.node("n0").member.stores.keyring.newest == 2)
        await region.kill("n2")
        await all_keep_only(region, 2)
        stolen, later = on_disk(region, "n2"), region.stored("n0", await region.create_key("n1"))

        assert material(stolen.keyring(), earlier)
        for key in (later, region.stored("n0", earlier.key_id)):
            with pytest.raises(GenerationUnknown):
                material(stolen.keyring(), key)
        databases = [path for name in region.running for path in region.data(name).glob("*/*.db*")]
        assert any(earlier.current.token in path.read_bytes() for path in region.data("n2").glob("*/*.db*"))
        await region.until(lambda: not any(earlier.current.token in path.read_bytes() for path in databases))

        async def pose(task_status):
            await current_environment().network.serve_native(
                "127.0.0.1:0", lambda stream: stream.aclose(), identity=stolen.native_identity, task_status=task_status
            )

        async with trio.open_nursery() as nursery:
            with pytest.raises(DialError, match="certificate"):
                await current_environment().network.dial_native(
                    await nursery.start(pose), client_ca=on_disk(region, "n0").client_ca
                )
            nursery.cancel_scope.cancel()

        await region.start("n2")
        assert "was removed" in describe(await region.failure_of("n2"))

        await region.join("n3", az="c")
        await region.all_serve()
        assert material(on_disk(region, "n3").keyring(), later)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_retired_domain_key_stays_while_the_log_needs_it(tmp_path: Path, monkeypatch) -> None:
    """This happens if a leader keeps old entries for a follower, and then crashes."""
    async with region_in_process(tmp_path) as region:
        with monkeypatch.context() as patched:
            asked = []
            patched.setattr(RaftDriver, "purge", lambda _, upto: asked.append(upto))
            await region.found("n0")
            await region.until(lambda: not steps.voters_without_key(region.node("n0").member.consensus.view))
            await region.carry_out("n0", RotateDomainKey())
            await region.until(lambda: bool(asked))
            await region.stop("n0")
        assert on_disk(region, "n0").keyring().generations == (1, 2)
        await region.start("n0")
        await all_keep_only(region, 2)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_change_that_a_new_domain_key_overtakes_is_made_anew(tmp_path: Path, monkeypatch) -> None:
    async with region_in_process(tmp_path) as region:
        await region.found("n0")
        member = region.node("n0").member
        await region.until(lambda: not steps.voters_without_key(member.consensus.view))
        propose = member.consensus.propose

        async def overtaken(command):
            if isinstance(decode_command(command).body, CreateKey) and member.stores.keyring.newest == 1:
                await region.carry_out("n0", RotateDomainKey())
                await region.until(lambda: member.stores.keyring.newest == 2)
            return await propose(command)

        monkeypatch.setattr(member.consensus, "propose", overtaken)
        assert generation_of(region.stored("n0", await region.create_key("n0")).current.token) == 2
