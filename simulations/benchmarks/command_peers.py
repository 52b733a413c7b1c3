"""`keycluster test bench --peers`: times whole commands, beside Vault's command line, age and the AWS Encryption SDK.

age doesn't sign, so it is the peer for unsigned files, and the SDK for signed ones.
"""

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
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from keycluster import SyncKeyClient
from keycluster.simulations.benchmarks.processes import Region, region
from keycluster.simulations.benchmarks.servers import ServerFailed
from keycluster.simulations.benchmarks.vault import NAME, vault_cluster

AGE_INSTALL: Final = "apt install age"
SDK: Final = "AWS Encryption SDK"
SDK_INSTALL: Final = "pip install aws-encryption-sdk"
FILE_BYTES: Final = {"1 KiB": 1 << 10, "1 GiB": 1 << 30}
KEYCLUSTER: Final = (sys.executable, "-m", "keycluster")
_SDK_PROGRAM: Final = (sys.executable, "-m", "keycluster.simulations.benchmarks.encryption_sdk_peer")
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


@dataclass(frozen=True, slots=True)
class _FilePeer:
    name: str
    suite: str
    """Keycluster's suite that does the same work."""
    encrypt: Callable[[Path, Path], _Words]
    decrypt: Callable[[Path, Path], _Words]


def has_sdk() -> bool:
    return find_spec("aws_encryption_sdk") is not None


def find_age() -> str | None:
    return shutil.which("age")


def compare_commands(
    *, vault: str | None, age: str | None, sdk: bool, rounds: int, tell: Callable[[str], None]
) -> list[CommandComparison]:
    """Runs the jobs of those peers that are given. Raises `ServerFailed`."""
    with tempfile.TemporaryDirectory(prefix="keycluster-bench-") as name, region(Path(name, "region"), nodes=1) as ours:
        folder = Path(name)
        with SyncKeyClient.from_endpoints(ours.endpoints_file) as client:
            created = client.create_key().key_metadata
        key = created.key_id
        variables = {"HOME": name, "KEYCLUSTER_ENDPOINTS": str(ours.endpoints_file)}
        rows = []
        if vault is not None:
            with vault_cluster(vault, folder / "vault", nodes=1) as [node]:
                node.post("transit/keys/key")
                access = {"VAULT_ADDR": f"https://{node.address}", "VAULT_TOKEN": node.token, "VAULT_SKIP_VERIFY": "1"}
                rows += [_compare(job, variables | access, rounds, tell) for job in _vault_jobs(vault, key)]
        if age is not None:
            rows += [_compare(job, variables, rounds, tell) for job in _file_jobs(_age_peer(age, folder), key, folder)]
        if sdk:
            jobs = _file_jobs(_sdk_peer(str(created.arn)), key, folder)
            rows += [_compare(job, variables | _aws_variables(ours), rounds, tell) for job in jobs]
        return rows


def _vault_jobs(vault: str, key: str) -> Iterator[_Job]:
    encrypt = [vault, "write", "transit/encrypt/key", "plaintext=c2VjcmV0"]
    yield _Job("data encrypt", ["data", "encrypt", "--key", key], NAME, encrypt)
    yield _Job("key describe", ["key", "describe", key], NAME, [vault, "read", "transit/keys/key"])
    yield _Job("status", ["status"], NAME, [vault, "status"])


def _age_peer(age: str, folder: Path) -> _FilePeer:
    _run([Path(age).with_name("age-keygen"), "-o", identity := folder / "identity"], {})
    return _FilePeer(
        "age",
        "unsigned",
        encrypt=lambda source, sink: [age, "-e", "-i", identity, "-o", sink, source],
        decrypt=lambda source, sink: [age, "-d", "-i", identity, "-o", sink, source],
    )


def _sdk_peer(key_arn: str) -> _FilePeer:
    return _FilePeer(
        SDK,
        "signed",
        encrypt=lambda source, sink: [*_SDK_PROGRAM, "encrypt", key_arn, source, sink],
        decrypt=lambda source, sink: [*_SDK_PROGRAM, "decrypt", key_arn, source, sink],
    )


def _aws_variables(running: Region) -> dict[str, str]:
    endpoints = running.endpoints()
    return {
        "AWS_ACCESS_KEY_ID": endpoints["access_key_id"],
        "AWS_SECRET_ACCESS_KEY": endpoints["secret_access_key"],
        "AWS_ENDPOINT_URL": running.first_node()["aws"],
        "AWS_EC2_METADATA_DISABLED": "true",
    }


def _file_jobs(peer: _FilePeer, key: str, folder: Path) -> Iterator[_Job]:
    files = plain, ours, theirs, opened = [folder / name for name in ("plain", "ours", "theirs", "out")]
    for size_name, size in FILE_BYTES.items():
        if shutil.disk_usage(folder).free < 5 * size:
            raise ServerFailed(f"files of {size_name} need five times that space in {folder.parent}: set TMPDIR")
        part = os.urandom(min(size, _PART_BYTES))
        with plain.open("wb") as file:
            file.writelines(part for _ in range(size // len(part)))
        label = f"{peer.suite}, {size_name}"
        encrypt: _Words = ["data", "encrypt-file", "--key", key, "--suite", peer.suite, plain, ours]
        yield _Job(f"encrypt-file, {label}", encrypt, peer.name, peer.encrypt(plain, theirs), (ours, theirs))
        decrypt: _Words = ["data", "decrypt-file", ours, opened]
        yield _Job(f"decrypt-file, {label}", decrypt, peer.name, peer.decrypt(theirs, opened), (opened, opened))
        for path in files:
            path.unlink()


def _compare(job: _Job, variables: Mapping[str, str], rounds: int, tell: Callable[[str], None]) -> CommandComparison:
    def cost(side: int, command: _Words) -> Cost:
        if job.outputs:
            job.outputs[side].unlink(missing_ok=True)
            os.sync()  # A peer leaves its output to the kernel, which would write it during the next run.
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
