"""Discovery and accounts' providers in a real region, with the command line, boto3 and an issuer on loopback."""

import json
import urllib.request
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import pytest
import trio
from botocore.exceptions import ClientError

from keycluster import KeyClient, read_endpoints
from tests.support.identity_machine import trust_policy
from tests.support.issuer_server import DOCUMENT, issuer_server, response
from tests.support.region.callers import ACCOUNT, Callers
from tests.support.region.cli_shell import CommandLine
from tests.support.region.dev_region import dev_region
from tests.support.token_issuer import AUDIENCE, TokenIssuer, key_set
from tests.support.waiting import wait_for

OLD, NEW = (TokenIssuer("ES256", key_id=name, number=number) for number, name in enumerate(("old", "new")))


@pytest.fixture(scope="module")
def region(tmp_path_factory):
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "3") as running:
        yield running


@pytest.fixture
def cli(region, tmp_path, capfd, monkeypatch):
    return CommandLine(region, tmp_path, capfd, monkeypatch)


@pytest.fixture
def server(cli):
    with issuer_server(OLD) as running:
        Path("ca.pem").write_text(running.ca_pem)
        yield running
        cli.run(f"iam issuer deregister {running.url}")


def role_for(region, server, **claims):
    """Creates a role that trusts the server's tokens. Returns a function that assumes it, and returns any error."""
    callers = Callers(region)
    provider = {"Federated": f"arn:aws:iam::{ACCOUNT}:oidc-provider/{server.address}"}
    conditions = {f"{server.address}:{name}": value for name, value in claims.items()}
    trust = trust_policy(provider, "sts:AssumeRoleWithWebIdentity", **conditions)
    arn = callers.make_role(f"role-{server.server_address[1]}", trust)

    def assume(token, node=0):
        callers.endpoint = region.nodes()[node].aws
        sts = callers._credentials("", "").boto3("sts")
        try:
            sts.assume_role_with_web_identity(RoleArn=arn, RoleSessionName="job", WebIdentityToken=token)
        except ClientError as error:
            return error.response["Error"]["Message"]
        return ""

    return assume


def fingerprint(issuer):
    return sha256(issuer.public_key).hexdigest()


def failing(region):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(region.nodes()[1].metrics) as page:
        [line] = [line for line in page.read().decode().splitlines() if line.startswith("keycluster_issuers_failing")]
    return float(line.split()[-1])


@pytest.mark.nightly
def test_rotation_needs_no_operator_and_a_failure_is_visible(region, cli, server):
    server.bearer_token = "secret-" + "x" * 2_000
    Path("token").write_text(server.bearer_token + "\n")
    register = f"iam issuer register {server.url} --issuer-ca ca.pem"
    assert "needs a valid bearer token" in cli.fails(register)
    assert cli.json("iam issuer list") == {"Issuers": []}
    assert fingerprint(OLD)[:16] in cli.ok(f"{register} --bearer-token-file token")
    assume = role_for(region, server, iss=server.url)
    assert assume(server.token(OLD)) == ""

    server.publish(NEW)
    follower = next(number for number, node in enumerate(region.nodes()) if node.id != leader(cli))
    wait_for(lambda: assume(server.token(NEW), follower) == "")
    assert [assume(server.token(NEW), node) for node in range(3)] == [""] * 3

    server.responses[DOCUMENT] = response(status="500 Oops")
    assert "verification key" in assume(server.token(OLD))
    wait_for(lambda: "FAILING" in cli.ok("iam issuer list"))
    assert assume(server.token(NEW)) == ""
    assert f"keys of issuer {server.url} can't be fetched" in "".join(cli.run("status")[1:])
    wait_for(lambda: failing(region) == 1)

    def audited():
        trio.run(deliver, region)
        lines = cli.run(f"audit query {region.folder} --writes --oldest-first --json")[1]
        assert "secret-" not in lines
        records = [json.loads(line) for line in lines.splitlines()]
        shown = [(record["eventName"], record["responseElements"] or {}) for record in records]
        return [(name, keys["keySha256"]) for name, keys in shown if keys.get("url") == server.url]

    wait_for(lambda: len(audited()) >= 2)
    # Records of different nodes have no order within a second.
    assert sorted(audited()) == [("RegisterIssuer", [fingerprint(OLD)]), ("UpdateIssuerKeys", [fingerprint(NEW)])]
    assert not [path for path in region.folder.rglob("*") if path.is_file() and b"secret-xxx" in path.read_bytes()]


async def deliver(region):
    endpoints = read_endpoints(region.endpoints_file)
    for node in endpoints.nodes:
        async with KeyClient(replace(endpoints, nodes=(node,)), discover_nodes=False) as client:
            await client.deliver_audit_records()


def leader(cli):
    [region] = cli.json("status")["regions"].values()
    return region["leader"]


def test_static_keys_keep_their_audience_and_need_replace(region, cli, server):
    for name, issuers in {"old": [OLD], "both": [OLD, NEW], "new": [NEW]}.items():
        Path(name).write_bytes(key_set(*issuers))
    register = f"iam issuer register {server.url} --jwks"
    cli.ok(f"{register} old --audience app")
    assume = role_for(region, server, aud="app")
    assert "--replace" in cli.fails(f"{register} new")
    assert "verification key" in assume(server.token(NEW, aud="app"))
    cli.ok(f"{register} new --replace")
    assert assume(server.token(NEW, aud="app") + "\n") == ""
    cli.ok(f"{register} both")
    [issuer] = cli.json("iam issuer list")["Issuers"]
    assert (issuer["Audiences"], issuer["KeyFingerprints"]) == (["app"], [fingerprint(OLD), fingerprint(NEW)])
    assert "either" in cli.fails(f"{register} both --issuer-ca ca.pem")
    assert "HOST or HOST:PORT" in cli.fails(f"iam issuer register {server.url} --allow-host {server.url} --system-cas")
    assert "certificates in PEM" in cli.fails(f"iam issuer register {server.url} --issuer-ca old")
    assert server.requests == []


def test_provider_sets_audiences_at_every_node_and_causes_no_fetch(region, cli, server):
    assume, provider = role_for(region, server, iss=server.url), "iam oidc-provider {} " + server.url
    cli.ok(provider.format("create") + " --audience app --tag team=red")
    assert "an operator must register it" in assume(server.token(OLD, aud="app"))
    assert server.requests == []
    cli.ok(f"iam issuer register {server.url} --issuer-ca ca.pem")

    def errors(audience):
        return {assume(server.token(OLD, aud=audience), node) for node in range(3)}

    assert (errors("app"), errors(AUDIENCE)) == ({""}, {"Incorrect token audience"})
    cli.ok(provider.format("add-audience") + " other")
    cli.ok(provider.format("remove-audience") + " app")
    assert (errors("other"), errors("app")) == ({""}, {"Incorrect token audience"})
    cli.ok(provider.format("tag") + " env=prod")
    cli.ok(provider.format("untag") + " team")
    assert "env=prod" in cli.ok(provider.format("describe"))
    arn = cli.ok("iam oidc-provider list").splitlines()[-1]
    found = Callers(region).root.boto3("iam").get_open_id_connect_provider(OpenIDConnectProviderArn=arn)
    assert (found["Url"], found["ClientIDList"]) == (server.address, ["other"])
    assert found["Tags"] == [{"Key": "env", "Value": "prod"}]
    cli.ok(f"iam oidc-provider delete {arn}")
    assert errors("other") == errors(AUDIENCE) == {f"No OpenIDConnect provider found in your account for {server.url}"}
