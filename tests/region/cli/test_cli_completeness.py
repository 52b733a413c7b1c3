"""Safety rule 4, for every command: a result that may be incomplete exits with 1 and says why, lists have all their
pages, and an interrupted bulk change says what it did and what remains.

A new command goes into one of the tables below.
"""

import json
import os
import re
import shlex
import signal
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial

import anyio
import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_public_key

from keycluster import KeyClient, errors
from keycluster.cli.common import completeness
from keycluster.cli.main import main
from keycluster.cli.parser import all_commands
from keycluster.cli.tree import build_parser
from keycluster.client.hsm.client import HsmClient, HsmUnavailable
from tests.support.certificate_authority import new_ca
from tests.support.policy_region import allow, policy
from tests.support.region.dev_region import dev_region
from tests.support.token_issuer import URL, TokenIssuer, key_set
from tests.support.trail.barrier import wait_for_trail
from tests.support.waiting import wait_for

HOME, AWAY = "us-east-1", "eu-west-1"
NARROW, TENANT = "--endpoints narrow.json", "--endpoints tenant.json"
OFFICER = "--tenant dev/hsm/tenant --passphrase-file dev/hsm/officer-password"
WEB = "--credentials web.toml --password-file web.password"
DOWN = "is missing from this result"

DENIED = {
    "key list": "kms:ListAliases",
    "key list --search app": "kms:ListAliases",
    "key list --unused-days 1": "kms:GetKeyLastUsage",
    "key list --tag team": "kms:ListResourceTags",
    "key describe alias/app": "Tags can't be read",
    "key access alias/app": "iam:GetAccountAuthorizationDetails",
    "key put-policy alias/app open.json --preview": "recent calls weren't checked",
    "key put-policy alias/app open.json --dry-run": "iam:GetAccountAuthorizationDetails",
    "alias update alias/app alias/other --dry-run": "recent calls weren't checked",
    "key disable-material alias/app {material} --dry-run": "recent calls weren't checked",
    "iam user describe alice": "Groups can't be read",
    "iam role describe app": "AttachedPolicies can't be read",
    "iam group describe team": "PolicyNames can't be read",
    "iam managed-policy describe shared": "Versions can't be read",
    "iam access-key list --user alice": "AccessKeyLastUsed can't be read",
}
"""Complete for the account's root, but not for a user with few permissions. The value is part of the reason."""
PARTIAL = {
    f"key list --state Enabled {TENANT}": "1 keys weren't searched",
    f"key list --long {TENANT}": "kms:DescribeKey",
    f"account review {TENANT}": "1 of 1 keys",
    f"key replicate {AWAY} --all --dry-run {TENANT}": "can't be examined",
    "audit query --key {hidden}": "only the trail of its account",
    "audit query dev/objects --account 123456789012 --key {hidden}": "only the trail of its account",
    "audit query damaged": "json.gz",
    "audit usage damaged --no-summaries --account 123456789012": "json.gz",
    "audit usage damaged --no-summaries --all-accounts": "json.gz",
    "audit summarise damaged": "json.gz",
    f"operator left-behind --issuer {URL}/app --subject mistyped": "no record of this person",
    f"grant list --made-by AKIA{'A' * 16}": "no access key with this id",
    f"grant revoke --made-by AKIA{'A' * 16}": "no access key with this id",
    f"grant revoke --made-by AKIA{'A' * 16} --dry-run": "no access key with this id",
}
OUTAGE = {
    f"hsm service-user list {OFFICER}": DOWN,
    f"hsm cluster-key list {OFFICER}": DOWN,
    f"hsm user list {OFFICER}": DOWN,
    f"hsm kmip-cert list {OFFICER}": DOWN,
    f"hsm backup status {OFFICER}": DOWN,
    f"hsm quorum show {OFFICER}": DOWN,
    f"hsm cluster-key delete {{cluster_key}} --dry-run {OFFICER}": DOWN,
    f"hsm user delete web --dry-run {OFFICER}": DOWN,
    f"hsm user keys {OFFICER}": "may",
    "hsm key list --credentials web.toml": "may",
}
"""Complete until two of three HSM nodes are down."""
VERDICTS = {
    "doctor": "n3",
    "region check-standby n3": "n3",
    f"hsm status {OFFICER}": "hsm3",
    f"hsm log hsm3 {OFFICER}": "hsm3",
    "hsm kmip-key list --client dev/hsm/kmip --address {kmip}": "NotReady",
}
"""Their status 1 has a wider meaning, and their own words name what is down."""
OTHER_VERDICTS = ["audit verify", "region compare", "key check-failover"]
"""The same, with a test for each below."""
LISTS = [
    "key list",
    "key list --tag team",
    "key describe alias/app",
    "key rotations alias/app",
    "key list-tags alias/app",
    f"key related {AWAY}",
    "alias list",
    "grant list alias/app",
    "iam user list",
    "iam role list",
    "iam group list",
    "iam group describe team",
    "iam policy list --user alice",
    "iam managed-policy list",
    "iam managed-policy describe shared",
    "iam access-key list --user idle",
    "iam session list",
    "iam issuer list",
    "iam oidc-provider list",
    "iam trust-anchor list",
    "iam certificate-profile list",
    "iam crl list",
    "account list",
    "account organisation list",
    "service list",
    "access-key list",
    "operator list",
    "node list-tokens",
    "region link list",
    "region former-places",
    "key-store list",
    "audit head",
]
"""Whole or an error, however many pages they take."""
BULK = [
    "grant revoke --made-by {leaked}",
    "account suspend first second third",
    "iam user delete doomed --all",
    "iam role delete doomed --all",
    "iam group delete doomed --all",
    "iam managed-policy delete doomed --all",
]
BULK_ON_KEYS = [
    f"key replicate {AWAY} --all",
    f"key drop-replica {AWAY} --all",
    f"key accept-single-copy {AWAY} --all",
    f"key readmit-replica {AWAY} --all",
    f"key set-primary {AWAY} --all",
    f"key promote --all-from {AWAY}",
]
"""Each works on the keys as the one before has left them."""
BULK_IN_HSMS = f"hsm key delete doomed {WEB}"
WHOLE = {
    "": "dev setup console env completion status login whoami",
    "key": "policy create enable disable schedule-deletion cancel-deletion update-description import delete-material "
    "rotate enable-rotation disable-rotation tag untag public-key reset-policy enable-material",
    "alias": "create delete",
    "data": "encrypt decrypt re-encrypt generate-data-key random encrypt-file decrypt-file sign verify mac",
    "iam": "whoami assume-role get-session-token simulate",
    "iam user": "create update tag untag",
    "iam role": "create trust allow-certificates update tag untag",
    "iam group": "create update add remove",
    "iam policy": "put show delete",
    "iam managed-policy": "create show update set-default attach detach tag untag",
    "iam access-key": "create deactivate activate delete",
    "iam session": "revoke",
    "iam issuer": "register deregister",
    "iam oidc-provider": "create add-audience remove-audience tag untag delete",
    "iam trust-anchor": "enable disable delete update",
    "iam certificate-profile": "enable disable delete",
    "iam crl": "import enable disable delete",
    "grant": "create retire",
    "account": "create name close abandon-key-store",
    "account guardrail": "show set remove",
    "account organisation": "add remove",
    "operator": "bind unbind revoke reinstate",
    "service": "create allow remove",
    "audit": "serve",
    "node": "run join create-token revoke-token remove ready",
    "region": "init recover restore transfer-leader confirm-time confirm-wipe custody",
    "region archive": "release stop acknowledge",
    "region quorum": "new-key approve set off show collect recover",
    "region address": "set show unset",
    "region domain-key": "rotate status",
    "region authority": "renew status",
    "region link": "offer accept update confirm remove",
    "backup": "create",
    "recovery-key": "status create",
    "access-key": "create deactivate recover",
    "config": "haproxy prometheus template",
    "seal": "change",
    "endpoints": "update export",
    "kubernetes": "run-plugin init-pod",
    "hsm": "run probe init join renew remove enable-applications restore rotate register zeroise",
    "hsm device": "test adopt",
    "hsm service-user": "set delete",
    "hsm user": "create reset credentials revoke allow disallow delete-key change-password",
    "hsm key": "generate import share unshare public-key sign csr certificate",
    "hsm backup": "new-key create enable off verify",
    "hsm quorum": "new-key approve set off",
    "hsm pkcs11": "setup serve",
    "hsm kmip-cert": "issue revoke",
    "hsm kmip-key": "create pin",
    "key-store": "create update connect disconnect delete",
    "test": "bench simulate torture",
    "theft": "declare accept",
}
"""They make one change, or give one answer: it is whole, or they fail."""
EXPLAINED = {
    "data inspect": "tests/cli/test_data_inspect.py",
    "logout": "tests/region/access/test_login.py",
    **dict.fromkeys(
        (
            f"theft {verb}"
            for verb in ["status", "lock-out", "replace-roots", "rotate", "disable-material", "enable-material"]
        ),
        "they need a theft: tests/region/cli/test_cli_thefts.py",
    ),
    **dict.fromkeys(("account export", "account verify-export"), "tests/cli/test_account_export.py"),
    "account describe": "one response",
    "iam oidc-provider describe": "one response",
    "iam trust-anchor describe": "one response",
    "iam certificate-profile describe": "one response",
    "iam crl describe": "one response",
    "key-store describe": "one response",
    "seal list": "one local file",
    "account quota": "one call for all accounts",
    "account resume": "one call for all accounts",
    "region switchover": "one change of roles, which it reports step by step",
    "region confirm-restore": "refuses to confirm while the trail is incomplete, or a write isn't replayed",
    "key take-back": "needs --partial if parts of the archive weren't checked, and prints each key as it returns",
    "backup verify": "fails for each object that it can't read",
    "config check": "names the checks that it never makes beside a running node, or without a passphrase",
    "seal test": "names the seals that it tests only if they are named",
}
"""They look like lists or bulk changes, and aren't run here."""
COMMANDS = dict(all_commands(build_parser()))


