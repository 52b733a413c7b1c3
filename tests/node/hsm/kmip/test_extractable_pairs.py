"""Only a certificate with the permission gets extractable key pairs, and only new ones."""

import pytest
from cryptography.hazmat.primitives.serialization import load_der_private_key, load_der_public_key

from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.hsm_officer import RecordCertificate
from keycluster.node.common.identity.pki import new_private_key, public_key_of_private
from keycluster.node.hsm.custody.descriptions import describe
from keycluster.node.hsm.kmip.clients import NoKmipClient, client_of, owner_of
from keycluster.node.hsm.kmip.messages import read_request
from keycluster.node.hsm.kmip.objects import key_material
from keycluster.node.hsm.kmip.spec import KeyPairAlgorithm, Operation, ResultReason, SignatureAlgorithm, Tag
from keycluster.node.hsm.kmip.ttlv import boolean, decode, octets
from keycluster.node.hsm.state.certificates import LIMITED, issue
from keycluster.node.hsm.tenant import certified_name
from tests.support.node.hsm.kmip.kmip_cluster import attribute, call, kmip_cluster, name, named, request
from tests.support.node.hsm.kmip.token_keys import create_key_pair, signature_algorithm, signing_cluster

pytestmark = pytest.mark.slow

EXTRACTABLE = attribute("Extractable", boolean(0, True))


def permitted_client(cluster, operations=None):
    """Returns a client of the group that `call` uses."""
    entropy, now_s = cluster.hsm.environment.entropy, cluster.hsm.environment.clock.wall() // SECOND
    key = public_key_of_private(new_private_key(entropy))
    options = {"issued_s": now_s, "entropy": entropy, "operations": operations, "extractable_pairs": True}
    return client_of(issue(cluster.hsm.tenant, "kmip/db/barbican", key, **options).der, now_s=now_s)


async def call_as(client, node, operation, fields=()):
    message = decode(request((operation, fields), version=(1, 4)))
    [response] = await node.kmip.carry_out(client, read_request(message))
    return response


async def get(client, node, identifier):
    return await call_as(client, node, Operation.GET, [named(identifier.value)])


@pytest.mark.parametrize(("algorithm", "bits"), [(KeyPairAlgorithm.RSA, 2048), (KeyPairAlgorithm.EC, 384)])
async def test_the_private_key_is_fetched_at_another_member(tmp_path, algorithm, bits):
    """It needs no application keys, is logged as extractable, and isn't on any disk in the clear."""
    async with kmip_cluster(tmp_path) as cluster:
        (node, other), barbican = cluster.hsm.running.values(), permitted_client(cluster)
        private, public = (await call_as(barbican, node, *create_key_pair(algorithm, bits))).payload
        material = key_material((await get(barbican, other, private)).payload[-1])
        key = load_der_private_key(material, None)
        assert key.key_size == bits
        assert key.public_key() == load_der_public_key(key_material((await get(barbican, other, public)).payload[-1]))
        [entry] = [each for each in await cluster.log(0) if each.operation == "KMIP Create Key Pair"]
        assert (entry.client, entry.subject) == ("kmip/db/barbican", f"{private.value} {public.value} extractable")
        assert not [path for path in tmp_path.rglob("*") if path.is_file() and material[-32:] in path.read_bytes()]


@pytest.mark.virtual_time
async def test_other_pairs_stay_in_the_tokens(tmp_path):
    async with signing_cluster(tmp_path) as (cluster, _):
        node, barbican = cluster.hsm.running[0], permitted_client(cluster)
        refusal = (await call(node, *create_key_pair(private=[EXTRACTABLE]))).refusal
        assert "--extractable-key-pairs" in refusal.message
        protected = [(await call(node, *create_key_pair())).payload[0]]
        for strict in (attribute("Sensitive", boolean(0, True)), attribute("Extractable", boolean(0, False))):
            protected.append((await call_as(barbican, node, *create_key_pair(common=[strict]))).payload[0])
        assert len(await node.token.application_keys()) == 3
        for private in protected:
            modified = await call_as(barbican, node, Operation.MODIFY_ATTRIBUTE, [named(private.value), EXTRACTABLE])
            assert modified.refusal.reason is ResultReason.PERMISSION_DENIED
            assert (await get(barbican, node, private)).refusal.reason is ResultReason.NOT_EXTRACTABLE


@pytest.mark.parametrize("half", ["private", "public"])
@pytest.mark.virtual_time
async def test_a_retry_completes_the_pair_but_not_for_a_client_without_the_permission(tmp_path, monkeypatch, half):
    async with signing_cluster(tmp_path) as (cluster, _):
        (node, other), barbican = cluster.hsm.running.values(), permitted_client(cluster)
        tell, create = node.others.tell, create_key_pair(**{half: [name("ca")]})

        async def lose_objects(facts, **options):
            return set() if facts[-1].name.startswith(b"kmip/") else await tell(facts, **options)

        with monkeypatch.context() as patch:
            patch.setattr(node.others, "tell", lose_objects)
            assert (await call_as(barbican, node, *create)).refusal.outcome == "TooFewCopies"
        assert "another object has this name" in str((await call(node, *create)).refusal)
        private, public = (await call_as(barbican, node, *create)).payload
        assert {each.value for each in (await call(other, Operation.LOCATE)).payload} == {private.value, public.value}
        sign = [named(private.value), signature_algorithm(SignatureAlgorithm.ECDSA_SHA256), octets(Tag.DATA, b"")]
        assert (await call(other, Operation.SIGN, sign)).refusal is None
        assert "another object has this name" in str((await call_as(barbican, node, *create)).refusal)


@pytest.mark.parametrize("operations", [None, ["create-key-pair"]])
@pytest.mark.virtual_time
async def test_officers_see_the_permission_and_earlier_releases_reject_it(tmp_path, operations):
    async with kmip_cluster(tmp_path, azs=("a", "b")) as cluster:
        der = permitted_client(cluster, operations).certificate.der
        description = describe(RecordCertificate(der), cluster.hsm.running[0].sharing)
        assert "of 'kmip/db/barbican'" in description
        assert description.endswith("whose new private keys are EXTRACTABLE")
        with pytest.raises(NoKmipClient):  # Release 0.3.0 does this with the name.
            owner_of(certified_name(der).removesuffix(LIMITED))
