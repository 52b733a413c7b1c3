"""A KMIP cluster with application keys enabled, and requests for key pairs."""

from contextlib import ExitStack, asynccontextmanager

from keycluster.cluster.wire.hsm import Spread
from keycluster.cluster.wire.hsm_applications import EnableApplications
from keycluster.node.hsm.kmip.spec import KeyPairAlgorithm, Operation, Tag
from keycluster.node.hsm.kmip.ttlv import date, enumeration, integer, structure
from tests.support.node.hsm.applications import ApplicationCluster
from tests.support.node.hsm.kmip.kmip_cluster import attribute, kmip_cluster

ACTIVE = attribute("Activation Date", date(0, 1))


@asynccontextmanager
async def signing_cluster(folder, **options):
    """Yields the `KmipCluster` and the `ApplicationCluster` of the same members."""
    with ExitStack() as stack:
        async with kmip_cluster(folder, **options) as cluster:
            applications = ApplicationCluster(cluster.hsm, folder, stack)
            assert await applications.as_officer(EnableApplications()) == Spread()
            yield cluster, applications


def create_key_pair(algorithm=KeyPairAlgorithm.EC, bits=256, *, common=(), private=(), public=()):
    """Returns an operation that creates an active key pair."""
    length = () if bits is None else (attribute("Cryptographic Length", integer(0, bits)),)
    common = (attribute("Cryptographic Algorithm", enumeration(0, algorithm)), *length, ACTIVE, *common)
    return Operation.CREATE_KEY_PAIR, (
        structure(Tag.COMMON_TEMPLATE_ATTRIBUTE, *common),
        structure(Tag.PRIVATE_KEY_TEMPLATE_ATTRIBUTE, *private),
        structure(Tag.PUBLIC_KEY_TEMPLATE_ATTRIBUTE, *public),
    )


def signature_algorithm(value, *more):
    return structure(Tag.CRYPTOGRAPHIC_PARAMETERS, enumeration(Tag.DIGITAL_SIGNATURE_ALGORITHM, value), *more)
