"""Authorisation by key policies and identity policies, both at a node and in `apply`."""

from collections.abc import Callable
from typing import Any

import pytest

from keycluster.cluster.authorisation.authorise import authorise_on_key
from keycluster.cluster.authorisation.denials import HiddenKeyDenied
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam.inline_policies import DeleteUserPolicy, PutRolePolicy, PutUserPolicy
from keycluster.cluster.schema.records import Table
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import AccessDeniedException
from keycluster.node.kms.serving.handlers.keys.encryption import NO_USABLE_KEY
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.policy_region import OTHER_ROOT, ROOT, PolicyRegion, allow, code_of, deny, from_address, policy

USE = ["kms:Encrypt", "kms:Decrypt", "kms:ReEncrypt*", "kms:DescribeKey"]


class Cast(PolicyRegion):
    """Callers and keys of every kind."""

    def __init__(self) -> None:
        super().__init__()
        self.callers: dict[str, Caller] = {
            "root": self.root,
            "admin": self.user("admin", allow("kms:*")),
            "alice": self.user("alice", allow(USE)),
            "bob": self.user("bob"),
            "app": self.session("app", allow(USE)),
            "root of another": self.other_root,
            "carol of another": self.user("carol", allow("kms:*"), account=OTHER_ACCOUNT),
            "dave of another": self.user("dave", account=OTHER_ACCOUNT),
        }
        bob, dave = self.callers["bob"].principal, self.callers["dave of another"].principal
        app = f"arn:aws:iam::{ACCOUNT}:role/app"
        default = allow("kms:*", ROOT)
        self.keys = {
            "default": self.key(),
            "bob encrypts": self.key(default, allow("kms:Encrypt", bob)),
            "no identity policies": self.key(allow("kms:*", bob)),
            "not for app": self.key(default, deny("kms:*", app)),
            "another account uses": self.key(default, allow(USE, OTHER_ROOT)),
            "dave uses": self.key(default, allow("kms:*", dave)),
            "everybody": self.key(default, allow("kms:*", "*")),
        }


EVERYBODY_HERE = {"root", "admin", "alice", "bob", "app"}
EXPECTED: dict[str, tuple[set[str], set[str]]] = {
    # Who may encrypt, which a node decides, and who may disable the key, which is decided when that is applied.
    "default": ({"root", "admin", "alice", "app"}, {"root", "admin"}),
    "bob encrypts": ({"root", "admin", "alice", "bob", "app"}, {"root", "admin"}),
    "no identity policies": ({"bob"}, {"bob"}),
    "not for app": ({"root", "admin", "alice"}, {"root", "admin"}),
    "another account uses": (
        {"root", "admin", "alice", "app", "root of another", "carol of another"},
        {"root", "admin"},
    ),
    "dave uses": ({"root", "admin", "alice", "app"}, {"root", "admin"}),
    "everybody": (EVERYBODY_HERE | {"root of another", "carol of another"}, EVERYBODY_HERE),
}


@pytest.fixture(scope="module")
def cast() -> Cast:
    return Cast()


@pytest.mark.parametrize("key", EXPECTED)
def test_who_may_do_what(cast: Cast, key: str) -> None:
    """Runs twice, so that the cached decisions are checked too."""
    encrypt = wire.EncryptRequest(key_id=cast.keys[key], plaintext=b"x")
    disable = wire.DisableKeyRequest(key_id=cast.keys[key])
    encrypting, disabling = EXPECTED[key]
    for _ in range(2):
        assert {name for name, caller in cast.callers.items() if cast.may(caller, encrypt)} == encrypting
    for name, caller in cast.callers.items():
        assert cast.may(caller, disable) is (name in disabling), name
        cast.machine.ok(_enable(cast, key), caller=cast.callers["bob" if key == "no identity policies" else "root"])
        cast.hear()


def _enable(cast: Cast, key: str) -> Any:
    return cast.body("EnableKey", wire.EnableKeyRequest(key_id=cast.keys[key]))


