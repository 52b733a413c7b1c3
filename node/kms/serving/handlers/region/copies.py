"""Request handlers for the former places, where deleted keys may remain (account rule A7)."""

from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import islice
from typing import Final

from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.copies import (
    ConfirmWipe,
    FormerPlaceRecord,
    PlaceKind,
    is_in_use,
    load_former_places,
)
from keycluster.cluster.state_machine.region.copies import BEFORE_TRACKING
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire import admin
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction

PAGE_DEFAULT: Final = 100

_TEXTS: Final = {
    PlaceKind.REMOVED_NODE: "node {name} ({detail}), which left the region{when}",
    PlaceKind.REPLACED_NODE: "node {name} ({detail}), from before the restore{when}",
    PlaceKind.LOST_HISTORY: "{name}: any other node, archive or key store from before the restore or rollback{when}",
    PlaceKind.ARCHIVE: "{name}, which the region stopped using{when}",
    PlaceKind.CHANGED_ARCHIVE: "{name}: any other server or disk with this archive, whose objects changed{when}",
    PlaceKind.KEY_STORE: "{name}, which ended{when}: HSM cluster {detail} may have undeleted or forgotten keys",
}
_BEFORE_TRACKING_TEXT: Final = "{name}: any other node, archive or key store that an earlier release has left behind"


async def list_former_places(
    node: OperatorContext, call: OperatorCall[admin.ListFormerPlacesRequest]
) -> admin.ListFormerPlacesResponse:
    limit, marker = call.request.limit or PAGE_DEFAULT, call.request.marker
    found = await node.read(lambda view: list(islice(former_places(view, after=marker), limit + 1)))
    return admin.ListFormerPlacesResponse(
        places=tuple(map(place_entry, found[:limit])), next_marker=found[limit - 1].name if found[limit:] else None
    )


async def confirm_wipe(
    node: OperatorContext, call: OperatorCall[admin.ConfirmWipeRequest]
) -> admin.ConfirmWipeResponse:
    await node.propose(call, ConfirmWipe(call.request.name))
    return admin.ConfirmWipeResponse()


def former_places(view: StateReader, *, after: str | None = None) -> Iterator[FormerPlaceRecord]:
    return (one for one in load_former_places(view, after=after) if not is_in_use(view, one))


def place_text(place: FormerPlaceRecord) -> str:
    text = _BEFORE_TRACKING_TEXT if place.name == BEFORE_TRACKING else _TEXTS[place.kind]
    return text.format(name=place.name, detail=place.detail, when=f" at {utc(place.left)}" if place.left else "")


def place_entry(place: FormerPlaceRecord) -> admin.FormerPlace:
    return admin.FormerPlace(
        name=place.name,
        kind=place.kind.value,
        text=place_text(place),
        wiped=None if place.wiped is None else place.wiped / SECOND,
        wiped_by=place.wiped_by or None,
    )


def utc(time: int) -> str:
    return f"{datetime.fromtimestamp(time // SECOND, UTC):%F %T} UTC"


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "ListFormerPlaces": list_former_places,
    "ConfirmWipe": confirm_wipe,
}
