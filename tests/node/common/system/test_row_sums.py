"""A large state is verified by several real processes, and nothing gets past them that one would have found."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from keycluster.cluster.environment import HelperFailed
from keycluster.cluster.store.errors import StoreDamaged
from keycluster.cluster.store.state import FILE_NAME, StateStore
from keycluster.node.common.system import row_sums
from keycluster.node.common.system.environment import RealDisk
from keycluster.node.common.system.helpers import RealHelpers
from tests.support.cluster.store.applier import KEYS, MEMBERS, Applier, put

ROWS = 101


class Two(RealHelpers):
    cores = 2


class Start:
    """Opens a state, and records the results of the verifying processes."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.sums: list[int | None] = []

    def __call__(self, helpers: RealHelpers) -> None:
        def elsewhere(*arguments: object) -> int | None:
            self.sums.append(row_sums.sum_on_all_cores(helpers, *arguments))
            return self.sums[-1]

        StateStore.open(RealDisk(), self.folder, KEYS, sum_elsewhere=elsewhere).close()

    def tamper(self, statement: str) -> None:
        with closing(apsw.Connection(str(self.folder / FILE_NAME))) as connection:
            connection.execute(statement)


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Start:
    monkeypatch.setattr(row_sums, "PART_ROWS_MIN", 50)
    with closing(StateStore.create(RealDisk(), tmp_path, KEYS, membership=MEMBERS)) as store:
        Applier(store)(*(put(b"%03d" % number, b"value") for number in range(ROWS)))
    return Start(tmp_path)


@pytest.mark.slow
def test_parts_add_up_to_the_whole(start: Start) -> None:
    start(Two())
    assert start.sums != [None]
    assert len(start.sums) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "found"),
    [
        ("DELETE FROM rows WHERE key = CAST('050' AS BLOB)", "some are missing, outdated or extra"),
        ("UPDATE rows SET record = CAST(record || '!' AS BLOB) WHERE key = CAST('100' AS BLOB)", "not authentic"),
    ],
)
def test_damage_is_named_as_by_one_process(start: Start, statement: str, found: str) -> None:
    start.tamper(statement)
    with pytest.raises(StoreDamaged, match=found):
        start(Two())


async def _fail(_module: str, _question: bytes) -> bytes:
    raise HelperFailed("killed")


async def _say_nothing(_module: str, _question: bytes) -> bytes:
    return b""


@pytest.mark.parametrize("run_apart", [_fail, _say_nothing])
def test_node_starts_without_other_processes(start: Start, run_apart: Callable[..., object]) -> None:
    helpers = Two()
    helpers.run_apart = run_apart
    start(helpers)
    assert start.sums == [None]


def test_small_state_is_not_worth_a_process(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_sums, "PART_ROWS_MIN", 51)
    start(Two())
    assert start.sums == [None]
