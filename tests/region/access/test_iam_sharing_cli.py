"""The commands for groups, managed policies, tags, boundaries and organisations, against a real region."""

import json
from collections import Counter
from pathlib import Path

import pytest
import trio

from keycluster import KeyClient, SyncKeyClient
from keycluster.cli.main import main
from tests.support.policy_region import allow, deny, policy
from tests.support.region.dev_region import dev_region
from tests.support.region.shell import Shell
from tests.support.region.team import Team
from tests.support.token_issuer import URL, TokenIssuer, key_set

ACCOUNT = "123456789012"
IAM = f"arn:aws:iam::{ACCOUNT}"


@pytest.fixture(scope="module")
def region(tmp_path_factory):
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "3") as running:
        yield running


class Words(Shell):
    """Takes a command line as one string."""

    def ok(self, line):
        return self.says(*line.split())

    def json(self, line):
        return json.loads(self.ok(f"{line} --json"))

    def stderr(self, line, status):
        assert main(line.split()) == status
        return self._capfd.readouterr().err

    def everything(self, line):
        assert main(line.split()) == 0
        return " ".join("".join(self._capfd.readouterr()).split())

    def user(self, name, options=""):
        self.ok(f"iam user create {name} {options}")
        self.ok(f"iam access-key create --user {name} --save {name}.json")

    def may_read(self, user, key):
        status = main(["key", "policy", key, "--endpoints", f"{user}.json"])
        assert status == 0 or "AccessDenied" in self._capfd.readouterr().err
        self._capfd.readouterr()
        return status == 0


@pytest.fixture
def cli(region, capfd, monkeypatch, tmp_path):
    monkeypatch.setenv("KEYCLUSTER_ENDPOINTS", str(region.endpoints_file))
    monkeypatch.chdir(tmp_path)
    return Words(capfd)


def test_a_group_passes_on_the_version_that_is_in_effect(cli):
    key = cli.ok("key create")
    cli.user("ann")
    arn = cli.ok(f"iam managed-policy create look --path /team/ --allow kms:GetKeyPolicy --on {key} --tag a=b")
    assert arn == f"{IAM}:policy/team/look"
    cli.ok("iam group create staff")
    cli.ok("iam managed-policy attach look --group staff")
    assert not cli.may_read("ann", key)
    cli.ok("iam group add staff --user ann")
    assert cli.may_read("ann", key)
    assert cli.ok("iam managed-policy update look --allow kms:Encrypt --on *") == "v2 of policy look is in effect"
    assert not cli.may_read("ann", key)
    assert "kms:Encrypt" in cli.ok("iam managed-policy show look")
    assert "kms:GetKeyPolicy" in cli.ok("iam managed-policy show look --version v1")
    cli.ok("iam managed-policy set-default look v1")
    cli.ok("iam group update staff --name crew")
    assert cli.may_read("ann", key)
    assert cli.json("iam managed-policy describe look")["AttachedTo"] == [{"GroupName": "crew"}]
    assert arn in cli.ok("iam managed-policy list")
    assert {"ann", arn} <= set(cli.ok("iam group describe crew").split())
    assert "crew" in cli.ok("iam user describe ann")
    cli.ok("iam group remove crew --user ann")
    assert not cli.may_read("ann", key)
    assert "hint: --all" in cli.stderr("iam managed-policy delete look", 1)
    cli.ok("iam managed-policy delete look --all")
    assert "managed-policy list" in cli.stderr("iam managed-policy attach look --user ann", 1)


def test_a_sixth_version_needs_room(cli):
    cli.ok("iam managed-policy create busy --allow kms:Encrypt --on *")
    update = "iam managed-policy update busy --allow kms:Decrypt --on *"
    for _ in range(4):
        cli.ok(update)
    assert "delete --version" in cli.stderr(update, 1)
    cli.ok("iam managed-policy delete busy --version v1")
    assert cli.ok(update).startswith("v6")


