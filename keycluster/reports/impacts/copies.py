"""The impact of the steps that change the evidence of accounts' erasures."""

from keycluster.client import errors
from keycluster.client.key_client import RegionOperations
from keycluster.cluster.wire.admin import FormerPlace
from keycluster.reports.impacts import NO_CHANGE, PERMANENT, Impact


async def former_places(client: RegionOperations) -> list[FormerPlace]:
    return [place async for page in client.paginate(client.list_former_places) for place in page.places]


async def confirm_wipe(client: RegionOperations, name: str) -> Impact:
    place = next((one for one in await former_places(client) if one.name == name), None)
    if place is None:
        raise errors.NotFoundException(
            "The region has no former node, archive or key store with this name: see `keycluster region former-places`"
        )
    if place.wiped is not None:
        return Impact(target=place.text, effect=f"None: {place.wiped_by} has confirmed its wipe.", undo=NO_CHANGE)
    return Impact(
        target=place.text,
        effect="The evidence of erased accounts shows it as wiped, on the word of your access key. The region doesn't "
        "check that, and wipes nothing.",
        undo=PERMANENT,
    )


async def abandon_key_store(client: RegionOperations, account: str, store: str) -> Impact:
    erasure = (await client.describe_account(account=account)).erasure
    if erasure is None or erasure.erased is None:
        raise errors.ConflictException(f"Account {account} isn't erased")
    target = f"key store {store} of account {account}"
    if store in erasure.key_stores_left:
        effect = (
            "The region stops connecting to its HSMs, so only their officer can delete the keys' material. The "
            "evidence lists the store until you confirm that with `keycluster region confirm-wipe`."
        )
        return Impact(target=target, effect=effect, undo=PERMANENT)
    named = {one.name for one in erasure.remaining_copies} | {one.name for one in erasure.wiped_places}
    if f"key-store:{store}" in named:
        return Impact(target=target, effect="None: it was given up already.", undo=NO_CHANGE)
    raise errors.NotFoundException(f"Account {account} has no such custom key store")
