"""Applies the commands for a key's tags."""

from typing import Final

from keycluster.cluster.schema.keys.tags import TagResource, UntagResource
from keycluster.cluster.schema.limits import check_tag_keys, check_tags, merge_tags
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.wire import operations


def tag_resource(transition: Transition, body: TagResource) -> operations.TagResourceResponse:
    check_tags(body.tags)
    key = transition.key(body.key)
    transition.change_key(key, tags=merge_tags(key.tags, body.tags))
    return operations.TagResourceResponse()


def untag_resource(transition: Transition, body: UntagResource) -> operations.UntagResourceResponse:
    check_tag_keys(body.tag_keys)
    key = transition.key(body.key)
    kept = tuple(tag for tag in key.tags if tag[0] not in body.tag_keys)
    transition.change_key(key, tags=kept)
    return operations.UntagResourceResponse()


HANDLERS: Final[Handlers] = {TagResource: tag_resource, UntagResource: untag_resource}