def test_a_boundary_limits_a_user_and_is_never_removed_in_passing(cli):
    key = cli.ok("key create")
    cli.ok("iam managed-policy create fence --path /limits/ --allow kms:Encrypt --on *")
    cli.user("ben", "--boundary fence")
    cli.ok("iam managed-policy attach aws/AdministratorAccess --user ben")
    cli.ok("iam managed-policy attach fence --user ben")
    assert "permissions boundary of user ben" in cli.stderr("iam managed-policy delete fence --all", 1)
    assert "AccessDenied" in cli.stderr("iam managed-policy delete aws/AdministratorAccess --all", 1)
    assert len(cli.json("iam user describe ben")["AttachedPolicies"]) == 2
    assert not cli.may_read("ben", key)
    cli.ok("iam user update ben --no-boundary --name benjamin")
    assert cli.may_read("ben", key)
    assert "nothing to change" in cli.stderr("iam user update benjamin", 2)


def test_tags_decide_and_a_role_is_updated(cli):
    key = cli.ok("key create")
    cli.user("cat", "--tag team=red")
    Path("red.json").write_text(policy(allow("kms:*", Condition={"StringEquals": {"aws:PrincipalTag/team": "red"}})))
    cli.ok("iam policy put red --user cat --document red.json")
    assert cli.may_read("cat", key)
    cli.ok("iam user tag cat team=blue floor=2")
    assert not cli.may_read("cat", key)
    cli.ok("iam user untag cat team")
    assert cli.json("iam user describe cat")["User"]["Tags"] == [{"Key": "floor", "Value": "2"}]
    cli.ok("iam role create job --trusts root --tag a=b")
    cli.ok("iam role update job --hours 3 --description nightly --boundary aws/ReadOnlyAccess")
    shown = cli.ok("iam role describe job")
    assert all(part in shown for part in ("a=b", "3 h", "nightly", "aws:policy/ReadOnlyAccess"))


def test_delete_all_removes_whatever_blocks_the_deletion(cli):
    cli.user("dan")
    cli.ok("iam role create gone --trusts root")
    cli.ok("iam group create old")
    for holder in ("--user dan", "--role gone", "--group old"):
        cli.ok(f"iam policy put p {holder} --allow kms:Encrypt --on *")
        cli.ok(f"iam managed-policy attach aws/ViewOnlyAccess {holder}")
    cli.ok("iam user create eve")
    for user in ("dan", "eve"):
        cli.ok(f"iam group add old --user {user}")
    for holder in ("user delete dan", "role delete gone", "group delete old"):
        assert "hint: --all" in cli.stderr(f"iam {holder}", 1)
        cli.ok(f"iam {holder} --all")
    assert "old" not in cli.ok("iam group list")


def test_a_caller_with_few_permissions_sees_what_it_may(cli, capfd):
    cli.user("fay")
    cli.ok("iam policy put p --user fay --allow iam:GetUser,iam:ListUserPolicies,iam:ListAccessKeys --on *")
    assert main(["iam", "user", "describe", "fay", "--endpoints", "fay.json", "--json"]) == 1
    assert json.loads(capfd.readouterr().out)["Errors"].keys() == {"AttachedPolicies", "Groups"}
    assert main(["iam", "access-key", "list", "--endpoints", "fay.json"]) == 1
    assert capfd.readouterr().out.endswith("?\n")
    assert len(cli.json("iam access-key list --user fay")["AccessKeyLastUsed"]) == 1


