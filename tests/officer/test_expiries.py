"""Lists and `hsm status` give the time at which the members stop accepting a client's certificate."""

import time
from dataclasses import replace

import pytest

from keycluster.cluster.wire.hsm import HsmRefusal
from keycluster.node.common.identity.pki import expiry_of
from keycluster.node.hsm.state.certificates import recorded_certificate
from keycluster.node.hsm.state.expiries import REFUSED, effective_expiry_s
from keycluster.node.hsm.tenant import update_tenant
from tests.support.node.hsm.custody import rotate
from tests.support.node.hsm.desk import PASSPHRASE

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_polls")]
DAY_S = 86_400


async def rotate_at(officer, renewal_s):
    hsm = officer.cluster.hsm
    await rotate(hsm, renewal_s=renewal_s)
    disk, entropy = hsm.environment.disk, hsm.environment.entropy
    tenant = replace(hsm.tenant, is_rotating=False)
    update_tenant(officer.folder / "tenant", tenant, PASSPHRASE.encode(), disk=disk, entropy=entropy)


async def test_a_rotation_shortens_the_listed_expiry_and_status_warns_until_revocation(desk, tmp_path):
    async with desk() as officer:
        hsm = officer.cluster.hsm
        await officer.run("enable-applications")
        await officer.run("user", "create", "web")
        web = (await officer.run("user", "credentials", "web", "--out", str(tmp_path / "web.toml")))["Serial"]
        _, db = await officer.certify("db", "db")
        assert not (await officer.run("status"))["ExpiryWarnings"]

        await rotate_at(officer, 30 * DAY_S)
        [listed] = (await officer.run("kmip-cert", "list"))["Certificates"]
        assert (listed["State"], listed["Expires"]) == ("valid", pytest.approx(time.time() + 30 * DAY_S, abs=600))
        assert (await officer.run("user", "list"))["Users"][0]["CredentialsExpire"] == {web: listed["Expires"]}
        assert [" expires " in each for each in (await officer.run("status"))["ExpiryWarnings"]] == [True, True]
        records, _ = await hsm.officer.records()
        for certificate in filter(None, map(recorded_certificate, records.facts.values())):
            hsm.running[0].members.check_issuer(certificate.der, now_s=listed["Expires"] - 1)
            with pytest.raises(HsmRefusal, match="retired CA"):
                hsm.running[0].members.check_issuer(certificate.der, now_s=listed["Expires"])

        await rotate_at(officer, 0)
        _, renewed = await officer.certify("db", "renewed")
        assert await officer.states() == {db: "expired", renewed: "valid"}
        assert ["EXPIRED" in each for each in (await officer.run("status"))["ExpiryWarnings"]] == [True, True]
        await officer.run("kmip-cert", "revoke", db)
        await officer.run("user", "delete", "web")
        assert not (await officer.run("status"))["ExpiryWarnings"]


async def test_a_region_keeps_its_expiry_only_if_it_is_logged_in_during_a_rotation(desk):
    async with desk() as officer:
        hsm = officer.cluster.hsm
        async with hsm.link(0):
            [region] = [each.certificate for each in hsm.running[0].users.clients if each.user == "kmsuser"]
            await rotate_at(officer, 0)
            assert (await officer.run("service-user", "list"))["Users"][0]["Expires"] == expiry_of(region)
            assert (await officer.run("status"))["Members"][0]["ClientsExpire"] == {"Region": expiry_of(region)}
        await officer.run("service-user", "set", "kmsuser")
        await rotate_at(officer, 0)
        assert effective_expiry_s(region, hsm.tenant.chain) == REFUSED
