"""`keycluster test bench --peers`: times whole commands, beside Vault's command line and beside age."""

import os
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Final

from keycluster import SyncKeyClient
from keycluster.simulations.benchmarks.processes import region
from keycluster.simulations.benchmarks.servers import ServerFailed
from keycluster.simulations.benchmarks.vault import NAME, vault_cluster

AGE_INSTALL: Final = "apt install age"
FILE_BYTES: Final = {"1 KiB": 1 << 10, "1 GiB": 1 << 30}
KEYCLUSTER: Final = (sys.executable, "-m", "keycluster")
_PART_BYTES: Final = 1 << 20

type _Words = Sequence[str | Path]


@dataclass(frozen=True, slots=True)
class Cost:
    """The wall time and CPU time of one run of a command."""

    wall_s: float
    processor_s: float


@dataclass(frozen=True, slots=True)
class CommandComparison:
    """The results of one job, as medians over all rounds."""

    job: str
    keycluster: Cost
    peer: str
    peer_cost: Cost
    ratio: float
    """The peer's wall time divided by Keycluster's in the same round."""


@dataclass(frozen=True, slots=True)
class _Job:
    name: str
    ours: _Words
    peer: str
    theirs: _Words
    outputs: Sequence[Path] = ()
    """Ours and the peer's. They are deleted before each run, so that none pays for the previous one."""


def find_age() -> str | None:
    return shutil.which("age")


def compare_commands(
    *, vault: str | None, age: str | None, rounds: int, tell: Callable[[str], None]
) -> list[CommandComparison]:
    """Runs the jobs of those peers whose programs are given. Raises `ServerFailed`."""
    with tempfile.TemporaryDirectory(prefix="keycluster-bench-") as name, region(Path(name, "region"), nodes=1) as ours:
        folder = Path(name)
        with SyncKeyClient.from_endpoints(ours.endpoints_file) as client:
            key = client.create_key().key_metadata.key_id
        variables = {"HOME": name, "KEYCLUSTER_ENDPOINTS": str(ours.endpoints_file)}
        rows = []
        if vault is not None:
            with vault_cluster(vault, folder / "vault", nodes=1) as [node]:
                node.post("transit/keys/key")
                access = {"VAULT_ADDR": f"https://{node.address}", "VAULT_TOKEN": node.token, "VAULT_SKIP_VERIFY": "1"}
                rows += [_compare(job, variables | access, rounds, tell) for job in _vault_jobs(vault, key)]
        if age is not None:
            rows += [_compare(job, variables, rounds, tell) for job in _age_jobs(age, key, folder)]
        return rows


def _vault_jobs(vault: str, key: str) -> Iterator[_Job]:
    encrypt = [vault, "write", "transit/encrypt/key", "plaintext=c2VjcmV0"]
    yield _Job("data encrypt", ["data", "encrypt", "--key", key], NAME, encrypt)
    yield _Job("key describe", ["key", "describe", key], NAME, [vault, "read", "transit/keys/key"])
    yield _Job("status", ["status"], NAME, [vault, "status"])


def _age_jobs(age: str, key: str, folder: Path) -> Iterator[_Job]:
    identity, plain, ours, theirs, opened = (folder / name for name in ("identity", "plain", "ours", "theirs", "out"))
    _run([Path(age).with_name("age-keygen"), "-o", identity], {})
    for label, size in FILE_BYTES.items():
        if shutil.disk_usage(folder).free < 5 * size:
            raise ServerFailed(f"files of {label} need five times that space in {folder.parent}: set TMPDIR")
        part = os.urandom(min(size, _PART_BYTES))
        with plain.open("wb") as file:
            file.writelines(part for _ in range(size // len(part)))
        encrypt: _Words = ["data", "encrypt-file", "--key", key, plain, ours]
        yield _Job(
            f"encrypt-file, {label}", encrypt, "age", [age, "-e", "-i", identity, "-o", theirs, plain], (ours, theirs)
        )
        decrypt: _Words = [age, "-d", "-i", identity, "-o", opened, theirs]
        yield _Job(f"decrypt-file, {label}", ["data", "decrypt-file", ours, opened], "age", decrypt, (opened, opened))


def _compare(job: _Job, variables: Mapping[str, str], rounds: int, tell: Callable[[str], None]) -> CommandComparison:
    def cost(side: int, command: _Words) -> Cost:
        if job.outputs:
            job.outputs[side].unlink(missing_ok=True)
            os.sync()  # age leaves its output to the kernel, which would write it during the next run.
        return _run(command, variables)

    tell(job.name)
    # The first round fills the caches of bytecode and files.
    _, *pairs = [(cost(0, [*KEYCLUSTER, *job.ours]), cost(1, job.theirs)) for _ in range(1 + rounds)]
    ours, theirs = (
        Cost(*map(statistics.median, zip(*map(astuple, side), strict=True))) for side in zip(*pairs, strict=True)
    )
    ratio = statistics.median(second.wall_s / first.wall_s for first, second in pairs)
    return CommandComparison(job.name, ours, job.peer, theirs, ratio)


def _run(command: _Words, variables: Mapping[str, str]) -> Cost:
    used, began = _children_seconds(), time.perf_counter()
    done = subprocess.run(command, env=variables, input=b"secret", capture_output=True, check=False)  # noqa: S603
    cost = Cost(time.perf_counter() - began, _children_seconds() - used)
    if done.returncode:
        raise ServerFailed(f"{Path(command[0]).name} failed: {done.stderr.decode(errors='replace')[:200]!r}")
    return cost


def _children_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
