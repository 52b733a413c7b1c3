"""Slow work: accounts share the threads, and no result leaves that the state no longer allows."""

import pytest
import trio
import trio.testing

from keycluster.cluster.schema.keys.records import KeyState
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import ThrottlingException
from keycluster.cluster.wire.frames import encode_requests
from keycluster.node.common.system.helpers import RealHelpers
from keycluster.node.kms.serving.api.slow_work import LINE_MAX, REST_SECONDS_MAX, THREADS_MAX, SlowWorkPool
from keycluster.node.kms.serving.framework.slow import Cost, NotComputedYet
from keycluster.simulations.region.environment.helpers import SimHelpers
from tests.support.node.kms.serving.api.region import ServingRegion


def a_second(cost: Cost = Cost.SECONDS) -> NotComputedYet:
    async def work(_helpers) -> None:
        await trio.sleep(1)

    return NotComputedYet("work", cost, work)


@pytest.mark.parametrize(
    ("busy", "account", "cost", "done_at"),
    [("a", "z", Cost.SECONDS, 1), ("abcd", "z", Cost.SECONDS, 3), ("abcd", "a", Cost.MILLISECONDS, 1)],
)
async def test_work_waits_for_one_turn_of_each_busy_account_at_most(
    autojump_clock, busy, account, cost, done_at
) -> None:
    slow = SlowWorkPool(SimHelpers())
    async with trio.open_nursery() as nursery:
        for each in busy * LINE_MAX[Cost.SECONDS]:
            nursery.start_soon(slow.run, each, a_second())
        await trio.testing.wait_all_tasks_blocked()
        await slow.run(account, a_second(cost))
        assert trio.current_time() == done_at


@pytest.mark.parametrize(
    ("cores", "share", "cost"), [(1, 1, Cost.MILLISECONDS), (4, 3, Cost.SECONDS), (99, THREADS_MAX - 1, Cost.SECONDS)]
)
async def test_a_full_line_throttles_until_its_callers_have_gone(autojump_clock, cores, share, cost) -> None:
    helpers = SimHelpers()
    helpers.cores = cores
    slow = SlowWorkPool(helpers)
    async with trio.open_nursery() as nursery:
        for _ in range(share * LINE_MAX[cost]):
            nursery.start_soon(slow.run, "a", a_second(cost))
        await trio.testing.wait_all_tasks_blocked()
        with pytest.raises(ThrottlingException):
            await slow.run("a", a_second(cost))
        nursery.cancel_scope.cancel()
    await slow.run("a", a_second(cost))
    assert trio.current_time() == 1


async def signing_key(region: ServingRegion) -> str:
    made = await region.perform("CreateKey", wire.CreateKeyRequest(key_spec="ECC_NIST_P384", key_usage="SIGN_VERIFY"))
    return made.response.key_metadata.key_id


@pytest.mark.parametrize(
    ("spec", "algorithm", "size", "threads"),
    [
        ("ECC_NIST_P384", "ECDSA_SHA_384", 1, 0),
        ("ECC_NIST_P384", "ECDSA_SHA_384", 20, 20),
        ("RSA_3072", "RSASSA_PSS_SHA_256", 1, 1),
    ],
)
async def test_only_a_lone_and_brief_signature_runs_on_the_loop(monkeypatch, spec, algorithm, size, threads) -> None:
    region, jobs = ServingRegion(), []
    made = await region.perform("CreateKey", wire.CreateKeyRequest(key_spec=spec, key_usage="SIGN_VERIFY"))
    asked = wire.SignRequest(key_id=made.response.key_metadata.key_id, message=b"x", signing_algorithm=algorithm)
    compute = RealHelpers.compute
    monkeypatch.setattr(RealHelpers, "compute", lambda *given, **named: jobs.append(1) or compute(*given, **named))
    async with region.native() as client:
        await client.send(encode_requests([client.request("Sign", asked) for _ in range(size)]))
        assert not any(reply.failed for reply in (await client.replies(size)).values())
    assert len(jobs) == threads


def meanwhile(monkeypatch, happen) -> None:
    """Lets something happen while the next thread computes."""
    real = RealHelpers.compute

    async def compute(self, work):
        result = await real(self, work)
        monkeypatch.setattr(RealHelpers, "compute", real)
        await happen()
        return result

    monkeypatch.setattr(RealHelpers, "compute", compute)


@pytest.mark.parametrize(
    ("change", "code"),
    [
        (lambda region, key: region.change_key(key, state=KeyState.DISABLED), "DisabledException"),
        (lambda region, key: region.change_access_key(active=False), "UnrecognizedClientException"),
        (lambda region, key: setattr(region.consensus, "may_serve", lambda: False), "KeyUnavailableException"),
    ],
)
async def test_a_signature_stays_here_if_key_caller_or_lease_ended_meanwhile(monkeypatch, change, code) -> None:
    key = await signing_key(region := ServingRegion())

    async def happen() -> None:
        change(region, key)

    meanwhile(monkeypatch, happen)
    answer = await region.perform("Sign", wire.SignRequest(key_id=key, message=b"x", signing_algorithm="ECDSA_SHA_384"))
    assert (answer.response, answer.error.code) == (None, code)


async def test_a_signature_is_of_the_key_that_its_answer_names_though_the_alias_moved(monkeypatch) -> None:
    region = ServingRegion()
    first, second = await signing_key(region), await signing_key(region)
    await region.perform("CreateAlias", wire.CreateAliasRequest(alias_name="alias/a", target_key_id=first))
    moved = wire.UpdateAliasRequest(alias_name="alias/a", target_key_id=second)
    meanwhile(monkeypatch, lambda: region.perform("UpdateAlias", moved))
    asked = {"message": b"x", "signing_algorithm": "ECDSA_SHA_384"}
    signed = (await region.perform("Sign", wire.SignRequest(key_id="alias/a", **asked))).response
    assert signed.key_id.endswith(second)
    assert (
        await region.perform("Verify", wire.VerifyRequest(key_id=second, signature=signed.signature, **asked))
    ).response


async def test_jobs_that_hold_the_gil_share_one_thread_that_rests(autojump_clock) -> None:
    pool, start = SlowWorkPool(SimHelpers()), trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pool.run, "one", a_second(Cost.POLICIES))
        nursery.start_soon(pool.run, "other", a_second(Cost.ANALYSIS))
    assert trio.current_time() - start == pytest.approx(2 + REST_SECONDS_MAX)
