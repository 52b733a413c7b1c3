"""`make demo`: shows the main features on real processes in under a minute.

Starts a region in three AZs, creates keys, and uses them on different nodes with `KeyClient` and boto3. Then it
envelope-encrypts a 64 MiB file and kills the leader halfway. The summary shows any failed calls and how long writes
paused, and the audit trail shows who used the key. Finally it uses a key in dedicated HSMs while first one HSM and then
the other is killed. All files are in a temporary directory, which is removed at the end.
"""

import hashlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import trio
from rich.console import Console
from rich.panel import Panel
from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TransferSpeedColumn
from rich.table import Table
lazy import boto3

from keycluster import KeyClient, errors
from keycluster.cli.common.trail_files import ReadProgress
from keycluster.cli.dev.directory import OBJECTS
from keycluster.cluster.command_failure import INTERRUPTED
from keycluster.trail.reading.files import list_files
from keycluster.trail.reading.query import Query, search
from keycluster.trail.reading.sources import DirectorySource
from keycluster.trail.reading.time_order import MatchedRecord

REGION = "us-east-1"
FILE_BYTES = 64 * 1024 * 1024
KILL_AT = 0.5  # The fraction of the file after which the leader is killed.
START_S_MAX = 60.0
RECOVER_S_MAX = 10.0
DELIVER_S_MAX = 30.0
CONTEXT = {"purpose": "demo"}

console = Console(highlight=False)


@dataclass
class Load:
    """A steady stream of calls, with its statistics."""

    calls: int = 0
    failed: list[str] = field(default_factory=list)
    slowest_s: float = 0.0

    async def run(self, call: Callable[[], Awaitable[Any]], pause_s: float) -> None:
        while True:
            began = trio.current_time()
            try:
                await call()
            except (errors.KmsError, errors.KeyClientError) as error:
                self.failed.append(f"{type(error).__name__}: {error}")
            self.calls += 1
            self.slowest_s = max(self.slowest_s, trio.current_time() - began)
            await trio.sleep(pause_s)


def main() -> int:
    """Runs the demo. Returns the exit status."""
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="keycluster-demo-") as folder:
        console.print("[bold]Keycluster[/bold]  starting a new region with three AZs on this machine\n")
        complaints = Path(folder) / "complaints"  # Keeps the message about the killed leader off the progress bar.
        with complaints.open("wb") as stderr:
            region = subprocess.Popen(
                [sys.executable, "-m", "keycluster", "dev", "--dir", folder, "--regions", REGION, "--hsm", "2"],
                stdout=subprocess.DEVNULL,
                stderr=stderr,
                start_new_session=True,
            )
        try:
            endpoints = _wait_for_region(Path(folder) / "endpoints.json", region, complaints)
            _done(f"three nodes are serving, in {', '.join(node['az'] for node in endpoints['nodes'])}", began)
            console.print("    and two HSM nodes of one tenant")
            trio.run(_demonstrate, Path(folder), endpoints)
        finally:
            region.send_signal(signal.SIGTERM)
            region.wait(timeout=20)
    console.print(f"\n[dim]The demo took {time.monotonic() - began:.0f} s.[/dim]")
    return 0


def _wait_for_region(path: Path, region: subprocess.Popen[bytes], complaints: Path) -> dict[str, Any]:
    deadline = time.monotonic() + START_S_MAX
    while not path.exists():
        if region.poll() is not None or time.monotonic() > deadline:
            raise SystemExit(f"the region did not start: {complaints.read_text().strip()}")
        time.sleep(0.05)
    content = json.loads(path.read_text())
    return {**content, "nodes": content["regions"][REGION]["nodes"]}


def _done(text: str, began: float) -> None:
    console.print(f"  [green]✓[/green] {text} [dim]({(time.monotonic() - began) * 1000:,.0f} ms)[/dim]")


async def _demonstrate(folder: Path, endpoints: dict[str, Any]) -> None:
    path = folder / "endpoints.json"
    async with KeyClient.from_endpoints(path, region=REGION) as client:
        began = time.monotonic()
        key = (await client.create_key(description="demo")).key_metadata.key_id
        await client.create_alias(alias_name="alias/demo", target_key_id=key)
        _done(f"created a key with the alias alias/demo: {key}", began)
        await _use_at_each_node(client, endpoints)
        await trio.to_thread.run_sync(_use_boto3, endpoints)
        await _file_with_a_dead_leader(client, folder, endpoints, key)
        await _lose_both_hsms(client, endpoints["hsm"])


