"""The loop of `theft rotate`, for keys that wait or are busy. tests/region/cli/test_cli_thefts.py has a real region."""

from collections import Counter

import pytest

from keycluster.cli.common.output import Output
from keycluster.cli.region.thefts import rotation
from keycluster.client import errors
from keycluster.cluster.wire.admin import TheftItem
from keycluster.reports.bulk_change import BulkChange


class Region:
    """Each listing takes the next script: the exposed keys, with their current materials."""

    def __init__(self, *listings):
        self.listings, self.calls = list(listings), Counter()

    async def items(self, *_):
        keys = self.listings.pop(0) if len(self.listings) > 1 else self.listings[0]
        return [TheftItem(kind="rotation", subject=key, status="open", key_material_id=keys[key]) for key in keys]

    async def rotate_exposed_key(self, *, key_id):
        self.calls[key_id] += 1
        if key_id == "busy" and self.calls[key_id] == 1:
            raise errors.ConflictException("it waits for its replicas")
        if key_id == "denied":
            raise errors.AccessDeniedException("no")


async def rotate(region, monkeypatch):
    monkeypatch.setattr(rotation, "theft_items", region.items)
    return await rotation._rotate_all(region, 60, BulkChange(), Output(json=True))


async def test_a_busy_key_is_tried_again_only_once_its_other_rotation_has_ended(monkeypatch, autojump_clock):
    before = {"slow": "1", "busy": "1"}
    region = Region(before | {"quick": "1"}, before, before, {"busy": "2"}, {})
    assert await rotate(region, monkeypatch) == (3, {})
    assert region.calls == {"quick": 1, "slow": 1, "busy": 2}


async def test_the_wait_is_bounded_and_names_what_remains(monkeypatch, autojump_clock):
    region = Region({"quick": "1", "slow": "1"}, {"slow": "1"})
    assert await rotate(region, monkeypatch) == (1, {"slow": rotation.WAITING})
    assert 60 <= autojump_clock.current_time() < 70


async def test_an_error_that_every_call_would_get_ends_the_loop(monkeypatch):
    region = Region(dict.fromkeys(["denied", *map(str, range(100))], "1"))
    with pytest.raises(errors.AccessDeniedException):
        await rotate(region, monkeypatch)
    assert region.calls.total() == 1
