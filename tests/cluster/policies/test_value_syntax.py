"""No library decides inside `apply` whether a value is valid."""

import ast
import json
from base64 import b64decode
from ipaddress import IPv6Network, ip_address, ip_network
from itertools import product
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import keycluster.cluster
from keycluster.cluster.authorisation.stored_policies import compiled, read_new_policy
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.policies.budget import IN_THREAD, Budget
from keycluster.cluster.policies.operators import OPERATORS, _network
from keycluster.cluster.policies.value_syntax import parse_address, parse_base64
from keycluster.cluster.schema.region.public_address import SetPublicAddress, public_hosts
from keycluster.cluster.wire.errors import MalformedPolicyDocumentException
from tests.support.cluster.policies.context import DEFAULT, decide, identity, policy, question
from tests.support.identity_machine import IdentityMachine

PARSERS = {"b64decode", "urlsafe_b64decode", "b32decode", "ip_address", "ip_network", "fromisoformat", "strptime"}
PARSERS |= {"urlsplit", "urlparse", "unicodedata", "is_unspecified", "is_private", "is_global", "isprintable"}
TEAM = "kms:EncryptionContext:team"
PIECES = ["0", "1", "ffff", "FFFF", "00a0", "12345", "g", "", "", "1.2.3.4", "0.0.0.0", "01.2.3.4", "1.2.3.256"]
ADDRESSES = st.lists(st.sampled_from(PIECES[:4] * 3 + PIECES), min_size=1, max_size=9).map(":".join)


def outcome(parse, *arguments):
    try:
        return parse(*arguments)
    except ValueError as error:
        return str(error)


def statement(operator, values, effect="Allow", action="kms:*"):
    condition = {operator: {TEAM: values}}
    return {"Effect": effect, "Action": action, "Resource": "*", "Condition": condition}


def text_of(*statements):
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def test_only_code_outside_apply_calls_a_librarys_parser():
    root = Path(keycluster.cluster.__file__).parent
    users = {
        str(path.relative_to(root))
        for folder in ("authorisation", "policies", "schema", "state_machine")
        for path in (root / folder).rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if PARSERS & {getattr(node, "id", None), getattr(node, "attr", None)}
    }
    assert users == {"policies/value_syntax.py", "schema/keys/grant_tokens.py"}  # Handlers read the tokens.


def test_base64_is_pythons_with_any_padding_after_whole_groups():
    for text in ("".join(letters) for length in range(9) for letters in product("Y=!", repeat=length)):
        strict = outcome(lambda text: b64decode(text, validate=True), text)
        assert outcome(parse_base64, text, 7) == strict
        if (whole := text.rstrip("=")) and set(whole) == {"Y"} and len(whole) % 4 == 0:
            strict = b64decode(whole)
        assert outcome(parse_base64, text, 6) == strict
        assert outcome(parse_base64, text, 8) == (strict if isinstance(strict, bytes) else f"{text} is not Base64")


def test_a_stored_policy_with_superfluous_padding_is_served_at_any_version():
    text = text_of(statement("BinaryEquals", "YWJj="))
    assert compiled("a", text, PolicyKind.IDENTITY, IN_THREAD)
    assert compiled("a", text, PolicyKind.IDENTITY, Budget(6))
    with pytest.raises(MalformedPolicyDocumentException):  # As at a peer of release 0.7.0, whatever is cached.
        compiled("a", text, PolicyKind.IDENTITY, Budget(7))


@settings(max_examples=500)
@given(ADDRESSES, st.sampled_from(["", "", "%eth0", "%", "%a%b", "%a/1"]))
def test_addresses_are_those_of_python_315(address, zone):
    ours, theirs = outcome(parse_address, address + zone), outcome(ip_address, address + zone)
    assert (
        isinstance(ours, str) if isinstance(theirs, str) else (ours.version, int(ours)) == (theirs.version, int(theirs))
    )


@settings(max_examples=500)
@given(
    ADDRESSES.filter(lambda text: text and "g" not in text), st.sampled_from(["", "/0", "/33", "/095", "/96", "/129"])
)
def test_ranges_and_their_errors_are_those_of_python_315(address, prefix):
    def parse(text):
        network = ip_network(text, strict=False)
        if network.version == 6 and network.subnet_of(IPv6Network("::ffff:0:0/96")):
            raise ValueError(f"{text} is IPv4, and has to be written so")
        free = network.max_prefixlen - network.prefixlen
        return network.version, free, int(network.network_address) >> free

    assert outcome(_network, address + prefix) == outcome(parse, address + prefix)


def test_a_stored_public_address_stays_valid():
    body = SetPublicAddress("https://[::ffff:0.0.0.0]", "", False)
    (old := IdentityMachine(version=6)).ok(body)
    assert public_hosts(old.state) == ("::ffff:0.0.0.0",)
    assert IdentityMachine(version=7).code(body) == IdentityMachine().code(body) == "ValidationException"


@pytest.mark.parametrize("name", OPERATORS)
def test_an_empty_list_is_accepted_where_it_can_only_deny(name):
    def is_accepted(one, version=8):
        try:
            return bool(read_new_policy(text_of(one), PolicyKind.IDENTITY, version))
        except MalformedPolicyDocumentException:
            return False

    assert is_accepted(statement(name, [])) == (not OPERATORS[name].is_negated)
    assert is_accepted(statement(name, [], "Deny", "s3:GetObject"))
    for refused in (
        statement(name, [], "Deny"),
        statement(f"{name}IfExists", []),
        statement(f"ForAllValues:{name}", []),
    ):
        assert not is_accepted(refused)
    assert not is_accepted(statement(name, []), version=7)
    if not OPERATORS[name].is_negated:  # Reports list the rules of an action.
        [void] = identity(statement(name, []))
        assert void.rules("kms:Encrypt", IN_THREAD.for_decision()) == ((), ())
    for context in ({}, {TEAM: ""}, {TEAM: "1"}) if not OPERATORS[name].is_negated else ():
        asked = question("alice", "kms:Encrypt", **context)
        own = identity(statement(name, []))
        assert not decide(asked, resource_policy=policy(DEFAULT, PolicyKind.KEY), identity_policies=own).allowed