def command_of(line):
    return max((name for name in COMMANDS if f"{line} ".startswith(f"{name} ")), key=len)


@pytest.mark.smoke
def test_every_command_has_answered_the_rule():
    lines = [*DENIED, *PARTIAL, *OUTAGE, *VERDICTS, *OTHER_VERDICTS, *LISTS, *BULK, *BULK_ON_KEYS, BULK_IN_HSMS]
    whole = [f"{noun} {verb}".strip() for noun, verbs in WHOLE.items() for verb in verbs.split()]
    assert sorted([*set(map(command_of, lines)), *whole, *EXPLAINED]) == sorted(COMMANDS)
    for name in whole:
        actions, verb = COMMANDS[name]._actions, name.split()[-1]
        flags = {flag for action in actions for flag in action.option_strings}
        assert not verb.startswith(("list", "describe", "query", "review", "check")), name
        assert not [flag for flag in flags if flag.startswith(("--all-", "--limit", "--csv")) or flag == "--all"], name
    for name, parser in COMMANDS.items():
        assert parser.get_default("limit") is None, f"a default of --limit would cut `{name} --json` short"


class CommandScene:
    """Runs commands in this process, in a directory whose `dev` is a region's."""

    def __init__(self, folder, region):
        self.folder, self.region, self.values = folder, region, {}

    def run(self, line):
        """Returns the exit status, standard output and standard error."""
        words, name = shlex.split(line.format(**self.values)), command_of(line)
        is_offline = name.startswith("audit") and not f"{line} --".removeprefix(f"{name} ").startswith("--")
        if "--dir" in COMMANDS[name]._option_string_actions and "--endpoints" not in words and not is_offline:
            words += ["--dir", "dev"]
        files = [self.folder / "stdout", self.folder / "stderr"]
        with pytest.MonkeyPatch.context() as patch, files[0].open("w") as out, files[1].open("w") as err:
            patch.chdir(self.folder)
            patch.setattr("sys.stdout", out)
            patch.setattr("sys.stderr", err)
            status = main(words, catch_interrupts=True)
        return status, *(file.read_text() for file in files)

    def ok(self, *lines):
        """Returns the last line's output."""
        for line in lines:
            status, printed, said = self.run(line)
            assert status == 0, f"{line}: {said}"
        return printed.strip()

    def json(self, line):
        return json.loads(self.ok(f"{line} --json"))

    def write(self, name, text):
        (self.folder / name).write_text(text)


