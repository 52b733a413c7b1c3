"""Another account's forbidden key is indistinguishable from a missing key, by message and by timing.

These are real calls to a real node. KEYCLUSTER_TESTS=full makes more of them, which detects smaller differences.
"""

import json
import math
import random
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from keycluster import KeyClient, errors
from keycluster.cluster.crypto.blob import RANDOM_BYTES, BlobKey
from keycluster.cluster.crypto.encryption_context import canonical_context
from keycluster.cluster.types import KeyId
from tests.support.region.dev_region import REGION, DevRegion, dev_region, rounds

STRANGER = "222222222222"
ROOT = f"arn:aws:iam::{STRANGER}:root"
CALLS = rounds(1_500, 100)
"""Calls for each key, whether it exists or not."""
AT_ONCE = 16
DEVIATIONS_MAX = 4.5
"""Limit on the test statistic, in standard deviations. Chance exceeds it in seven runs in a million."""
ABSENT = KeyId("11111111-2222-4333-8444-555555555555")


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1") as running:
        yield running


async def make_keys(owner: KeyClient) -> dict[str, str]:
    """Returns the ARNs of three keys that the other account can't use: unshared, with a policy, and with a grant."""
    default = (await owner.create_key()).key_metadata.arn or ""
    account = default.split(":")[4]
    statements = [
        {"Effect": "Allow", "Principal": {"AWS": account}, "Action": "kms:*", "Resource": "*"},
        {"Effect": "Allow", "Principal": {"AWS": STRANGER}, "Action": "kms:DescribeKey", "Resource": "*"},
    ]
    policy = json.dumps({"Version": "2012-10-17", "Statement": statements})
    with trio.fail_after(30):
        while True:  # A new region accepts such policies once its node has reported its release.
            try:
                described = (await owner.create_key(policy=policy)).key_metadata.arn or ""
                break
            except errors.UnsupportedOperationException:
                await trio.sleep(0.1)
    granted = (await owner.create_key()).key_metadata.arn or ""
    await owner.create_grant(key_id=granted, grantee_principal=ROOT, operations=["DescribeKey"])
    return {"not shared": default, "shared by its policy": described, "shared by a grant": granted}


async def refused(call: Any, times: list[float], texts: set[str]) -> None:
    began = trio.current_time()
    with pytest.raises(errors.AccessDeniedException) as refusal:
        await call()
    times.append(trio.current_time() - began)
    texts.add(str(refusal.value))


async def measure(calls: dict[str, Any]) -> tuple[dict[str, list[float]], set[str]]:
    """Makes the calls in random order. Returns each one's latencies, and the error messages."""
    times: dict[str, list[float]] = {name: [] for name in calls}
    texts: set[str] = set()
    drawn = [name for name in calls for _ in range(CALLS)]
    random.Random(1).shuffle(drawn)

    async def work() -> None:
        while drawn:
            name = drawn.pop()
            await refused(calls[name], times[name], texts)

    async with trio.open_nursery() as nursery:
        for _ in range(AT_ONCE):
            nursery.start_soon(work)
    return times, texts


def deviations(some: list[float], others: list[float]) -> float:
    """Returns the difference between two samples of latencies, in standard deviations.

    This is the Mann-Whitney rank-sum test, which assumes no particular distribution.
    """
    ranked = sorted([(time, 1) for time in some] + [(time, 0) for time in others])
    ranks = sum(rank for rank, (_, is_one) in enumerate(ranked, 1) if is_one)
    n, m = len(some), len(others)
    return (ranks - n * (n + m + 1) / 2) / math.sqrt(n * m * (n + m + 1) / 12)


def forged(key_id: KeyId) -> bytes:
    return BlobKey(key_id, bytes(16), bytes(32)).encrypt(b"a secret", canonical_context(None), bytes(RANDOM_BYTES))


async def test_a_key_that_isnt_allowed_looks_like_one_that_isnt_there(region: DevRegion, tmp_path: Path) -> None:
    """That holds whether the key is named by its ARN, an alias's ARN, or a ciphertext blob."""
    file = tmp_path / "stranger.json"
    at_region = ("--endpoints", str(region.endpoints_file))
    made = region.command("access-key", "create", *at_region, "--account", STRANGER, "--save", str(file))
    assert made.returncode == 0, made.stderr
    async with (
        KeyClient.from_endpoints(region.endpoints_file) as owner,
        KeyClient.from_endpoints(file) as stranger,
    ):
        arns = await make_keys(owner)
        account = arns["not shared"].split(":")[4]
        here = f"arn:aws:kms:{REGION}:{account}"
        await owner.create_alias(alias_name="alias/hidden", target_key_id=arns["not shared"])
        blobs = {
            name: (await owner.encrypt(key_id=arn, plaintext=b"a secret")).ciphertext_blob for name, arn in arns.items()
        }
        encrypt = partial(stranger.encrypt, plaintext=b"a secret")
        grant = partial(stranger.create_grant, grantee_principal=ROOT, operations=["Encrypt"])
        kinds = {
            "by ARN": {
                "absent": partial(encrypt, key_id=f"{here}:key/{ABSENT}"),
                **{name: partial(encrypt, key_id=arn) for name, arn in arns.items()},
            },
            "by an alias's ARN": {
                "absent": partial(encrypt, key_id=f"{here}:alias/absent"),
                "not shared": partial(encrypt, key_id=f"{here}:alias/hidden"),
            },
            "by ARN, for a change": {
                "absent": partial(grant, key_id=f"{here}:key/{ABSENT}"),
                **{name: partial(grant, key_id=arn) for name, arn in arns.items()},
            },
            "by a blob": {
                "absent": partial(stranger.decrypt, ciphertext_blob=forged(ABSENT)),
                **{name: partial(stranger.decrypt, ciphertext_blob=blob) for name, blob in blobs.items()},
            },
        }
        for kind, calls in kinds.items():
            times, texts = await measure(calls)
            assert len(texts) == 1, texts
            absent = times.pop("absent")
            for name, taken in times.items():
                off = deviations(taken, absent)
                print(f"{kind}, {name}: {CALLS} calls, {off:+.1f} standard deviations")
                assert abs(off) < DEVIATIONS_MAX
