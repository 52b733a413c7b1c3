"""A search of all accounts for an alias that two of them have finds each ReEncrypt once."""

import json
import shutil

import pytest

from keycluster import Credentials
from keycluster.cli.main import main
from tests.support.console.site import console_site
from tests.support.policy_region import allow, policy
from tests.support.region.delivered_events import delivered
from tests.support.region.dev_region import dev_region

pytestmark = pytest.mark.slow


def test_a_re_encrypt_between_two_keys_with_one_alias_is_shown_once(tmp_path, capsys):
    with dev_region(tmp_path / "region") as region, console_site(region) as site:
        operator = site.operator.client
        made = [operator.create_account(name=name) for name in ("acme", "globex", "platform")]
        acme, globex, platform = (site.client(Credentials(one.access_key_id, one.secret_access_key)) for one in made)
        shared = policy(*(allow("kms:*", one.account) for one in made))
        first, second, spare = (owner.create_key(policy=shared).key_metadata.arn for owner in (acme, globex, acme))
        for owner, key in ((acme, first), (globex, second)):
            owner.create_alias(alias_name="alias/orders", target_key_id=key)
        by_alias = second.partition("key/")[0] + "alias/orders"
        calls = [(caller, first, name) for caller in (acme, platform) for name in (second, second, by_alias)]
        for caller, source, destination in (*calls, (acme, spare, second), (acme, spare, by_alias)):
            blob = acme.encrypt(key_id=source, plaintext=b"x").ciphertext_blob
            caller.re_encrypt(ciphertext_blob=blob, destination_key_id=destination)
        acme.generate_random(number_of_bytes=1)
        delivered(operator, acme, operation="GenerateRandom")
        (tmp_path / "operator.json").write_text(json.dumps(region.read()))
        copy = shutil.copytree(
            region.folder / "objects/AWSLogs",
            tmp_path / "copy/AWSLogs",
            ignore=shutil.ignore_patterns(made[2].account, ".*", "*Digest"),
        )
        for source in (["--endpoints", tmp_path / "operator.json"], [region.folder / "objects"], [copy.parent]):
            words = ["audit", "query", *map(str, source), "--all-accounts", "--key=alias/orders", "--json"]
            words += ["--operation=ReEncrypt", "--succeeded"]
            assert main(words) == 0
            assert len(capsys.readouterr().out.splitlines()) == 8, source
            for totals in ("--by-caller", "--by-role"):
                assert main([*words, totals]) == 0
                assert sum(one["calls"] for one in json.loads(capsys.readouterr().out)) == 8, (source, totals)
