"""`keycluster region recover` and its failure cases, on one machine with each step as a separate process."""

import json
import os
import pty
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from keycluster import KeyClient
from keycluster.node.kms.upkeep.data_directory import QUORUM_LOST_NAME
from keycluster.node.kms.upkeep.membership.forgotten import CALL_EVERY_S
from tests.support.full import FULL
from tests.support.region.hosts import WAIT_S_MAX, Hosts

pytestmark = pytest.mark.product_timing

KEYS = 1_000 if FULL else 100
WRITERS = 20


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    """A region of three voters, `a1`, `b1` and `c1`."""
    made = Hosts(tmp_path)
    try:
        made.configure("a1", az="room-a")
        made.init("a1")
        made.start("a1")
        made.until_serves("a1", "voter")
        for name in ("b1", "c1"):
            grow(made, name)
        yield made
    finally:
        made.end()


def grow(hosts: Hosts, name: str) -> None:
    """Returns once the new node votes."""
    room = f"room-{name[0]}"
    hosts.configure(name, az=room)
    hosts.run(
        "node",
        "join",
        *hosts.config(name),
        given=hosts.run("node", "create-token", "--az", room).encode() + b"\n",
    )
    hosts.start(name)
    hosts.list_node(name)
    hosts.until_serves(name, "voter")


def lose(hosts: Hosts, name: str) -> Path:
    """Kills the machine and sets its disk aside. Returns the disk's path."""
    hosts.kill(name)
    data = hosts.folder / name / "data"
    return data.rename(hosts.folder / f"disk of {name}")


async def create_keys(client: KeyClient, count: int) -> dict[str, bytes]:
    """Creates keys concurrently until `count` are acknowledged. Returns a ciphertext for each."""
    made: dict[str, bytes] = {}

    async def write() -> None:
        while len(made) < count:
            key = (await client.create_key()).key_metadata.key_id
            made[key] = (await client.encrypt(key_id=key, plaintext=key.encode())).ciphertext_blob

    async with trio.open_nursery() as nursery:
        for _ in range(WRITERS):
            nursery.start_soon(write)
    return made


@pytest.mark.timeout(600)
async def test_one_of_three_goes_on_with_every_acknowledged_key(hosts: Hosts) -> None:
    """Two machines are lost under load. After one command, clients continue with the third and new machines can join. A
    lost machine that comes back is rejected."""
    async with KeyClient.from_endpoints(hosts.endpoints, timeout=WAIT_S_MAX) as client:
        made = await create_keys(client, KEYS)
        for name in ("b1", "c1"):
            lost = lose(hosts, name)
        hosts.stop("a1")
        refused = hosts.run("region", "recover", *hosts.config("a1"), status=1)
        assert "nothing was changed" in refused
        began = trio.current_time()
        report = hosts.run("region", "recover", *hosts.config("a1"), "--yes")
        assert "is forgotten   b1, voter in room-b" in report
        assert "known missing  nothing" in report
        assert "the archive    not checked: this node has no [archive] setting" in report
        hosts.start("a1")
        for key, blob in made.items():
            assert (await client.decrypt(ciphertext_blob=blob)).plaintext == key.encode()
        took_s = trio.current_time() - began
    for name in ("d1", "e1"):
        grow(hosts, name)
    lost.rename(hosts.folder / "c1" / "data")
    hosts.start("c1")
    assert hosts.end_of("c1") == 1
    said = hosts.log("c1").splitlines()[-1]
    assert "the region continues without c1" in said
    assert "`region recover` dropped it" in hosts.run("node", "run", *hosts.config("c1"), status=1)
    assert "rejected a connection from a non-member" in "".join(hosts.log(name) for name in ("a1", "d1", "e1"))
    async with KeyClient.from_endpoints(hosts.endpoints) as client:
        for name in ("a1", "d1", "e1"):
            key, blob = made.popitem()
            assert (await client.at(name).decrypt(ciphertext_blob=blob)).plaintext == key.encode()
    print(f"\n{KEYS} keys, two of three machines lost: all open {took_s:.1f} s after `recover` began; c1 says: {said}")


@pytest.mark.timeout(600)
@pytest.mark.nightly
async def test_two_survivors_that_were_told_to_go_on_say_so(hosts: Hosts) -> None:
    """`status` and both logs report the split, and neither node accepts anything from the other."""
    lose(hosts, "c1")
    for name in ("a1", "b1"):
        hosts.stop(name)
    for name in ("a1", "b1"):
        # In a partition, each would have seen the other go.
        (hosts.folder / name / "data" / QUORUM_LOST_NAME).write_text(str(time.time_ns()))
        hosts.run("region", "recover", *hosts.config(name), "--yes")
    for name in ("a1", "b1"):
        hosts.start(name)
    hosts.until(lambda nodes: all("two regions" in str(nodes[name]["warnings"]) for name in ("a1", "b1")))
    assert CALL_EVERY_S < WAIT_S_MAX
    for name, other in (("a1", "b1"), ("b1", "a1")):
        assert f"{other} was also recovered alone" in hosts.log(name)
    async with KeyClient.from_endpoints(hosts.endpoints) as client:
        for name in ("a1", "b1"):
            members = (await client.at(name).node_status()).members
            assert [member.node_id for member in members] == [name]


@pytest.mark.timeout(600)
@pytest.mark.nightly
def test_the_operator_is_asked_on_a_terminal(hosts: Hosts) -> None:
    """Any reply but `yes` changes nothing. Scripts get the same information as JSON."""
    for name in ("b1", "c1"):
        lose(hosts, name)
    hosts.stop("a1")
    assert answer(hosts, b"no\n") == 1
    done = subprocess.run(
        [sys.executable, "-m", "keycluster", "region", "recover", *hosts.config("a1"), "--json"],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=WAIT_S_MAX,
        check=False,
    )
    facts = json.loads(done.stdout)
    assert (done.returncode, facts["Recovered"], facts["EntriesMissing"]) == (1, False, 0)
    assert [member["Node"] for member in facts["Forgets"]] == ["b1", "c1"]
    assert answer(hosts, b"yes\n") == 0
    hosts.start("a1")
    hosts.until_serves("a1", "voter")


def answer(hosts: Hosts, text: bytes) -> int:
    """Types the reply at the terminal. Returns the command's exit status."""
    ours, theirs = pty.openpty()
    try:
        process = subprocess.Popen(
            [sys.executable, "-m", "keycluster", "region", "recover", *hosts.config("a1")],
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
        )
        os.write(ours, text)
        return process.wait(timeout=WAIT_S_MAX)
    finally:
        os.close(ours)
        os.close(theirs)
