"""Whether an access key's user, role or session still exists, and no lock-out has ended it."""

from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.iam.identities import load_identity
from keycluster.cluster.schema.iam.sessions import is_revoked
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.records import count_lock_outs


def still_stands(state: StateReader, access_key: AccessKeyRecord) -> bool:
    """Whether the user or role that the access key acts for still exists, and nothing has revoked the key."""
    if access_key.lock_outs < count_lock_outs(state):
        return False
    if access_key.identity and load_identity(state, access_key.identity) is None:
        return False
    return not is_revoked(state, access_key)
