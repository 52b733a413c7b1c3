"""A node's exit status says whether a restart may help."""

import errno
from pathlib import Path

import pytest

from keycluster.cli.common.output import CommandFailed
from keycluster.cluster.environment import FolderInUse
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.store.errors import DiskFull, StoreDamaged, StoreFailed
from keycluster.node.common.daemon.exit_status import restartable
from keycluster.node.common.seals.sealing import SealError
from keycluster.node.hsm.token.interface import TokenFailed
from keycluster.node.kms.upkeep.consensus.peers import RejectedByPeer
from tests.support.region.unit_sandbox import settings

UNIT = settings(Path(__file__).parents[4] / "deploy/keycluster.service")
BUSY = OSError(errno.EADDRINUSE, "Address already in use")


def is_restarted(status: int | None) -> bool:
    return str(status or 1) not in UNIT["RestartPreventExitStatus"][0].split()


def fail_after(error: Exception) -> None:
    try:
        raise error
    except type(error):
        raise CommandFailed("the node stops") from None


@pytest.mark.parametrize(
    ("error", "restarts"),
    [
        (BUSY, True),
        (OSError(errno.EADDRNOTAVAIL, "the address isn't up yet"), True),
        (OSError(errno.EMFILE, "Too many open files"), True),
        (FolderInUse(), True),
        (DiskFull(Path("log"), "full"), True),
        (InvariantBroken("a bug"), True),
        (ExceptionGroup("", [ExceptionGroup("", [BUSY])]), True),
        (PermissionError(errno.EACCES, "Permission denied"), False),
        (SealError("another seal"), False),
        (StoreDamaged(Path("log"), "changed"), False),
        (StoreFailed(Path("log"), "a sync failed"), False),
        (ExceptionGroup("", [BUSY, RejectedByPeer("removed")]), False),
    ],
    ids=repr,
)
def test_the_unit_restarts_unless_that_cannot_help(error: Exception, restarts: bool) -> None:
    with pytest.raises(CommandFailed) as caught, restartable():
        fail_after(error)
    assert is_restarted(caught.value.status) == restarts


def test_an_hsm_node_is_restarted_after_its_token_failed() -> None:
    with pytest.raises(CommandFailed) as caught, restartable(TokenFailed):
        fail_after(ExceptionGroup("", [TokenFailed("unplugged")]))
    assert is_restarted(caught.value.status)


def test_an_uncaught_exception_is_shown_and_restarted(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught, restartable():
        raise ExceptionGroup("", [KeyError("a bug")])
    assert is_restarted(caught.value.code)
    assert "KeyError: 'a bug'" in capsys.readouterr().err