@contextmanager
def scene_of(tmp_path_factory, *options):
    folder = tmp_path_factory.mktemp("scene")
    with dev_region(folder / "dev", *options) as region:
        yield CommandScene(folder, region)


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    with scene_of(tmp_path_factory, "--nodes", "1", "--regions", f"{HOME},{AWAY}") as scene:
        add_two_of_everything(scene)
        add_restricted_callers(scene)
        add_damaged_trail(scene)
        yield scene


def add_two_of_everything(scene):
    (scene.folder / "keys.json").write_bytes(key_set(TokenIssuer()))
    scene.ok("iam group create team", "iam group create others", "iam user create alice", "iam user create idle")
    for number, name in enumerate(("app", "other")):
        authority = new_ca(f"CN={name}")
        scene.write("ca.pem", authority.pem)
        scene.write("ca.crl", authority.crl().decode())
        scene.ok(
            f"key create --alias alias/{name} --tag team=shop --tag stage=test",
            "key rotate alias/app",
            f"grant create alias/app user/alice --allow Encrypt --name {name}",
            f"iam role create {name} --trusts root",
            f"iam policy put {name} --user alice --allow sts:AssumeRole --on *",
            f"iam group add team --user {('alice', 'idle')[number]}",
            f"iam access-key create --user idle --save idle-{name}.json",
            f"iam issuer register {URL}/{name} --audience a --jwks keys.json",
            f"iam oidc-provider create {URL}/{name} --audience a",
            f"iam role allow-certificates {name} --ca ca.pem --subject CN=db1",
            f"iam crl import ca.crl --trust-anchor {name}",
            f"operator revoke --issuer {URL}/{name} --subject leaver",
            f"service create {name}",
            f"account create {name} --save {name}.json",
            f"account organisation add o-a1b2c3d4e5 {name} --path r-ab12",
            "node create-token --az new",
        )
    scene.values["material"] = scene.json("key rotations alias/app")["Materials"][0]["KeyMaterialId"]
    scene.ok("iam access-key create --user alice --save alice.json")
    scene.ok(*(f"iam assume-role {name} --endpoints alice.json --save as-{name}.json" for name in ("app", "other")))
    scene.ok(
        "iam managed-policy create shared --allow kms:Encrypt --on *",
        "iam managed-policy create second --allow kms:Encrypt --on *",
        "iam managed-policy update shared --allow kms:Sign --on *",
        "iam managed-policy attach shared --user alice",
        "iam managed-policy attach shared --role app",
    )