TEXTS: dict[str, tuple[str, str, str]] = {
    # Caller, key, and how the refusal of Encrypt ends.
    "nobody allows it": ("bob", "default", "on resource: {key} because no identity-based policy allows the {action}"),
    "the key's policy doesn't": (
        "root",
        "no identity policies",
        "on resource: {key} because no resource-based policy allows the {action}",
    ),
    "the key's policy denies it": (
        "app",
        "not for app",
        "on resource: {key} with an explicit deny in a resource-based policy",
    ),
    "it is another account's": (
        "carol of another",
        "default",
        "on this resource because the resource does not exist in this Region, no resource-based policies allow "
        "access, or a resource-based policy explicitly denies access",
    ),
}


@pytest.mark.parametrize("why", TEXTS)
def test_refusal_has_the_text_of_aws(cast: Cast, why: str) -> None:
    """The same from a node and from `apply`."""
    name, key, ending = TEXTS[why]
    caller, arn = cast.callers[name], cast.keys[key]
    for action, request in (
        ("kms:Encrypt", wire.EncryptRequest(key_id=arn, plaintext=b"x")),
        ("kms:DisableKey", wire.DisableKeyRequest(key_id=arn)),
    ):
        expected = ending.format(key=arn, action=f"{action} action")
        assert cast.refusal(request, caller) == (
            f"User: {caller.principal} is not authorized to perform: {action} {expected}"
        )


def test_operations_on_no_key_are_the_identity_policies_matter(cast: Cast) -> None:
    """The root needs none."""
    for request, action in (
        (wire.ListKeysRequest(), "ListKeys"),
        (wire.ListAliasesRequest(), "ListAliases"),
        (wire.GenerateRandomRequest(number_of_bytes=8), "GenerateRandom"),
        (wire.CreateKeyRequest(), "CreateKey"),
    ):
        assert {name for name in EVERYBODY_HERE if cast.may(cast.callers[name], request)} == {"root", "admin"}
        assert cast.refusal(request, cast.callers["bob"]).endswith(
            f"perform: kms:{action} on resource: * because no identity-based policy allows the kms:{action} action"
        )


def test_key_of_a_blob_is_refused_in_one_text(cast: Cast) -> None:
    """The message is the same for callers in the key's account and in others."""
    for key in ("default", "no identity policies", "dave uses"):
        owner = cast.callers["bob" if key == "no identity policies" else "root"]
        blob = cast.ask(wire.EncryptRequest(key_id=cast.keys[key], plaintext=b"x"), owner).ciphertext_blob
        decrypt = wire.DecryptRequest(ciphertext_blob=blob)
        texts = {cast.refusal(decrypt, caller) for caller in cast.callers.values()}
        assert texts == {"", NO_USABLE_KEY}


def test_re_encryption_needs_both_keys() -> None:
    """There is one action per key, and conditions can test whether both keys are the same."""
    region = PolicyRegion()
    same = {"Condition": {"Bool": {"kms:ReEncryptOnSameKey": "true"}}}
    anywhere = region.user("anywhere", allow(["kms:ReEncryptFrom", "kms:ReEncryptTo"]))
    from_only = region.user("from", allow("kms:ReEncryptFrom"))
    to_only = region.user("to", allow("kms:ReEncryptTo"))
    in_place = region.user("in-place", allow("kms:ReEncrypt*", **same))
    one, two = region.key(), region.key()
    region.ask(wire.CreateAliasRequest(alias_name="alias/one", target_key_id=one))
    blob = region.ask(wire.EncryptRequest(key_id=one, plaintext=b"x")).ciphertext_blob

    def may(caller: Caller, destination: str) -> bool:
        return region.may(caller, wire.ReEncryptRequest(ciphertext_blob=blob, destination_key_id=destination))

    assert [may(caller, two) for caller in (anywhere, from_only, to_only, in_place)] == [True, False, False, False]
    assert may(in_place, one)
    assert may(in_place, "alias/one")


