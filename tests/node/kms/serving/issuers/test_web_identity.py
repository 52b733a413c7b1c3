"""Identity tokens: which are good, and AWS's error for each that isn't. All are signed by real keys."""

import hmac
import json
from hashlib import sha256
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from keycluster.cluster.schema.iam.issuers import TOKEN_SKEW_S, IssuerKey
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.state_machine.iam.issuers import AUDIENCE_TEXT, NO_KEY_TEXT, check_token_accepted
from keycluster.cluster.types import SECOND, ClusterTime
from keycluster.cluster.wire.errors import ExpiredTokenException, InvalidIdentityTokenException, ValidationException
from keycluster.node.kms.serving.issuers.token_signatures import ALGORITHMS
from keycluster.node.kms.serving.issuers.web_identity import (
    NOT_A_TOKEN_TEXT,
    NOT_GENUINE_TEXT,
    SESSION_NAME_CLAIM,
    TAGS_CLAIM,
    TOKEN_CHARACTERS_MAX,
    VerifiedToken,
    session_name,
    verify_token,
)
from tests.support.context_on_memory import ACCOUNT, NOW, MemoryState
from tests.support.token_issuer import AUDIENCE, SUBJECT, URL, TokenIssuer, encoded

ISSUER = TokenIssuer()
GOOD = ISSUER.token(ISSUER.claims(NOW))
HEADER, CLAIMS, SIGNATURE = GOOD.split(".")


def verified(token: str, now: ClusterTime = NOW, issuer: TokenIssuer = ISSUER) -> VerifiedToken:
    """Makes the checks of the node and of `apply`, for an account without a provider of its own."""
    state, found = MemoryState(), verify_token(token, issuer.find, now)
    store(state, Table.ISSUERS, URL.encode(), issuer.record)
    check_token_accepted(state, ACCOUNT, found.identity)
    return found


def refused(token: str, *, issuer: TokenIssuer = ISSUER) -> str:
    with pytest.raises(InvalidIdentityTokenException) as refusal:
        verified(token, issuer=issuer)
    return refusal.value.message


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_token_of_every_algorithm_is_verified(algorithm: str) -> None:
    issuer = TokenIssuer(algorithm)
    token = issuer.token(issuer.claims(NOW))
    found = verified(token, issuer=issuer)
    assert found.identity.issuer == URL
    assert dict(found.identity.for_session().claims) == {"aud": (AUDIENCE,), "sub": (SUBJECT,)}
    assert found.expires == NOW + 3600 * SECOND
    altered = issuer.token(issuer.claims(NOW, sub="system:serviceaccount:payments:admin"))
    head, _, signature = token.rpartition(".")
    assert refused(f"{altered.rpartition('.')[0]}.{signature}", issuer=issuer) == NOT_GENUINE_TEXT
    assert refused(f"{head}.{encoded(bytes(64))}", issuer=issuer) == NOT_GENUINE_TEXT


def test_public_key_is_no_secret_of_a_mac() -> None:
    """The oldest trick: an HMAC whose secret is the public key, in each of its usual encodings."""
    signed = f"{encoded(ISSUER.header(alg='HS256'))}.{CLAIMS}"
    key = ISSUER.key.public_key()
    for secret in (
        ISSUER.public_key,
        key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo),
        key.public_bytes(Encoding.PEM, PublicFormat.PKCS1),
    ):
        token = f"{signed}.{encoded(hmac.digest(secret, signed.encode(), sha256))}"
        assert refused(token) == "The signing algorithm of the identity token is not supported"


