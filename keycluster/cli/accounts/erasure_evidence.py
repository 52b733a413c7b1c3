"""The evidence of an account's erasure as rows of text, for `account describe` and an export."""

from collections.abc import Iterator

from keycluster.cli.common.output import when
lazy from keycluster.cluster.wire.admin import AccountErasure


def erasure_rows(erasure: AccountErasure) -> Iterator[tuple[str, str]]:
    yield "erased", "not yet" if erasure.erased is None else when(erasure.erased)
    if erasure.waiting:
        yield "waiting", erasure.waiting
    if erasure.erased is None and erasure.archive_loses_keys is not None:
        yield "archive", f"should lose the keys by {when(erasure.archive_loses_keys)}"
    if erasure.erased is not None:
        gone = "gone from the region's nodes, archive and key stores"
        yield "key material", gone if erasure.is_gone_from_region else "NOT known to be gone"
    yield from _titled("may have it", [one.text for one in erasure.remaining_copies if not one.is_outside])
    wiped = [f"{one.text}: by {one.wiped_by} at {when(one.wiped)}" for one in erasure.wiped_places]
    yield from _titled("attested wiped", wiped)
    yield from _titled("not checked", [one.text for one in erasure.remaining_copies if one.is_outside])


def _titled(title: str, texts: list[str]) -> Iterator[tuple[str, str]]:
    return (("" if number else title, text) for number, text in enumerate(texts))
