"""The public interface: names and unique ids, explanations, the lockout check and the catalogue."""

import pytest

from keycluster.cluster.policies import (
    KEYS,
    NamedIdentity,
    PolicyKind,
    Reason,
    Source,
    compile_policy,
    refusal,
    session,
    unknown_principal,
    user,
)
from keycluster.cluster.policies.access_request import AccessRequest
from keycluster.cluster.policies.operators import parse_date
from tests.support.cluster.policies.context import (
    ACCOUNT,
    DEFAULT,
    KEY,
    ROLE,
    decide,
    identity,
    policy,
    question,
    read_policy,
)

ALICE, APP = f"arn:aws:iam::{ACCOUNT}:user/ops/alice", f"arn:aws:iam::{ACCOUNT}:role/app"
SESSION = f"arn:aws:sts::{ACCOUNT}:assumed-role/app/s1"
NAMING = f"""{{"Version": "2012-10-17", "Statement": [
    {{"Effect": "Allow", "Principal": {{"AWS": ["{ALICE}", "{APP}"]}}, "Action": "kms:Encrypt", "Resource": "*"}},
    {{"Effect": "Allow", "Principal": {{"AWS": ["{SESSION}", "{ALICE}"]}}, "Action": "kms:Decrypt", "Resource": "*"}}
]}}"""


def test_a_policy_tells_whom_it_names() -> None:
    assert read_policy(NAMING, PolicyKind.KEY).names == (
        NamedIdentity(APP, ACCOUNT, is_role=True, name="app", path="/"),
        NamedIdentity(ALICE, ACCOUNT, is_role=False, name="alice", path="/ops/"),
        NamedIdentity(SESSION, ACCOUNT, is_role=True, name="app", path=None, session="s1"),
    )


def test_a_new_user_or_role_of_an_old_name_gets_nothing() -> None:
    old = compile_policy(read_policy(NAMING, PolicyKind.KEY), {ALICE: "AIDAOLD", APP: "AROAOLD", SESSION: "AROAOLD"})

    def allows(unique_id: str, action: str) -> bool:
        principal = user(ALICE, unique_id) if unique_id.startswith("AIDA") else session(APP, unique_id, "s1")
        asked = AccessRequest(principal, action, KEY, ACCOUNT, lambda *_: ())
        return decide(asked, resource_policy=old).allowed

    assert allows("AIDAOLD", "kms:Encrypt")
    assert allows("AROAOLD", "kms:Encrypt")
    assert allows("AROAOLD", "kms:Decrypt")
    assert not allows("AIDANEW", "kms:Encrypt")
    assert not allows("AROANEW", "kms:Encrypt")
    assert not allows("AROANEW", "kms:Decrypt")


def test_a_name_without_a_unique_id_is_nobodys() -> None:
    gone = compile_policy(read_policy(NAMING, PolicyKind.KEY), {})
    asked = AccessRequest(user(ALICE, ""), "kms:Encrypt", KEY, ACCOUNT, lambda *_: ())
    assert not decide(asked, resource_policy=gone).allowed


def test_a_principal_that_does_not_exist_has_awss_texts() -> None:
    alice = read_policy(NAMING, PolicyKind.KEY).names[1]
    on_key = unknown_principal(PolicyKind.KEY, alice)
    assert on_key.message == "Policy contains a statement with one or more invalid principals."
    assert unknown_principal(PolicyKind.TRUST, alice).message == f'Invalid principal in policy: "AWS":"{ALICE}"'


def test_a_verdict_names_the_statement_that_decided() -> None:
    own = policy(
        [
            {"Sid": "Use", "Effect": "Allow", "Action": "kms:*", "Resource": "*"},
            {"Sid": "NoDeletion", "Effect": "Deny", "Action": "kms:ScheduleKeyDeletion", "Resource": "*"},
        ],
        PolicyKind.IDENTITY,
        name="developers",
    )
    key_policy = policy(DEFAULT, PolicyKind.KEY)
    refused = decide(question("alice", "kms:ScheduleKeyDeletion"), resource_policy=key_policy, identity_policies=[own])
    assert (refused.kind, refused.policy, refused.statement, refused.sid) == (
        PolicyKind.IDENTITY,
        "developers",
        2,
        "NoDeletion",
    )
    allowed = decide(question("alice", "kms:Encrypt"), resource_policy=key_policy, identity_policies=[own])
    assert (allowed.reason, allowed.statement, allowed.sid) == (Reason.ALLOWED, 1, "Use")


@pytest.mark.parametrize(
    ("who", "action", "statement", "text"),
    [
        ("alice", "kms:Encrypt", None, "because no identity-based policy allows the kms:Encrypt action"),
        ("carol", "kms:Encrypt", None, "because no resource-based policy allows the kms:Encrypt action"),
        ("alice", "kms:Encrypt", "own", "with an explicit deny in an identity-based policy"),
        ("alice", "kms:Encrypt", "key", "with an explicit deny in a resource-based policy"),
    ],
)
def test_a_refusal_has_awss_text(who: str, action: str, statement: str | None, text: str) -> None:
    deny = {"Effect": "Deny", "Action": "*", "Resource": "*"}
    asked = question(who, action)
    verdict = decide(
        asked,
        resource_policy=policy(
            [*DEFAULT, {**deny, "Principal": "*"}] if statement == "key" else DEFAULT, PolicyKind.KEY
        ),
        identity_policies=identity(deny) if statement == "own" else [],
    )
    start = f"User: {asked.principal.arn} is not authorized to perform: {action} on"
    assert refusal(asked, verdict) == f"{start} resource: {KEY} {text}"
    hidden = "the resource associated with this ciphertext"
    assert refusal(asked, verdict, resource=hidden) == f"{start} {hidden} {text}"


