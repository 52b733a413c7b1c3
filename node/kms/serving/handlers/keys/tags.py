"""Request handlers for a key's tags."""

from typing import Final

from keycluster.cluster.schema import limits
from keycluster.cluster.schema.keys.tags import TagResource, UntagResource
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import TagException
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.pagination import Listing, page_of, page_size, position_of


def tag_resource(call: Invocation, request: wire.TagResourceRequest) -> TagResource:
    return TagResource(request.key_id, checked_tags(request.tags))


def untag_resource(call: Invocation, request: wire.UntagResourceRequest) -> UntagResource:
    limits.check_tag_keys(request.tag_keys)
    return UntagResource(request.key_id, request.tag_keys)


def checked_tags(tags: tuple[wire.Tag, ...]) -> tuple[tuple[str, str], ...]:
    pairs = tuple((tag.tag_key, tag.tag_value) for tag in tags)
    if len(pairs) > limits.TAGS_PER_KEY_MAX:
        raise TagException("Too many tags", reason=f"A key has at most {limits.TAGS_PER_KEY_MAX}.")
    limits.check_tags(pairs)
    return pairs


def list_resource_tags(call: Invocation, request: wire.ListResourceTagsRequest) -> wire.ListResourceTagsResponse:
    key = call.record(request.key_id)
    listing = Listing("ListResourceTags", call.caller, key.key_id)
    after = position_of(call, listing, request.marker)
    limit = page_size(request.limit, limits.TAGS_PAGE_DEFAULT, limits.TAGS_PAGE_MAX)
    left = [tag for tag in key.tags if after is None or tag[0] > after]
    page = page_of(call, listing, left, limit, position=lambda tag: tag[0])
    return wire.ListResourceTagsResponse(
        tags=tuple(wire.Tag(tag_key=tag_key, tag_value=value) for tag_key, value in page.entries),
        next_marker=page.next_marker,
        truncated=page.truncated,
    )


HANDLERS: Final[dict[str, Handler]] = {
    "TagResource": tag_resource,
    "UntagResource": untag_resource,
    "ListResourceTags": list_resource_tags,
}