def add_restricted_callers(scene):
    """`narrow` may read little, and the root of `tenant` may not read its only key."""
    reads = "kms:ListKeys,kms:DescribeKey,kms:GetKeyPolicy,kms:ListGrants,keycluster:*,iam:GetUser,iam:GetRole,"
    reads += "iam:GetGroup,iam:GetPolicy,iam:ListUserPolicies,iam:ListRolePolicies,iam:ListAccessKeys"
    scene.ok(
        "iam user create narrow",
        f"iam policy put reads --user narrow --allow {reads} --on *",
        "iam access-key create --user narrow --save narrow.json",
        "account create tenant --save tenant.json",
    )
    owner = scene.ok(f"iam user create owner {TENANT}")
    scene.write("own.json", policy(allow("kms:*", owner)))
    scene.write("open.json", policy(allow("kms:*", "123456789012"), allow("kms:Decrypt", "*")))
    scene.ok(
        f"iam policy put keys --user owner --allow kms:CreateKey --on * {TENANT}",
        f"iam access-key create --user owner --save owner.json {TENANT}",
    )
    created = scene.json("key create --multi-region --policy own.json --endpoints owner.json")
    scene.values["hidden"] = created["KeyMetadata"]["Arn"]


def add_damaged_trail(scene):
    wait_for_trail(scene.region.endpoints_file, region=HOME)
    assert "AssumeRole" in scene.run("audit query --operation AssumeRole")[1]
    (scene.folder / "dev/objects").copy(scene.folder / "damaged")
    for file in scene.folder.glob("damaged/**/*"):
        if file.is_file() and "CloudTrail" not in file.parts:
            file.unlink()  # The summaries would stand in for the damaged file.
    file = min((scene.folder / "damaged").rglob(f"123456789012/CloudTrail/{HOME}/**/*.json.gz"))
    file.unlink()  # It is read-only.
    file.with_name(file.name.replace("SMALL", "LARGE")).write_bytes(b"damaged")  # Small files get no summary.


