"""The text search of the console's lists and of `grant list`."""

import re
from collections.abc import Callable
from typing import Final

from keycluster.cluster.wire.operations import GrantListEntry

_PATH: Final = re.compile(r"(:(?:user|group|role|policy))/\S*/")


def matcher(search: str) -> Callable[[str], bool]:
    """Returns a test for the texts that contain every word of `search`, in any case.

    `a = b` is the word `a=b`, and `user/bob` is also found in `user/team/bob`.
    """
    words = re.sub(" ?= ?", "=", " ".join(search.lower().split())).split()

    def is_match(text: str) -> bool:
        text = f"{text} {_PATH.sub(r'\1/', text)}".lower()
        return all(word in text for word in words)

    return is_match


def grant_text(grant: GrantListEntry) -> str:
    """Returns the grant's id, name, grantee and encryption context."""
    limits, grantee = grant.constraints, grant.grantee_service_principal or grant.grantee_principal
    context = (limits and (limits.encryption_context_equals or limits.encryption_context_subset)) or {}
    pairs = (f"{name}={value}" for name, value in context.items())
    return " ".join((grant.grant_id, grant.name, grantee, *pairs))
