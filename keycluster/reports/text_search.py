"""The text search of the console's lists and of `grant list`."""

import re
from collections.abc import Callable

from keycluster.cluster.wire.operations import GrantListEntry


def matcher(search: str) -> Callable[[str], bool]:
    """Returns a test for the texts that contain every word of `search`, in any case. `a = b` is the word `a=b`."""
    words = re.sub(" ?= ?", "=", " ".join(search.lower().split())).split()
    return lambda text: all(word in text.lower() for word in words)


def grant_text(grant: GrantListEntry) -> str:
    """Returns the grant's id, name, grantee and encryption context. The grantee is also there without its path."""
    limits, grantee = grant.constraints, grant.grantee_service_principal or grant.grantee_principal
    context = (limits and (limits.encryption_context_equals or limits.encryption_context_subset)) or {}
    pairs = (f"{name}={value}" for name, value in context.items())
    return " ".join((grant.grant_id, grant.name, grantee, re.sub("/.*/", "/", grantee), *pairs))