def test_a_refused_role_has_awss_text() -> None:
    trust = policy(
        [{"Effect": "Allow", "Principal": {"AWS": "444455556666"}, "Action": "sts:AssumeRole"}], PolicyKind.TRUST
    )
    asked = question("alice", "sts:AssumeRole", ROLE)
    text = refusal(asked, decide(asked, resource_policy=trust))
    assert text.endswith("because no role trust policy allows the sts:AssumeRole action")
    token = question("token", "sts:AssumeRoleWithWebIdentity", ROLE)
    assert (
        refusal(token, decide(token, resource_policy=trust))
        == "Not authorized to perform sts:AssumeRoleWithWebIdentity"
    )


def test_nobody_locks_himself_out_unseen() -> None:
    def keeps_access(asked, key_policy, own=()):
        return decide(asked, resource_policy=key_policy, identity_policies=own).allowed

    asked = question("alice", "kms:PutKeyPolicy", KEY)
    may_put = {"Effect": "Allow", "Action": "kms:PutKeyPolicy", "Resource": "*"}
    only_root = policy(DEFAULT, PolicyKind.KEY)
    assert not keeps_access(asked, only_root)
    assert keeps_access(asked, only_root, identity(may_put))
    assert keeps_access(question("root", "kms:PutKeyPolicy", KEY), only_root)
    names_alice = {"Effect": "Allow", "Principal": {"AWS": f"arn:aws:iam::{ACCOUNT}:user/alice"}, "Resource": "*"}
    assert keeps_access(asked, policy([{**names_alice, "Action": "kms:Put*"}], PolicyKind.KEY))
    assert not keeps_access(
        asked, policy([{**names_alice, "Action": "kms:Encrypt"}], PolicyKind.KEY), identity(may_put)
    )


def test_a_grant_is_looked_for_only_if_it_could_matter() -> None:
    def never() -> str:
        raise AssertionError("a grant was looked for")

    key_policy = policy(DEFAULT, PolicyKind.KEY)
    deny = {"Effect": "Deny", "Action": "*", "Resource": "*"}
    assert decide(question("root", "kms:Encrypt"), resource_policy=key_policy, grant=never).allowed
    asked = question("alice", "kms:Encrypt")
    assert not decide(asked, resource_policy=key_policy, identity_policies=identity(deny), grant=never).allowed


def test_the_catalogue_has_every_key_of_awss_documentation() -> None:
    """Those of AWS KMS in the Service Authorization Reference, November 2026, with deprecated ones."""
    documented = """
        BypassPolicyLockoutSafetyCheck CallerAccount CustomerMasterKeySpec CustomerMasterKeyUsage DataKeyPairSpec
        EncryptionAlgorithm EncryptionContext EncryptionContextKeys ExpirationModel GrantConstraintSourceArn
        GrantConstraintType GrantIsForAWSResource GrantOperations GranteePrincipal GranteeServicePrincipal
        KeyAgreementAlgorithm KeyOrigin KeySpec KeyUsage MacAlgorithm MessageType MultiRegion MultiRegionKeyType
        PrimaryRegion ReEncryptOnSameKey RecipientAttestation ReplicaRegion RequestAlias ResourceAliases
        RetiringPrincipal RetiringServicePrincipal RotationPeriodInDays ScheduleKeyDeletionPendingWindowInDays
        SigningAlgorithm TrailingDaysWithoutKeyUsage ValidTo ViaService WrappingAlgorithm WrappingKeySpec
    """
    assert {key.name for key in KEYS.values() if key.name.startswith("kms:")} == {
        f"kms:{name}" for name in documented.split()
    }
    unusual = {key.name for key in KEYS.values() if bool(key.answer) != (key.source is Source.QUESTION)}
    assert unusual == {"aws:SourceAccount", "aws:SourceArn"}  # They are absent except in a certificate's login.


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("1970", 0),
        ("1970-01", 0),
        ("1970-01-02", 86_400),
        ("1970-01-01T00:01Z", 60),
        ("1970-01-01T01:00:30.5+01:00", 30),
        ("1970-01-01T00:00:00-00:30", 1800),
        ("1766239893", 1_766_239_893),
        ("2026-12-20t13:51:33z", 1_797_774_693),
    ],
)
def test_dates_are_read_as_the_w3c_writes_them(text: str, seconds: int) -> None:
    assert parse_date(text) == seconds


@pytest.mark.parametrize(
    "text", ["", "70", "1970-13", "1970-00", "1970-01-01T24:00Z", "1970-01-01T1:00Z", "-5", "٢٠٢٦", "0000"]
)
def test_what_is_no_date_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="not a date"):
        parse_date(text)
