"""Reads an HSM cluster's quorum setting, which says which M of N officers must approve administrative commands."""

from keycluster.cluster.wire.approvals import Quorum
from keycluster.cluster.wire.hsm_custody import RECORD_NAME
from keycluster.cluster.wire.hsm_facts import FactKind
from keycluster.node.common.hsm_protocol.facts import content_of
from keycluster.node.hsm.state.certificates import Lookup


def stored_quorum(lookup: Lookup) -> Quorum:
    fact = lookup(FactKind.QUORUM, RECORD_NAME)
    return Quorum() if fact is None else content_of(fact, Quorum)