async def _use_at_each_node(client: KeyClient, endpoints: dict[str, Any]) -> None:
    began = time.monotonic()
    names = [node["id"] for node in endpoints["nodes"]]
    ciphertexts = []
    for name in names:
        sealed = await client.at(name).encrypt(
            key_id="alias/demo", plaintext=f"from {name}".encode(), encryption_context=CONTEXT
        )
        ciphertexts.append(sealed.ciphertext_blob)
    for name, ciphertext in zip(names[1:] + names[:1], ciphertexts, strict=True):
        await client.at(name).decrypt(ciphertext_blob=ciphertext, encryption_context=CONTEXT)
    _done(f"encrypted on {', '.join(names)}, and decrypted each ciphertext on another node", began)


def _use_boto3(endpoints: dict[str, Any]) -> None:
    began = time.monotonic()
    first, second = (
        boto3.client(
            "kms",
            region_name=REGION,
            endpoint_url=node["aws"],
            aws_access_key_id=endpoints["access_key_id"],
            aws_secret_access_key=endpoints["secret_access_key"],
        )
        for node in endpoints["nodes"][:2]
    )
    blob = first.encrypt(KeyId="alias/demo", Plaintext=b"from boto3", EncryptionContext=CONTEXT)["CiphertextBlob"]
    if second.decrypt(CiphertextBlob=blob, EncryptionContext=CONTEXT)["Plaintext"] != b"from boto3":
        raise SystemExit("boto3 returned the wrong plaintext")
    _done("encrypted and decrypted with unmodified boto3 (Signature Version 4)", began)


async def _leader(client: KeyClient) -> str:
    with trio.fail_after(RECOVER_S_MAX):
        while (leader := (await client.node_status()).leader) is None:
            await trio.sleep(0.05)
    return leader


async def _file_with_a_dead_leader(client: KeyClient, folder: Path, endpoints: dict[str, Any], key: str) -> None:
    source, sealed, opened = folder / "file", folder / "file.enc", folder / "file.dec"
    await trio.to_thread.run_sync(lambda: source.write_bytes(os.urandom(FILE_BYTES)))
    writes, uses = Load(), Load()
    count = iter(range(1_000_000_000))
    async with trio.open_nursery() as load:
        load.start_soon(
            writes.run,
            lambda: client.update_key_description(key_id=key, description=f"write {next(count)}"),
            0.0,
        )
        load.start_soon(uses.run, lambda: client.encrypt(key_id=key, plaintext=b"x" * 1024), 0.005)
        leader, killed_at = await _encrypt_and_kill(client, source, sealed, endpoints)
        await _wait_until_writes_go_on(writes, killed_at)
        with opened.open("wb") as sink, sealed.open("rb") as encrypted:
            await client.decrypt_stream(encrypted, sink)
        load.cancel_scope.cancel()
    same = await trio.to_thread.run_sync(lambda: _digest(source) == _digest(opened))
    successor = await _leader(client)
    _summary(leader, successor, writes, uses, same=same)
    await _who_used(client, folder, {node["id"] for node in endpoints["nodes"]}, leader, key)


async def _encrypt_and_kill(
    client: KeyClient, source: Path, sealed: Path, endpoints: dict[str, Any]
) -> tuple[str, float]:
    leader = await _leader(client)
    pid = next(node["pid"] for node in endpoints["nodes"] if node["id"] == leader)
    killed_at: list[float] = []
    columns = (TextColumn("  {task.description}"), BarColumn(), DownloadColumn(), TransferSpeedColumn())
    with Progress(*columns, console=console) as bar, source.open("rb") as plain, sealed.open("wb") as sink:
        task = bar.add_task("envelope-encrypting a file", total=FILE_BYTES)

        def progress(done: int) -> None:
            bar.update(task, completed=done)
            if not killed_at and done >= FILE_BYTES * KILL_AT:
                os.kill(pid, signal.SIGKILL)
                killed_at.append(time.monotonic())
                bar.console.print(f"  [red]✗[/red] killed the leader {leader} (SIGKILL) halfway through")

        await client.encrypt_stream(plain, sink, key_id="alias/demo", encryption_context=CONTEXT, progress=progress)
    return str(leader), killed_at[0]


async def _wait_until_writes_go_on(writes: Load, killed_at: float) -> None:
    """Waits until writes that began after the kill have returned."""
    enough = writes.calls + 20
    with trio.fail_after(RECOVER_S_MAX):
        while writes.calls < enough:
            await trio.sleep(0.01)
    _done("writes continue under a new leader, while the old one stays down", killed_at)


