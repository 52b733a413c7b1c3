"""Sends AssumeRoleWithWebIdentity calls at the same instant with boto3, as pods do when many start together.

Each pod is a thread with its own client, token and TLS connection. It waits at a barrier with its request ready to
send. The pods are divided among several processes, which run on the upper half of the machine's cores.
"""

import multiprocessing
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import boto3
from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from tests.support.region.dev_region import REGION, DevRegion

PROCESSES = 4
READY_S_MAX = 120.0


@dataclass(slots=True)
class BurstPod:
    endpoint: str
    token: str
    seconds: float = 0.0
    """The time from the start of the burst to the call's outcome."""
    access_key_id: str = ""
    """Empty if the call failed."""
    failed_attempts: list[str] = field(default_factory=list)
    """The error code of each failed attempt."""


def avoid_cores_of_pods() -> None:
    """Keeps this process from waiting for a core behind a thousand threads."""
    os.setsid()  # Linux's autogroups give the processes of one session a single share of the CPU.
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, cores[: max(1, len(cores) // 2)])


def failed_attempts(pods: list[BurstPod]) -> Counter[str]:
    return Counter(code for pod in pods for code in pod.failed_attempts)


@contextmanager
def ready_pods(
    region: DevRegion, role: str, tokens: list[str], retry_mode: str
) -> Iterator[Callable[[], list[BurstPod]]]:
    """Prepares a pod for each token, spread over the nodes. Yields a function that starts them and waits for them."""
    nodes, context = region.nodes(), multiprocessing.get_context("fork")
    pods = [BurstPod(nodes[number % len(nodes)].aws, token) for number, token in enumerate(tokens)]
    barrier = context.Barrier(PROCESSES + 1, timeout=READY_S_MAX)
    with ProcessPoolExecutor(PROCESSES, context, initializer=_inherit, initargs=(barrier,)) as pool:
        shares = [
            pool.submit(_run_pods, pods[number::PROCESSES], role, region.read()["ca_file"], retry_mode)
            for number in range(PROCESSES)
        ]

        def start() -> list[BurstPod]:
            barrier.wait()
            return [pod for share in shares for pod in share.result()]

        try:
            barrier.wait()
            yield start
        finally:
            barrier.abort()


_barrier: Any = None


def _inherit(barrier: Any) -> None:
    global _barrier  # noqa: PLW0603  # A barrier can't be an argument of a pool's job.
    _barrier = barrier


def _run_pods(pods: list[BurstPod], role: str, ca_file: str, retry_mode: str) -> list[BurstPod]:
    session, began = boto3.Session(), 0.0
    config = Config(signature_version=UNSIGNED, retries={"mode": retry_mode})

    def wait_for_start() -> None:
        nonlocal began
        _barrier.wait()  # All processes are ready.
        _barrier.wait()
        began = time.monotonic()

    ready = threading.Barrier(len(pods), action=wait_for_start, timeout=READY_S_MAX)

    def run(pod: BurstPod, client: Any) -> None:
        def before_send(**_: Any) -> None:
            if not pod.failed_attempts:
                ready.wait()

        def after_attempt(exception: Exception | None, parsed_response: dict[str, Any] | None, **_: Any) -> None:
            if exception is not None:
                pod.failed_attempts.append(type(exception).__name__)
            elif parsed_response and "Error" in parsed_response:
                pod.failed_attempts.append(parsed_response["Error"]["Code"])

        client.meta.events.register("before-send", before_send)
        client.meta.events.register("response-received", after_attempt)
        with suppress(BotoCoreError, ClientError):
            assumed = client.assume_role_with_web_identity(
                RoleArn=role, RoleSessionName="pod", WebIdentityToken=pod.token
            )
            pod.access_key_id = assumed["Credentials"]["AccessKeyId"]
        pod.seconds = time.monotonic() - began

    clients = [session.client("sts", REGION, endpoint_url=pod.endpoint, verify=ca_file, config=config) for pod in pods]
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, cores[len(cores) // 2 :])
    # Each thread that waits for the GIL wakes up once per interval. At the default 5 ms, that alone fills the core.
    sys.setswitchinterval(1.0)
    with ThreadPoolExecutor(len(pods)) as threads:
        list(threads.map(run, pods, clients))
    for client in clients:  # Not earlier: an SDK keeps its connection open.
        client.close()
    return pods