NO_TOKENS = {
    "nothing": "",
    "no signature": f"{HEADER}.{CLAIMS}",
    "an empty signature": f"{HEADER}.{CLAIMS}.",
    "encrypted": f"{GOOD}.a.b",
    "padded": f"{GOOD}=",
    "a second encoding of the same signature": GOOD[:-1] + chr(ord(GOOD[-1]) + 1),
    "white space": f"{HEADER}.{CLAIMS}.\n{SIGNATURE}",
    "other letters": f"{HEADER}.{CLAIMS}é.{SIGNATURE}",
    "a lone surrogate": f"{HEADER}.{CLAIMS}\ud800.{SIGNATURE}",
    "a megabyte": f"{HEADER}.{CLAIMS}.{'A' * 1_000_000}",
    "a megabyte of points": "." * 1_000_000,
    "a header that is no object": ISSUER.token(ISSUER.claims(NOW), b"[]"),
    "claims that are no object": ISSUER.token(b'"text"'),
    "claims that aren't UTF-8": ISSUER.token(b'{"iss": "\xff"}'),
    "nested": ISSUER.token(b"[" * 10_000),
    "a number of 5,000 digits": ISSUER.token(b'{"exp": ' + b"9" * 5_000 + b"}"),
    "a header's member twice": ISSUER.token(ISSUER.claims(NOW), b'{"alg": "none", "kid": "key-1", "alg": "RS256"}'),
    "a claim twice": ISSUER.token(json.dumps(ISSUER.claims(NOW)).encode()[:-1] + b', "sub": "root"}'),
    "a claim twice, deep inside": ISSUER.token(
        json.dumps(ISSUER.claims(NOW)).encode()[:-1] + b', "act": {"sub": "a", "sub": "b"}}'
    ),
    "infinite": ISSUER.token(json.dumps(ISSUER.claims(NOW, exp=float("inf"))).encode()),
    "for ever": ISSUER.token(json.dumps(ISSUER.claims(NOW)).encode().replace(b'"exp": ', b'"exp": 1e400, "e": ')),
    "a truth for a time": ISSUER.token(ISSUER.claims(NOW, exp=True)),
    "extensions": ISSUER.token(ISSUER.claims(NOW), ISSUER.header(crit=["exp"], exp=1)),
    "no extensions, said so": ISSUER.token(ISSUER.claims(NOW), ISSUER.header(crit=[])),
    "an access token": ISSUER.token(ISSUER.claims(NOW), ISSUER.header(typ="at+jwt")),
    "a log-out token": ISSUER.token(ISSUER.claims(NOW), ISSUER.header(typ="logout+jwt")),
    "a key id that is a number": ISSUER.token(ISSUER.claims(NOW), ISSUER.header(kid=1)),
    "no algorithm": ISSUER.token(ISSUER.claims(NOW), ISSUER.header(alg=None)),
    "several subjects": ISSUER.token(ISSUER.claims(NOW, sub=["a", "b"])),
    "a long subject": ISSUER.token(ISSUER.claims(NOW, sub="a" * 1_025)),
    "a lone surrogate in the subject": ISSUER.token(ISSUER.claims(NOW, sub="\ud800")),
    "many audiences": ISSUER.token(ISSUER.claims(NOW, aud=[AUDIENCE] * 21)),
    "audiences that are no texts": ISSUER.token(ISSUER.claims(NOW, aud=[AUDIENCE, {}])),
}


@pytest.mark.parametrize("what", NO_TOKENS)
def test_what_is_no_token_is_refused(what: str) -> None:
    assert refused(NO_TOKENS[what]) == NOT_A_TOKEN_TEXT