def _digest(path: Path) -> bytes:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def _summary(leader: str, successor: str | None, writes: Load, uses: Load, *, same: bool) -> None:
    failed = writes.failed + uses.failed
    table = Table.grid(padding=(0, 2))
    for name, value in (
        ("leader", f"{leader} was killed, {successor} took over"),
        ("writes", f"{writes.calls:,} calls, {len(writes.failed)} failed; the longest took {writes.slowest_s:.2f} s"),
        ("encrypts", f"{uses.calls:,} calls, {len(uses.failed)} failed; the longest took {uses.slowest_s:.2f} s"),
        ("file", "64 MiB encrypted and decrypted, " + ("the same bytes" if same else "NOT the same bytes")),
        ("failed", "nothing" if not failed else f"{len(failed)} calls, the first: {failed[0]}"),
    ):
        table.add_row(f"[bold]{name}[/bold]", value)
    ok = same and not failed
    console.print()
    console.print(Panel(table, title="what happened", border_style="green" if ok else "red", expand=False))
    if not ok:
        raise SystemExit(1)


async def _who_used(client: KeyClient, folder: Path, nodes: set[str], killed: str, key: str) -> None:
    """Counts the calls with the key in the files that the nodes deliver."""
    alive = nodes - {killed}
    for name in alive:  # Records are delivered in order, so this call's record marks the end of each node's trail.
        await client.at(name).get_key_rotation_status(key_id=key)
    with console.status("waiting for the nodes to deliver their audit records"), trio.fail_after(DELIVER_S_MAX):
        while len(_last_of(records := await trio.to_thread.run_sync(_records, folder / OBJECTS, key))) < len(alive):
            await trio.sleep(0.5)
    calls = Counter((one.event.user_identity.access_key_id, one.event.event_name) for one in records)
    table = Table.grid(padding=(0, 2))
    for (caller, operation), count in calls.most_common():
        table.add_row(caller, f"[bold]{operation}[/bold]", f"{count:,} call{'s' * (count > 1)}")
    console.print(Panel(table, title="who used the key, from the audit trail", expand=False))
    console.print(f"[dim]{killed} still has its last records on disk, and delivers them when it restarts.[/dim]")


def _records(objects: Path, key: str) -> list[MatchedRecord]:
    reading = ReadProgress(lambda _done: None)
    return list(search(list_files([DirectorySource(objects)]), Query(key=key), newest_first=True, reporter=reading))


def _last_of(records: list[MatchedRecord]) -> set[str]:
    """Returns the node incarnations whose marker call has been delivered."""
    return {one.event.chain.incarnation for one in records if one.event.event_name == "GetKeyRotationStatus"}


async def _lose_both_hsms(client: KeyClient, hsm: dict[str, Any]) -> None:
    """Shows that a key in a custom key store survives the loss of one HSM, and is unusable without both."""
    console.print()
    began = time.monotonic()
    created = await client.create_key(origin="AWS_CLOUDHSM", custom_key_store_id=hsm["custom_key_store_id"])
    key = created.key_metadata.key_id
    sealed = (await client.encrypt(key_id=key, plaintext=b"for the tenant alone")).ciphertext_blob
    _done(f"created a key in the HSMs: {key}", began)
    first, second = hsm["nodes"]
    _kill_hsm(first)
    began = time.monotonic()
    if (await client.decrypt(ciphertext_blob=sealed)).plaintext != b"for the tenant alone":
        raise SystemExit("the other HSM returned the wrong plaintext")
    _done(f"{second['id']} has a replica of the key, and decrypts", began)
    _kill_hsm(second)
    began = time.monotonic()
    try:
        await client.decrypt(ciphertext_blob=sealed)
    except errors.KMSInvalidStateException as refusal:
        _done(f"refused: {refusal}", began)
    else:
        raise SystemExit("the key was usable although both HSMs were down")


def _kill_hsm(node: dict[str, Any]) -> None:
    os.kill(node["pid"], signal.SIGKILL)
    console.print(f"  [red]✗[/red] killed {node['id']} in {node['az']} (SIGKILL)")


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
    except BaseExceptionGroup as group:  # A nursery wraps Ctrl-C too.
        if group.split(KeyboardInterrupt)[1] is not None:
            raise
        sys.exit(INTERRUPTED)
