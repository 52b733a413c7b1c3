"""A member older than the previous release is refused, so no other code needs a condition on such a version."""

import re

import msgspec
import pytest

from keycluster import errors
from keycluster.cluster.wire import hsm_features
from keycluster.cluster.wire.hsm import OLDEST_LINK_VERSION, HsmCode, HsmRefusal, Spread
from keycluster.cluster.wire.hsm_applications import Attributes, SetCryptoUser
from keycluster.cluster.wire.hsm_facts import FactKind
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.cluster.wire.hsm_officer import DeleteUser, Facts, ReadFacts, RevokeCertificate, SetPassword
from keycluster.node.hsm import commands as user_commands
from keycluster.node.hsm import membership
from keycluster.node.hsm.applications import commands
from keycluster.node.hsm.state.certificates import ClientCertificate, is_revoked
from keycluster.node.hsm.state.member_reports import MemberReport, reported_version
from keycluster.officer import OfficerFailed
from tests.support.node.hsm.applications import PASSWORD, application_cluster, code_of
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.kms.linked_regions import EAST, operator_of, running_region
from tests.support.node.kms.serving.key_stores.whole_nodes import create_store
from tests.support.paths import TESTS

TOO_OLD = OLDEST_LINK_VERSION - 1
ADVICE = r"hsm-[ab] runs a release before 0\.8\.0: stop all members, install this release on each"
COMPARISON = re.compile(
    r"(link_version|session\.version|reported_version\(.*\)) *(<|>|==|!=)|_LINK_VERSION *[<>]|[<>]=? *\w+_LINK_VERSION"
)


def test_only_the_refusal_and_newer_features_compare_link_versions():
    features = [each for each in vars(hsm_features).values() if isinstance(each, hsm_features.LinkFeature)]
    assert all(feature.since > OLDEST_LINK_VERSION for feature in features)
    folders = (
        "client/hsm",
        "cluster/wire",
        "keycluster/cli",
        "keycluster/officer",
        "node/hsm",
        "node/common/hsm_protocol",
        "node/kms/serving/key_stores",
    )
    sources = {path: path.read_text() for folder in folders for path in (TESTS.parent / folder).rglob("*.py")}
    others = {path.name for path, text in sources.items() if "hsm_features." not in text and COMPARISON.search(text)}
    assert others == {"hsm.py", "run.py"}, "name a feature in hsm_features.py"


@pytest.mark.virtual_time
async def test_a_member_neither_follows_nor_feeds_an_older_one(tmp_path, monkeypatch):
    async with hsm_cluster(tmp_path) as hsm:
        async with hsm.link(0, identity=hsm.running[1].tls.identity(), log_in=False) as peer:
            assert (await peer.ask(ReadFacts(link_version=OLDEST_LINK_VERSION), Facts)).facts
            with pytest.raises(HsmRefusal, match=ADVICE):
                await peer.ask(ReadFacts(link_version=TOO_OLD), Facts)

        await hsm.stop(0)
        monkeypatch.setattr(membership, "HSM_LINK_VERSION", TOO_OLD)
        await hsm.start(0)
        await hsm.until(lambda: bool(hsm.running[0].others.outdated))
        assert not hsm.running[0].others.reached
        with pytest.raises(HsmRefusal, match=ADVICE):
            async with hsm.link(0):
                pass

        monkeypatch.setattr(membership, "HSM_LINK_VERSION", OLDEST_LINK_VERSION)
        await hsm.until_all_serve()
        assert not hsm.running[0].others.outdated


@pytest.mark.virtual_time
async def test_the_officer_sends_no_command_to_an_older_member(tmp_path, monkeypatch):
    async with hsm_cluster(tmp_path) as hsm:
        monkeypatch.setattr(membership, "HSM_LINK_VERSION", TOO_OLD)
        officer = hsm.officer
        assert all(re.match(ADVICE, reason) for reason in (await officer.statuses()).values())
        for command in (
            lambda: officer.update(DeleteUser("kmsuser")),
            lambda: officer.remove("hsm-b"),
            officer.zeroise,
        ):
            with pytest.raises(OfficerFailed, match=ADVICE):
                await command()
        assert all(node.users.find("kmsuser") and node.sharing.others() for node in hsm.running.values())


@pytest.mark.virtual_time
async def test_an_application_does_not_log_in_at_an_older_member(tmp_path, monkeypatch):
    async with application_cluster(tmp_path) as cluster:
        await cluster.as_officer(SetCryptoUser("web", PASSWORD, is_new=True))
        client = cluster.client("web")
        monkeypatch.setattr(commands, "HSM_LINK_VERSION", TOO_OLD)
        with pytest.raises(HsmRefusal, match=ADVICE):
            await client.log_in("web", PASSWORD)
        assert await code_of(client.generate_key(KeyType.P256, Usage.SIGN, Attributes())) is HsmCode.NOT_ALLOWED
        monkeypatch.setattr(commands, "HSM_LINK_VERSION", OLDEST_LINK_VERSION)
        await client.log_in("web", PASSWORD)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_region_uses_no_older_member(tmp_path, monkeypatch):
    async with (
        hsm_cluster(tmp_path / "hsm") as cluster,
        running_region(tmp_path / EAST, EAST, nodes=2) as region,
        operator_of(region) as operator,
    ):
        store = await create_store(region, cluster)
        key = (await operator.create_key(origin="AWS_CLOUDHSM", custom_key_store_id=store)).key_metadata.key_id
        monkeypatch.setattr(user_commands, "HSM_LINK_VERSION", TOO_OLD)
        for name in ("n0", "n1"):
            await region.restart_with_hold(name, None)
        with pytest.raises(errors.KmsError, match="cannot communicate with your CloudHSM cluster"):
            await operator.encrypt(key_id=key, plaintext=b"x")


@pytest.mark.virtual_time
async def test_the_stored_report_of_a_dead_member_holds_nothing_back(tmp_path):
    async with application_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        hsm = cluster.hsm
        dead, report = hsm.running[2], msgspec.msgpack.encode(MemberReport(1))
        await dead.others.spread(await dead.sharing.say(FactKind.OBJECT, b"member/hsm-c", report))
        await hsm.stop(2)
        await hsm.stop(0)
        await hsm.start(0)
        await hsm.until_all_serve()
        assert reported_version(hsm.running[0].sharing, "hsm-c") == 1

        web = await cluster.user("web")
        await web.generate_key(KeyType.HMAC, Usage.SIGN, Attributes())
        for request in (RevokeCertificate("1234"), DeleteUser("kmsuser")):
            assert await cluster.as_officer(request) == Spread(("hsm-c",))
        assert hsm.running[0].sharing.store.restrictions


@pytest.mark.virtual_time
async def test_a_client_that_was_only_blocked_loses_its_certificates_before_it_is_let_in(tmp_path):
    async with hsm_cluster(tmp_path) as hsm:
        stolen = ClientCertificate.read(hsm.new_client("kmip/db").certificate)
        await hsm.running[0].users.delete("kmip/db")  # Release 0.2.0 stored no more.
        assert not is_revoked(stolen, hsm.running[0].sharing.store.get)
        await hsm.officer.update(SetPassword("kmip/db", PASSWORD))
        assert all(is_revoked(stolen, node.sharing.store.get) for node in hsm.running.values())