CONDITIONS: dict[str, tuple[dict[str, Any], dict[str, Any], dict[str, Any]]] = {
    # Each case has a condition, the fields of a request that matches it, and those of one that doesn't.
    "encryption context": (
        {"StringEquals": {"kms:EncryptionContext:Team": "a"}},
        {"encryption_context": {"Team": "a", "x": "y"}},
        {"encryption_context": {"Team": "b"}},
    ),
    "names in the encryption context": (
        {"ForAllValues:StringEquals": {"kms:EncryptionContextKeys": ["a", "b"]}},
        {"encryption_context": {"a": "1"}},
        {"encryption_context": {"a": "1", "c": "1"}},
    ),
    "algorithm": (
        {"StringEquals": {"kms:EncryptionAlgorithm": "SYMMETRIC_DEFAULT", "kms:KeySpec": "SYMMETRIC_DEFAULT"}},
        {},
        {"encryption_algorithm": "RSAES_OAEP_SHA_1"},
    ),
    "alias of the request": (
        {"StringEquals": {"kms:RequestAlias": "alias/one"}},
        {"key_id": "alias/one"},
        {"key_id": "alias/two"},
    ),
}


@pytest.mark.parametrize("what", CONDITIONS)
def test_condition_asks_what_the_request_says(what: str) -> None:
    region = PolicyRegion()
    condition, holds, fails = CONDITIONS[what]
    key = region.key()
    for alias in ("alias/one", "alias/two"):
        region.ask(wire.CreateAliasRequest(alias_name=alias, target_key_id=key))
    alice = region.user("alice", allow("kms:Encrypt", Condition=condition))
    assert region.may(alice, wire.EncryptRequest(**{"key_id": key, "plaintext": b"x", **holds}))
    assert not region.may(alice, wire.EncryptRequest(**{"key_id": key, "plaintext": b"x", **fails}))


