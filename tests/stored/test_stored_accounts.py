"""A release's accounts keep their states, its guardrail binds them, and its finished days have the same records."""

import json

import pytest
import trio

from keycluster import SyncKeyClient, errors
from tests.support.stored.accounts import ACCOUNT_LIST, RECORDS, STATES, UNTIL
from tests.support.stored.features import MESSAGE
from tests.support.stored.stored_region import HEAD, KEYCLUSTER, TRAIL, recordings, runnable, unpack

RECORDED = recordings("accounts")


@pytest.mark.parametrize("name", RECORDED)
def test_accounts_keep_their_states_and_the_guardrail(name, tmp_path):
    with runnable(RECORDED[name], tmp_path) as region:

        def decrypted(account):
            files = ("--in", f"{account}.sealed", "--endpoints", f"{account}.json")
            return region.run(*KEYCLUSTER, "data", "decrypt", *files, may_fail=True).encode()

        def states(listing):
            return {one["Name"]: one["State"] for one in json.loads(listing)["Accounts"] if one.get("Name")}

        region.set_clock(region.packed_at)  # Before the closing account's erasure.
        region.start()
        trio.run(region.serve)
        assert states(region.operate("account", "list", "--json")) == STATES
        assert states((tmp_path / ACCOUNT_LIST).read_text()) == STATES
        assert [account for account in STATES if decrypted(account) == MESSAGE] == ["active"]

        region.operate("account", "resume", "suspended", "closing")
        assert [account for account in STATES if decrypted(account) != MESSAGE] == ["erased"]
        with SyncKeyClient.from_endpoints(tmp_path / "active.json") as client:
            key = client.describe_key(key_id="alias/data").key_metadata.key_id
            with pytest.raises(errors.AccessDeniedException, match="guardrail"):
                client.schedule_key_deletion(key_id=key)


@pytest.mark.parametrize("name", RECORDED)
def test_finished_days_verify_and_have_the_releases_records(name, tmp_path):
    region = unpack(RECORDED[name], tmp_path)
    assert any(tmp_path.glob(f"{TRAIL}/Summaries/*/marks-1/**/*finished*"))
    then = (tmp_path / RECORDS).read_text()
    assert "CloseAccount" in then
    query = (*KEYCLUSTER, "audit", "query", TRAIL, "--until", (tmp_path / UNTIL).read_text(), "--json")
    assert region.run(*query) == region.run(*query, "--no-summaries") == then
    region.run(*KEYCLUSTER, "audit", "verify", TRAIL, "--head", HEAD)
