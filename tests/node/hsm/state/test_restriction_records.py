"""A restriction wins over the grants that haven't seen it. The model test covers shares and KMIP's attributes."""

import pytest

from keycluster.cluster.wire.hsm_applications import SetCryptoUser, SetUserOption, UserOption
from keycluster.cluster.wire.hsm_officer import DeleteUser, SetPassword
from keycluster.node.hsm.state.objects import Account
from keycluster.officer.member_records import MemberRecords
from keycluster.officer.suspension import describe_lacking
from tests.support.node.hsm.applications import PASSWORD, application_cluster
from tests.support.node.hsm.cluster_in_process import hsm_cluster

pytestmark = [pytest.mark.virtual_time, pytest.mark.usefixtures("quick_polls")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("grant", "restriction", "is_granted"),
    [
        (SetPassword("kmsuser", PASSWORD), DeleteUser("kmsuser"), lambda node: node.users.find("kmsuser")),
        (
            SetUserOption("web", UserOption.ALL_AES_MODES, True),
            SetUserOption("web", UserOption.ALL_AES_MODES, False),
            lambda node: node.application_keys.options(Account("web", 1)),
        ),
    ],
    ids=["service user", "option"],
)
async def test_a_grant_lifts_only_the_restrictions_that_it_has_seen(tmp_path, grant, restriction, is_granted):
    async with application_cluster(tmp_path) as cluster:
        hsm = cluster.hsm
        await cluster.as_officer(SetCryptoUser("web", PASSWORD, is_new=True))
        await cluster.as_officer(restriction, 1)
        hsm.clock_errors_s["hsm-a"] = 7_200
        await hsm.cut(0, 1)
        await cluster.as_officer(grant, 0)
        assert is_granted(hsm.running[0])
        await cluster.as_officer(restriction, 1)
        await hsm.stop(1)
        hsm.cuts.clear()
        await hsm.start(1)
        await hsm.until_all_serve()
        assert not any(map(is_granted, hsm.running.values()))
        await hsm.cut(0, 1)
        assert not (await hsm.officer.update(grant)).missing
        assert all(map(is_granted, hsm.running.values()))


async def test_the_officer_is_told_of_a_restriction_whose_record_was_superseded(tmp_path):
    async with hsm_cluster(tmp_path) as hsm:
        a, b = hsm.running.values()
        hsm.clock_errors_s["hsm-b"] = 7_200
        await hsm.cut(0, 1)
        await a.users.delete("kmsuser")
        await b.users.set_password("kmsuser", PASSWORD)
        sides = (MemberRecords(record for _, record in node.sharing.store.after(0)) for node in (a, b))
        assert describe_lacking(*sides) == ["a change or the deletion of the user kmsuser"]