def assert_incomplete(scene, line, reason):
    formats = ["", "--json", *(["--csv"] if "--csv" in COMMANDS[command_of(line)]._option_string_actions else [])]
    for form in formats:
        form += " --by-key" * (form == "--csv" and line.startswith("audit query"))  # noqa: PLW2901
        status, _, said = scene.run(f"{line} {form}")
        assert status == 1, f"{form}: {said}"
        if form == "--json":
            error = json.loads(said.splitlines()[-1])
            assert (error["code"], reason in " ".join(error["omissions"])) == ("Incomplete", True), said
        else:
            assert re.search(f"^keycluster: incomplete: .*{re.escape(reason)}", said, re.MULTILINE), said


@pytest.mark.parametrize("line", DENIED)
def test_a_result_without_a_permission_is_incomplete(scene, line):
    scene.ok(line, f"{line} --json")
    assert_incomplete(scene, f"{line} {NARROW}", DENIED[line])


@pytest.mark.parametrize("line", PARTIAL)
def test_a_result_with_an_omission_is_incomplete(scene, line):
    assert_incomplete(scene, line, PARTIAL[line])


@pytest.mark.parametrize("line", ["account review", "account review --csv", "audit query", "audit query dev/objects"])
def test_records_that_are_about_to_be_delivered_are_no_omission(scene, line):
    scene.ok("data random 1 --json", line)


@pytest.mark.parametrize("line", ["key list", "audit query", "audit query dev/objects", "audit query --by-caller"])
def test_only_a_table_has_a_default_limit_and_only_an_explicit_one_is_no_omission(scene, line, monkeypatch):
    monkeypatch.setattr(completeness, "TABLE_ROWS", 1)
    status, printed, said = scene.run(line)
    assert (status, len(printed.splitlines()), "incomplete: there are more than 1" in said) == (1, 2, True)
    assert len(scene.ok(f"{line} --limit 1").splitlines()) == 2
    assert len(scene.ok(f"{line} --json")) > len(scene.ok(f"{line} --json --limit 1"))


def test_other_regions_and_the_guardrails_conditions_are_the_scope_and_no_omission(scene):
    own, office = "--endpoints app.json", {"NotIpAddress": {"aws:SourceIp": "203.0.113.0/24"}}
    key = scene.json("key create --multi-region --alias alias/related")["KeyMetadata"]["Arn"]
    scene.write("guardrail.json", policy(allow("kms:Decrypt", Effect="Deny", Condition=office)))
    scene.ok(f"key replicate {key} {AWAY}", f"key create --multi-region {own}", "account guardrail set guardrail.json")
    try:
        for line, named in ((f"key access {key}", [AWAY]), (f"account review {own}", ["other regions", "guardrail"])):
            text, found = " ".join(scene.ok(line).split()), scene.json(line)
            assert ("NOT CHECKED" in text, found["LeftOut"]) == (False, [])
            assert all(name in text.partition("Never listed:")[2] and name in found["NotCovered"] for name in named)
        assert "not-checked" not in scene.ok(f"account review --csv {own}")
        listed, _, scope = scene.run("account review --all-accounts")[1].partition("Never listed:")
        assert ("guardrail" in listed, "guardrail" in scope) == (False, True)
    finally:
        scene.ok("account guardrail remove")


def test_parts_that_no_other_account_can_read_are_no_omission(scene):
    tenant = scene.json(f"iam whoami {TENANT}")["Account"]
    for actions, status in (("kms:*", 0), ("kms:DescribeKey", 1)):
        scene.write("shared.json", policy(allow("kms:*", "123456789012"), allow(actions, tenant)))
        arn = scene.json("key create --policy shared.json")["KeyMetadata"]["Arn"]
        found, _, said = scene.run(f"key describe {arn} {TENANT}")
        assert (found, "Aliases" in said, "Grants" in said) == (status, False, bool(status)), said


def test_a_damaged_trail_is_not_verified(scene):
    assert scene.run("audit verify damaged")[0] == 1


def test_a_region_that_refuses_is_not_compared(scene):
    key = scene.json("key create --multi-region")["KeyMetadata"]["KeyId"]
    scene.ok(f"key replicate {key} {AWAY}")
    away = json.loads((scene.folder / "dev/endpoints.json").read_text())
    away |= {"secret_access_key": "x" * 40, "regions": {AWAY: away["regions"][AWAY]}}
    scene.write("away.json", json.dumps(away))
    (scene.folder / "away.json").chmod(0o600)
    for line in ("region compare away.json", f"key check-failover {key} --failover-endpoints away.json"):
        assert scene.run(line)[0] in (1, 2)
        assert scene.run(f"{line} --json")[0] in (1, 2)