WRONG: dict[str, tuple[str, str]] = {
    "alg none": (f"{encoded({'alg': 'none'})}.{CLAIMS}.{SIGNATURE}", "The signing algorithm of the identity token"),
    "another issuer": (ISSUER.token(ISSUER.claims(NOW, iss="https://example.com")), "No OpenIDConnect provider found"),
    "its issuer with a slash": (ISSUER.token(ISSUER.claims(NOW, iss=f"{URL}/")), "No OpenIDConnect provider found"),
    "another audience": (ISSUER.token(ISSUER.claims(NOW, aud="https://kubernetes.default.svc")), AUDIENCE_TEXT),
    "another authorised party": (ISSUER.token(ISSUER.claims(NOW, aud="other", azp="client")), AUDIENCE_TEXT),
    "not yet valid": (ISSUER.token(ISSUER.claims(NOW, nbf=NOW // SECOND + 301)), "The identity token is not valid yet"),
    "from the future": (ISSUER.token(ISSUER.claims(NOW, iat=NOW // SECOND + 301)), "The identity token is not valid"),
    "another key": (TokenIssuer(number=1).token(ISSUER.claims(NOW)), NOT_GENUINE_TEXT),
    "a key that isn't registered": (ISSUER.token(ISSUER.claims(NOW), ISSUER.header(kid="key-2")), NO_KEY_TEXT),
    "an algorithm of other keys": (ISSUER.token(ISSUER.claims(NOW), ISSUER.header(alg="ES256")), NO_KEY_TEXT),
    **{
        f"without {claim}": (ISSUER.token(ISSUER.claims(NOW, **{claim: None})), f"Missing a required claim: {claim}")
        for claim in ("iss", "aud", "exp", "sub")
    },
}


@pytest.mark.parametrize("what", WRONG)
def test_token_with_something_wrong_is_refused(what: str) -> None:
    token, text = WRONG[what]
    assert refused(token).startswith(text)


def test_expired_token_has_an_error_of_its_own() -> None:
    """SDKs then read the token's file again. Five minutes are for clocks that differ, as at AWS."""
    ends = ClusterTime(NOW + 3600 * SECOND)
    last = ClusterTime(ends + TOKEN_SKEW_S * SECOND - 1)
    assert verified(GOOD, last).expires == ends
    with pytest.raises(ExpiredTokenException, match=r"^Token expired: current date/time \d+ must be before the exp"):
        verified(GOOD, ClusterTime(last + 1))


def test_token_brings_no_key_along() -> None:
    """Keys and key URLs in a token's header aren't trusted."""
    stranger = TokenIssuer("ES256")
    point = stranger.key.public_key().public_numbers()
    jwk = {"kty": "EC", "crv": "P-256", "x": encoded(point.x.to_bytes(32)), "y": encoded(point.y.to_bytes(32))}
    token = stranger.token(ISSUER.claims(NOW), stranger.header(jwk=jwk, jku="https://example.com/keys"))
    assert refused(token) == NO_KEY_TEXT


def test_weak_key_verifies_nothing() -> None:
    """This holds even if the key is already in the state."""
    weak = TokenIssuer(bits=1024)
    assert refused(weak.token(weak.claims(NOW)), issuer=weak) == NO_KEY_TEXT


def test_key_is_found_with_and_without_an_id() -> None:
    """A token without one may be signed by the only key, or by any that has no id itself."""
    claims, unnamed = ISSUER.claims(NOW), ISSUER.header(kid=None)
    assert verified(ISSUER.token(claims, unnamed))
    other = IssuerKey("", TokenIssuer(number=1).public_key)
    two = replace(ISSUER.record, keys=(other, IssuerKey("", ISSUER.public_key)))
    assert verify_token(ISSUER.token(claims, unnamed), lambda _: two, NOW)
    assert verify_token(GOOD, lambda _: two, NOW)
    named = replace(two, keys=(IssuerKey("other", other.public_key), *ISSUER.record.keys))
    with pytest.raises(InvalidIdentityTokenException, match="verification key"):
        verify_token(ISSUER.token(claims, unnamed), lambda _: named, NOW)
    bound = replace(two, keys=(IssuerKey("key-1", ISSUER.public_key, "PS256"),))
    with pytest.raises(InvalidIdentityTokenException, match="verification key"):
        verify_token(GOOD, lambda _: bound, NOW)


def test_claims_are_what_policies_may_ask_for() -> None:
    """Conditions see the authorised party, if any, as the audience. AWS does the same."""
    claims = ISSUER.claims(NOW, aud=["https://kubernetes.default.svc", "vault"], amr=["authenticated"], email="a@b.c")
    found = dict(verified(ISSUER.token(claims)).identity.for_session().claims)
    assert found == {"amr": ("authenticated",), "aud": ("vault",), "sub": (SUBJECT,)}
    found = dict(verified(ISSUER.token({**claims, "azp": "client-7"})).identity.claims)
    assert found["aud"] == ("client-7",)


def test_every_claim_reaches_policies():
    """None is dropped or cut for its size, since a Deny on it would then not apply."""
    groups = [f"group-{number}" for number in range(200)]
    extra = {"Job_Workflow_Ref": "x" * 2_000, "groups": groups, "protected": True, "runner": 7, "name": "a\ud800"}
    identity = verified(ISSUER.token(ISSUER.claims(NOW, **extra))).identity
    assert identity.values("iss") == (URL,)
    assert identity.values("job_workflow_ref") == ("x" * 2_000,)
    assert identity.values("groups") == tuple(groups)
    assert [identity.values(name) for name in ("protected", "runner", "name")] == [("true",), ("7",), ("a\ufffd",)]
    assert identity.values("kubernetes.io") == ()


def test_custom_claim_cannot_pose_as_a_standard_one():
    identity = verified(ISSUER.token(ISSUER.claims(NOW, Sub="admin", ISS="https://other", oaud="other"))).identity
    assert [identity.values(name) for name in ("sub", "iss", "oaud")] == [(SUBJECT,), (URL,), (AUDIENCE,)]


PROVIDERS = {
    "GitHub": ({"typ": "JWT", "x5t": "AAAA"}, {"aud": AUDIENCE, "head_ref": "", "base_ref": ""}),
    "GitLab": ({"typ": "JWT"}, {"aud": AUDIENCE, "runner_id": 1, "ci_config_sha": None, "groups_direct": []}),
    "Keycloak": ({"typ": "JWT"}, {"aud": "account", "azp": AUDIENCE, "typ": "Bearer", "realm_access": {"roles": []}}),
    "Keycloak without an audience mapper": ({}, {"aud": None, "azp": AUDIENCE}),
    "Entra": ({"typ": "JWT"}, {"aud": AUDIENCE, "azp": None, "amr": [], "ver": "2.0"}),
    "empty strings": ({"typ": "", "kid": ""}, {"azp": "", "amr": "", "nbf": None}),
    "nulls": ({"typ": None, "kid": None}, {"amr": None, "iat": None}),
}


@pytest.mark.parametrize("end", ["", "\n", "\r\n"])
@pytest.mark.parametrize("provider", PROVIDERS)
def test_tokens_of_real_providers_are_accepted(provider, end):
    header, claims = PROVIDERS[provider]
    identity = verified(ISSUER.token(ISSUER.claims(NOW) | claims, ISSUER.header() | header) + end).identity
    assert (identity.audience, identity.values("aud")) == (AUDIENCE, (AUDIENCE,))


def test_session_tags_are_read_in_both_forms():
    nested = {TAGS_CLAIM: {"principal_tags": {"team": ["pay"], "env": ["prod"]}, "transitive_tag_keys": ["team"]}}
    flat = {"principal_tags/team": "pay", "principal_tags/env": "prod", "transitive_tag_keys": ["team"]}
    for claims in (nested, {f"{TAGS_CLAIM}/{name}": value for name, value in flat.items()}):
        found = verified(ISSUER.token(ISSUER.claims(NOW) | claims))
        assert (found.tags, found.transitive_tag_keys) == ((("env", "prod"), ("team", "pay")), ("team",))
    for malformed in ("text", {"principal_tags": ["team"]}, {"principal_tags": {"team": ["a", "b"]}}):
        assert "tag" in refused(ISSUER.token(ISSUER.claims(NOW) | {TAGS_CLAIM: malformed}))


def test_session_is_named_by_the_token_or_the_request():
    named = verified(ISSUER.token(ISSUER.claims(NOW) | {SESSION_NAME_CLAIM: "job-1"}))
    assert session_name(named, None) == session_name(named, "job-1") == session_name(verified(GOOD), "job-1") == "job-1"
    for token, requested in ((named, "other"), (verified(GOOD), None)):
        with pytest.raises(ValidationException):
            session_name(token, requested)
    assert "session name" in refused(ISSUER.token(ISSUER.claims(NOW) | {SESSION_NAME_CLAIM: "a/b"}))


def test_longest_token_is_read() -> None:
    """One more character is rejected."""
    claims = ISSUER.claims(NOW, pad="")
    room = (TOKEN_CHARACTERS_MAX - len(ISSUER.token(claims))) * 3 // 4
    token = ISSUER.token({**claims, "pad": "p" * room})
    assert TOKEN_CHARACTERS_MAX - 3 < len(token) <= TOKEN_CHARACTERS_MAX
    assert verified(token)
    assert refused(ISSUER.token({**claims, "pad": "p" * (room + 3)})) == NOT_A_TOKEN_TEXT


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=4), inner, max_size=3),
    max_leaves=6,
)
NAMES = st.sampled_from(["iss", "sub", "aud", "exp", "nbf", "iat", "azp", "amr", "alg", "kid", "typ", "crit"])


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(claims=st.dictionaries(NAMES, JSON, max_size=3), header=st.dictionaries(NAMES, JSON, max_size=2))
def test_signed_nonsense_is_a_refusal(claims: dict[str, Any], header: dict[str, Any]) -> None:
    """Any signed content yields either a valid token or one of two errors."""
    issuer = TokenIssuer("EdDSA")  # Its signatures are quickly made.
    token = issuer.token({**issuer.claims(NOW), **claims}, {**issuer.header(), **header})
    try:
        assert verified(token, issuer=issuer).identity.values("sub")
    except InvalidIdentityTokenException, ExpiredTokenException:
        return


@settings(max_examples=150, deadline=None)
@given(place=st.integers(0, len(GOOD) - 1), letter=st.characters(max_codepoint=0x17F))
def test_no_letter_can_be_changed(place: int, letter: str) -> None:
    altered = GOOD[:place] + letter + GOOD[place + 1 :]
    if altered != GOOD:
        refused(altered)