def test_a_stored_policy_that_allows_less_than_it_says_gets_a_warning(cli):
    vpce = {"StringEquals": {"aws:SourceVpce": "vpce-1"}}
    trust = {"Effect": "Allow", "Principal": {"AWS": ACCOUNT}, "Action": "sts:AssumeRole", "Condition": vpce}
    Path("key.json").write_text(policy(allow("kms:*", ACCOUNT), allow("kms:*", "*", Condition=vpce)))
    Path("own.json").write_text(policy(allow("kms:*", Condition=vpce)))
    Path("trust.json").write_text(policy(trust))
    Path("deny.json").write_text(policy(deny("kms:*", Condition=vpce)))
    for line in (
        "key create --alias alias/vpc --policy key.json",
        "key put-policy alias/vpc key.json",
        "iam role create vpc --trust-policy trust.json",
        "iam role trust vpc --trust-policy trust.json",
        "iam policy put p --role vpc --document own.json",
        "iam managed-policy create vpc --document own.json",
        "iam managed-policy update vpc --document own.json",
    ):
        assert "no request here has aws:SourceVpce" in cli.stderr(line, 0), line
    for line in ("policy put p --role vpc", "managed-policy create denies", "managed-policy update vpc"):
        assert "accepted only in an Allow" in cli.stderr(f"iam {line} --document deny.json", 1), line
    assert "allows nothing here" in cli.stderr("iam managed-policy attach aws/AmazonS3FullAccess --role vpc", 0)


def test_a_claim_of_an_unregistered_issuer_gets_a_warning_in_an_allow_and_fails_a_deny(cli, capfd):
    name = URL.removeprefix("https://")
    Path("issuer.json").write_bytes(key_set(TokenIssuer("EdDSA")))
    cli.ok(f"iam issuer register {URL} --jwks issuer.json")
    cli.ok("iam role create pods --trusts root")
    for number, (issuer, is_warned) in enumerate(((name, False), (f"x{name}", True))):
        condition = {"StringEquals": {f"{issuer}:sub": "job"}}
        Path("key.json").write_text(policy(allow("kms:*", ACCOUNT), allow("kms:Decrypt", "*", Condition=condition)))
        Path("own.json").write_text(policy(allow("kms:*", Condition=condition)))
        for line in (
            f"key create --alias alias/pods{number} --policy key.json",
            f"key put-policy alias/pods{number} key.json",
            f"key put-policy alias/pods{number} key.json --preview",
            f"key put-policy alias/pods{number} key.json --dry-run",
            "iam policy put p --role pods --document own.json",
            "iam policy put p --role pods --document own.json --dry-run",
            f"iam managed-policy create pods{number} --document own.json",
            f"iam managed-policy update pods{number} --document own.json",
        ):
            assert ("isn't a registered issuer" in cli.everything(line)) is is_warned, line
    Path("own.json").write_text(policy(deny("kms:*", Condition=condition)))
    assert main(["iam", "policy", "put", "p", "--role", "pods", "--document", "own.json"]) == 1
    assert f"x{name}" in capfd.readouterr().err


def test_the_blocking_client_has_the_operations_too(region):
    with SyncKeyClient.from_endpoints(region.endpoints_file) as client:
        client.iam.create_group(group_name="blocking")
        client.iam.create_user(user_name="gus", tags=[{"Key": "a", "Value": "b"}])
        client.iam.add_user_to_group(group_name="blocking", user_name="gus")
        assert [user.user_name for user in client.iam.get_group(group_name="blocking").users] == ["gus"]


def test_leaving_an_organisation_takes_effect_at_every_node(cli, region):
    cli.ok(f"account organisation add o-acme {ACCOUNT} --path o-acme/r-ab12/")
    assert cli.ok("account organisation list").splitlines()[1].split()[:3] == ["o-acme", ACCOUNT, "r-ab12"]
    assert "remove it from there first" in cli.stderr(f"account organisation add o-other {ACCOUNT}", 1)
    cli.ok(f"account organisation remove {ACCOUNT}")

    async def rounds():
        async with Team.of(region) as team, KeyClient.from_endpoints(region.endpoints_file) as root:
            members = allow("kms:Encrypt", "*", Condition={"StringEquals": {"aws:PrincipalOrgID": "o-acme"}})
            await root.put_key_policy(key_id=team.key, policy=policy(allow("kms:*", ACCOUNT), members))
            return await team.give_and_end(
                team.user,
                give=lambda operator: operator.add_account_to_organisation(account=ACCOUNT, organisation_id="o-acme"),
                end=lambda operator: operator.remove_account_from_organisation(account=ACCOUNT),
                count=30,
            )

    assert trio.run(rounds) == (Counter(success=90), Counter(AccessDeniedException=90))