@pytest.mark.parametrize("line", LISTS)
def test_a_list_has_all_its_pages(scene, line, monkeypatch):
    real = KeyClient._call

    def with_small_pages(client, operation, request, timeout):
        sizes = {name: 1 for name in ("limit", "max_items", "page_size") if name in request.__struct_fields__}
        if operation.name == "ListResourceTags":  # Its default page holds all tags that a key may have.
            sizes = {}
        return real(client, operation, msgspec.structs.replace(request, **sizes), timeout)

    def shape(value):
        """Times and counters change between two runs."""
        if isinstance(value, dict):
            return {name: shape(member) for name, member in value.items()}
        return list(map(shape, value)) if isinstance(value, list) else None

    def is_equal():
        whole = shape(scene.json(line))
        with monkeypatch.context() as patch:
            patch.setattr(KeyClient, "_call", with_small_pages)
            return shape(scene.json(line)) == whole

    assert is_equal() or is_equal()  # A first digest, or a link's state, may appear between two runs.


# Bulk changes.


def interrupt_twice(scene, line, *, first=1):
    """Ends the command with Ctrl-C after `first` calls, then with an outage after one more, and then lets it finish."""
    real, allowed, fault = KeyClient._call, 0, None

    async def failing(client, operation, request, timeout):
        nonlocal allowed
        if operation.is_change and (allowed := allowed - 1) < 0:
            await fault()
        return await real(client, operation, request, timeout)

    async def outage():
        raise errors.NodesUnreachable("no node responds")

    async def ctrl_c():
        os.kill(os.getpid(), signal.SIGINT)
        await anyio.sleep_forever()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(KeyClient, "_call", failing)
        patch.setattr("keycluster.cli.keys.key_regions.CONCURRENT_CALLS", 1)
        allowed, fault = first, ctrl_c
        status, _, said = scene.run(line)
        kinds = [one.partition(": ")[0] for one in said.splitlines()]
        assert (status, kinds.count("done"), "remaining" in kinds) == (130, first, True), said
        allowed, fault = 1, outage
        status, printed, said = scene.run(f"{line} --json")
        report = json.loads(printed or said)  # The commands on keys go on after a failure, and then list both.
        done, remaining = (report["Keys"], report["Failures"]) if printed else (report["done"], report["remaining"])
        assert (status, len(done), bool(remaining), "no node responds" in printed + said) == (1, 1, True, True)
    scene.ok(line)


@pytest.mark.parametrize("line", BULK)
def test_an_interrupted_bulk_change_says_what_it_did_and_what_remains(scene, line):
    noun, kind = line.split()[:2]
    if noun == "grant":
        scene.ok("iam user create thief", "iam policy put all --user thief --allow kms:* --on *")
        scene.values["leaked"] = scene.json("iam access-key create --user thief --save thief.json")["AccessKeyId"]
        for key in (scene.ok("key create") for _ in range(3)):
            scene.ok(f"grant create {key} root --allow Encrypt --endpoints thief.json")
    elif noun == "account":
        scene.ok(*(f"account create {name} --save {name}.json" for name in line.split()[2:]))
    elif kind == "managed-policy":
        scene.ok("iam managed-policy create doomed --allow kms:Sign --on *")
        scene.ok(*["iam managed-policy update doomed --allow kms:Verify --on *"] * 3)
    else:
        scene.ok(f"iam {kind} create doomed" + " --trusts root" * (kind == "role"))
        scene.ok(*(f"iam policy put p{number} --{kind} doomed --allow kms:Sign --on *" for number in range(3)))
    interrupt_twice(scene, line, first=2 if noun == "grant" else 1)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_a_bulk_change_with_a_report_in_json(scene, monkeypatch, number):
    names, real = [f"signal-{number}-{each}" for each in "abc"], KeyClient._call
    scene.ok(*(f"account create {name} --save {name}.json" for name in names))
    changes = []

    async def signalled(client, operation, request, timeout):
        if operation.is_change and changes:
            assert callable(signal.getsignal(number))  # Otherwise the signal would end pytest.
            os.kill(os.getpid(), number)
            await anyio.sleep_forever()
        changes.extend([operation] * operation.is_change)
        return await real(client, operation, request, timeout)

    monkeypatch.setattr(KeyClient, "_call", signalled)
    status, _, said = scene.run(f"account suspend {' '.join(names)} --json")
    report = json.loads(said)
    assert (status, len(report["done"]), len(report["remaining"])) == (130, 1, 2)