def test_condition_asks_where_the_request_came_from() -> None:
    region = PolicyRegion()
    condition = {"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}, "Bool": {"aws:SecureTransport": "true"}}
    key = region.key()
    alice = region.user("alice", allow("kms:*", Condition=condition))
    for request in (wire.EncryptRequest(key_id=key, plaintext=b"x"), wire.EnableKeyRequest(key_id=key)):
        assert region.may(from_address(alice, "192.0.2.7"), request)
        assert not region.may(from_address(alice, "198.51.100.7"), request)
        assert not region.may(from_address(alice, "192.0.2.7", secure=False), request)


COMMANDS: dict[str, tuple[str, dict[str, Any], wire.Shape, wire.Shape]] = {
    # An action, a condition, a request for which it holds, and one for which it doesn't. `key` is put in.
    "tags of the request": (
        "kms:TagResource",
        {"StringEquals": {"aws:RequestTag/Team": "a"}},
        wire.TagResourceRequest(key_id="", tags=(wire.Tag(tag_key="Team", tag_value="a"),)),
        wire.TagResourceRequest(key_id="", tags=(wire.Tag(tag_key="Team", tag_value="b"),)),
    ),
    "tags to remove": (
        "kms:UntagResource",
        {"ForAnyValue:StringEquals": {"aws:TagKeys": "a"}},
        wire.UntagResourceRequest(key_id="", tag_keys=("a",)),
        wire.UntagResourceRequest(key_id="", tag_keys=("b",)),
    ),
    "waiting period": (
        "kms:EnableKeyRotation",
        {"NumericGreaterThan": {"kms:RotationPeriodInDays": "100"}},
        wire.EnableKeyRotationRequest(key_id="", rotation_period_in_days=101),
        wire.EnableKeyRotationRequest(key_id="", rotation_period_in_days=100),
    ),
}


@pytest.mark.parametrize("what", COMMANDS)
def test_condition_asks_what_a_command_says(what: str) -> None:
    from msgspec.structs import replace

    region = PolicyRegion()
    action, condition, holds, fails = COMMANDS[what]
    key = region.key()
    alice = region.user("alice", allow(action, Condition=condition))
    assert region.may(alice, replace(holds, key_id=key))
    assert not region.may(alice, replace(fails, key_id=key))


def test_condition_asks_for_a_key_s_tags_and_aliases() -> None:
    region = PolicyRegion()
    tagged = {"StringEquals": {"aws:ResourceTag/Team": "a"}}
    named = {"ForAnyValue:StringLike": {"kms:ResourceAliases": "alias/app/*"}}
    alice = region.user("alice", allow("kms:*", Condition=tagged))
    bob = region.user("bob", allow("kms:*", Condition=named))
    key = region.key(tags=(wire.Tag(tag_key="team", tag_value="a"),))
    requests = (wire.DescribeKeyRequest(key_id=key), wire.EnableKeyRequest(key_id=key))
    assert all(region.may(alice, request) for request in requests)
    assert not any(region.may(bob, request) for request in requests)
    region.ask(wire.CreateAliasRequest(alias_name="alias/app/x", target_key_id=key))
    region.ask(wire.UntagResourceRequest(key_id=key, tag_keys=("team",)))
    assert not any(region.may(alice, request) for request in requests)
    assert all(region.may(bob, request) for request in requests)


def test_alias_needs_rights_of_its_own() -> None:
    """It needs permission on the alias, from an identity policy, and on each key that the alias names."""
    region = PolicyRegion()
    one, two = region.key(), region.key()
    aliases = f"arn:aws:kms:us-east-1:{ACCOUNT}:alias/app-*"
    actions = ["kms:CreateAlias", "kms:UpdateAlias", "kms:DeleteAlias"]
    both = region.user("both", {**allow(actions), "Resource": [aliases, one, two]})
    key_alone = region.user("key-alone", {**allow(actions), "Resource": [one, two]})
    one_key = region.user("one-key", {**allow(actions), "Resource": [aliases, one]})
    create = wire.CreateAliasRequest(alias_name="alias/app-x", target_key_id=one)
    assert not region.may(key_alone, create)
    assert not region.may(both, wire.CreateAliasRequest(alias_name="alias/other", target_key_id=one))
    assert region.may(both, create)
    update = wire.UpdateAliasRequest(alias_name="alias/app-x", target_key_id=two)
    assert not region.may(one_key, update)
    assert region.may(both, update)
    delete = wire.DeleteAliasRequest(alias_name="alias/app-x")
    assert not region.may(one_key, delete)
    assert region.may(both, delete)


# Cached decisions are never stale.


def encrypting(region: PolicyRegion, key: str) -> wire.EncryptRequest:
    return wire.EncryptRequest(key_id=key, plaintext=b"x")


def _key_policy(region: PolicyRegion, key: str) -> None:
    region.ask(wire.PutKeyPolicyRequest(key_id=key, policy=policy(allow("kms:*", ROOT), deny("kms:Encrypt", "*"))))


def _user_policy(region: PolicyRegion, key: str) -> None:
    region.change(PutUserPolicy("alice", "own", policy(allow("kms:Decrypt"))))


def _no_user_policy(region: PolicyRegion, key: str) -> None:
    region.change(DeleteUserPolicy("alice", "own"))


def _role_policy(region: PolicyRegion, key: str) -> None:
    region.change(PutRolePolicy("app", "own", policy(deny("kms:*"))))


STALE: dict[str, tuple[str, Callable[[PolicyRegion, str], None]]] = {
    "the key's policy denies it": ("alice", _key_policy),
    "the user's policy is replaced": ("alice", _user_policy),
    "the user's policy is deleted": ("alice", _no_user_policy),
    "the role's policy denies it": ("app", _role_policy),
}


@pytest.mark.parametrize("what", STALE)
def test_right_ends_in_the_step_that_moves_the_view(what: str) -> None:
    """This holds although the node has cached the decision, the policies and the key."""
    region = PolicyRegion()
    name, change = STALE[what]
    caller = region.user("alice", allow("kms:*")) if name == "alice" else region.session("app", allow("kms:*"))
    key = region.key()
    assert region.may(caller, encrypting(region, key))
    assert region.may(caller, encrypting(region, key))
    change(region, key)
    assert not region.may(caller, encrypting(region, key))


def test_second_decision_reads_and_evaluates_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """The policies have no conditions."""
    region = PolicyRegion()
    alice, key = region.user("alice", allow("kms:*")), region.key(allow("kms:*", ROOT), deny("kms:Sign", "*"))
    assert region.may(alice, encrypting(region, key))
    region.machine.state.reads.clear()

    def evaluated(*_: object, **__: object) -> None:
        raise AssertionError

    monkeypatch.setattr("keycluster.node.kms.serving.framework.authoriser.authorise_on_key", evaluated)
    assert region.may(alice, encrypting(region, key))
    assert region.machine.state.reads == []


def test_kept_verdict_is_for_requests_that_give_conditions_the_same_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    """They needn't be alike otherwise."""
    region = PolicyRegion()
    alice = region.user("alice", allow("kms:*", Condition={"StringEquals": {"kms:EncryptionContext:team": ["a", "b"]}}))
    key, decided = region.key(), []

    def counted(*arguments: Any, **named: Any) -> Any:
        decided.append(1)
        return authorise_on_key(*arguments, **named)

    monkeypatch.setattr("keycluster.node.kms.serving.framework.authoriser.authorise_on_key", counted)

    def may(**encryption_context: str) -> bool:
        request = wire.EncryptRequest(key_id=key, plaintext=b"x", encryption_context=encryption_context)
        return region.may(alice, request)

    assert may(team="a", record="1")
    assert may(team="a", record="2")
    assert len(decided) == 1
    assert may(team="b")
    assert not may(team="c")
    assert not may(Team="c", team="d")
    assert not may()


def test_user_made_again_has_none_of_the_old_one_s_rights() -> None:
    """Neither the key's policy nor the old access key applies to the new user."""
    from keycluster.cluster.schema.iam.access_keys import DeleteUserAccessKey
    from keycluster.cluster.schema.iam.users import DeleteUser

    region = PolicyRegion()
    old = region.user("alice")
    key = region.key(allow("kms:*", ROOT), allow("kms:*", old.principal))
    assert region.may(old, encrypting(region, key))
    region.change(DeleteUserAccessKey("alice", old.access_key_id))
    region.change(DeleteUser("alice"))
    new = region.user("alice")
    assert new.principal == old.principal
    assert not region.may(new, encrypting(region, key))
    assert code_of(region.ask, encrypting(region, key), old) == "UnrecognizedClientException"


def test_another_account_s_key_is_looked_up_only_if_it_may_be_shared(cast: Cast) -> None:
    """An unrelated account's request reads no row of the key, and finds as many rows as for a missing key."""
    reads = cast.machine.state.reads
    shared, own = cast.keys["another account uses"], cast.keys["default"]
    nowhere = own[:-4] + "0000"
    work = []
    for arn in (own, nowhere):
        reads.clear()
        with pytest.raises(HiddenKeyDenied):
            cast.context.resolve(arn, cast.callers["carol of another"], action="kms:Encrypt")
        work.append([(row, row_id in cast.machine.state.tables.get(row, {})) for row, row_id in reads])
    assert work[0] == work[1]
    assert Table.KEYS not in {row for row, _ in work[0]}
    assert cast.may(cast.callers["carol of another"], wire.DescribeKeyRequest(key_id=shared))


def test_own_key_that_is_refused_says_so(cast: Cast) -> None:
    """Only other accounts' keys, and those that blobs claim, are hidden."""
    with pytest.raises(AccessDeniedException) as refused:
        cast.context.resolve(cast.keys["default"], cast.callers["bob"], action="kms:Encrypt")
    assert not isinstance(refused.value, HiddenKeyDenied)
