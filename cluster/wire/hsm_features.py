"""Names the features that depend on which version of the HSM link protocol a cluster's members speak.

Other code tests for one of these names, never for a version number. A feature leaves this list once it is in
`OLDEST_LINK_VERSION`. KMS regions have a separate list of features, in `cluster/features.py`.
"""

from typing import NamedTuple


class LinkFeature(NamedTuple):
    since: int
    """The first link version that has the feature."""
    summary: str
