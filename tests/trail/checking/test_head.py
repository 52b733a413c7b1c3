"""The output of `keycluster audit head` is accepted by `audit verify --head`."""

import io
import shutil
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from keycluster import KeyClient
from keycluster.cli.audit import verify
from keycluster.cli.main import main
from keycluster.cluster.types import RunningTime
from keycluster.cluster.wire import admin
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext
from keycluster.node.kms.serving.registry import OPERATOR_HANDLERS
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT, REGION
from tests.support.node.kms.audit.digests.signed_region import HOUR_S, SignedRegion
from tests.support.trail.checking.small_trail import SmallTrail, digests


async def heads(region: SignedRegion, **members: Any) -> admin.ListAuditHeadsResponse:
    request = admin.ListAuditHeadsRequest(**members)
    call = OperatorCall(request, region.machine.caller, bytes(16), bytes(32), RunningTime(0))
    answer = await OPERATOR_HANDLERS["ListAuditHeads"](
        OperatorContext(region.context, "a", region.context.consensus), call
    )
    assert isinstance(answer, admin.ListAuditHeadsResponse)
    return answer


async def test_heads_are_listed_by_pages() -> None:
    """They are sorted by account. Before the first digest there is neither a head nor a key."""
    region = SignedRegion()
    assert await heads(region) == admin.ListAuditHeadsResponse(heads=())
    region.announce(1)
    region.announce(2, account=OTHER_ACCOUNT)
    region.machine.pass_time(HOUR_S)
    await region.maker().look()
    first = await heads(region, limit=1)
    second = await heads(region, limit=1, marker=first.next_marker)
    assert [page.heads[0].account for page in (first, second)] == [ACCOUNT, OTHER_ACCOUNT]
    assert (second.next_marker, second.public_key) == (None, first.public_key)


def test_printed_head_is_read_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """It is read from a file or standard input, and includes the public key."""
    trail = SmallTrail(tmp_path)
    trio.run(trail.make)

    async def ask(limit: int, marker: str | None = None, **_: object) -> admin.ListAuditHeadsResponse:
        return await heads(trail.region, limit=limit, marker=marker)

    async def find(name: str) -> SimpleNamespace:
        return SimpleNamespace(accounts=[SimpleNamespace(account={"customer": ACCOUNT}[name])])

    def with_client(options: object, act: Callable[[Any], Awaitable[Any]]) -> Any:
        paginate = partial(KeyClient.paginate, None)
        return trio.run(act, SimpleNamespace(list_audit_heads=ask, list_accounts=find, paginate=paginate))

    monkeypatch.setattr(verify, "with_client", with_client)
    monkeypatch.setattr(verify, "read_region", lambda path, region: SimpleNamespace(region=REGION))
    assert main(["audit", "head", "--endpoints", "any"]) == 0
    printed = capsys.readouterr().out
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(printed.encode())))
    assert main(["audit", "verify", str(tmp_path), "--head", "-"]) == 0
    assert capsys.readouterr().out.startswith("sound; 3 digests")

    # One account's copy needs a head without the others.
    trail.region.announce(1, account=OTHER_ACCOUNT)
    trio.run(trail.sign)
    shutil.copytree(tmp_path / "AWSLogs" / ACCOUNT, tmp_path / "copy" / "AWSLogs" / ACCOUNT)
    checked = ["audit", "verify", str(tmp_path / "copy"), "--head", str(tmp_path / "head.json")]
    for options, status in (((), 1), (("--account", ACCOUNT), 0)):
        capsys.readouterr()
        assert main(["audit", "head", "--endpoints", "any", *options]) == 0
        (tmp_path / "head.json").write_text(printed := capsys.readouterr().out)
        assert (main(checked), OTHER_ACCOUNT in printed) == (status, bool(status))
    capsys.readouterr()
    assert main(["audit", "head", "--endpoints", "any", "--account", "customer"]) == 0
    assert capsys.readouterr().out == printed
    digests(tmp_path / "copy")[-1].unlink()
    assert main(checked) == 1
    assert main(["audit", "head", "--endpoints", "any", "--account", "9" * 12]) == 1
    assert "has no digest" in capsys.readouterr().err