def test_an_interrupted_change_of_all_keys_says_what_it_did_and_what_remains(tmp_path_factory):
    def are_settled(primary):
        lists = (scene.json(f"key list --long --region {region}")["Keys"] for region in (HOME, AWAY))
        keys = [key["KeyMetadata"] for listed in lists for key in listed]
        states = [(key["KeyState"], key["MultiRegionConfiguration"]["PrimaryKey"]["Region"]) for key in keys]
        return states == [("Enabled", primary)] * 6

    with scene_of(tmp_path_factory, "--nodes", "1", "--regions", f"{HOME},{AWAY}") as scene:
        scene.ok(*["key create --multi-region"] * 3)
        for line in BULK_ON_KEYS:
            interrupt_twice(scene, line)
            if "promote" not in line:
                wait_for(partial(are_settled, AWAY if "set-primary" in line else HOME))


# Nodes that are down.


@pytest.fixture(scope="module")
def outage(tmp_path_factory):
    """A region with one node of three down, and its HSM cluster with two of three."""
    with scene_of(tmp_path_factory, "--nodes", "3", "--hsm", "3") as scene:
        scene.write("web.password", "a password for tests")
        scene.ok(
            "key create --key-store " + scene.region.read()["hsm"]["custom_key_store_id"],
            f"hsm enable-applications {OFFICER}",
            f"hsm user create web --password-file web.password {OFFICER}",
            f"hsm user credentials web --out web.toml {OFFICER}",
        )
        scene.values["cluster_key"] = scene.json(f"hsm cluster-key list {OFFICER}")["Keys"][0]["Key"]
        scene.values["kmip"] = scene.region.read()["hsm"]["kmip"]["addresses"][0]
        scene.interrupted_deletion = interrupt_deletion(scene)
        scene.ok(*OUTAGE, *(line for line in VERDICTS if line.startswith("hsm")))
        for pid in scene.region.hsms()[1:]:
            os.kill(pid, signal.SIGKILL)
        scene.region.kill_node("n3")
        wait_for(lambda: scene.run("hsm key list --credentials web.toml")[0] == 1)
        yield scene


def interrupt_deletion(scene):
    """Deletes a key with its certificate, and loses the connection between the two."""
    scene.ok(f"hsm key generate doomed --type p-256 {WEB}")
    public_key = load_pem_public_key(scene.ok("hsm key public-key doomed --credentials web.toml").encode())
    name, now = x509.Name.from_rfc4514_string("CN=test"), datetime.now(UTC)
    certificate = x509.CertificateBuilder(name, name, public_key, 1, now, now + timedelta(days=1))
    scene.write("doomed.pem", certificate.sign(Ed25519PrivateKey.generate(), None).public_bytes(Encoding.PEM).decode())
    scene.ok(f"hsm key certificate doomed --in doomed.pem {WEB}")
    real, deleted = HsmClient.delete, []

    def delete(client, name):
        if deleted:
            raise HsmUnavailable("no member responds")
        deleted.append(name)
        return real(client, name)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(HsmClient, "delete", delete)
        return scene.run(f"{BULK_IN_HSMS} --json")


def test_an_interrupted_deletion_in_the_hsms_says_what_remains(outage):
    status, _, said = outage.interrupted_deletion
    assert (status, *(len(json.loads(said)[part]) for part in ("done", "remaining"))) == (1, 1, 1)


@pytest.mark.parametrize("line", OUTAGE)
def test_a_result_without_a_member_is_incomplete(outage, line):
    assert_incomplete(outage, line, OUTAGE[line])


@pytest.mark.parametrize("line", VERDICTS)
@pytest.mark.parametrize("form", ["", "--json"])
def test_a_check_that_could_not_be_made_does_not_pass(outage, line, form):
    status, printed, said = outage.run(f"{line} {form}")
    assert (status, VERDICTS[line] in printed + said) == (1, True), printed + said
