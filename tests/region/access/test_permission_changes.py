"""On three real nodes, no node uses a permission after the call that removed it has returned."""

import json
from collections import Counter
from dataclasses import replace

import pytest
import trio

from keycluster import Credentials, KeyClient, errors, read_endpoints
from keycluster.cli.main import main
from tests.support.policy_region import allow, policy
from tests.support.region.dev_region import dev_region, rounds
from tests.support.region.shell import Shell


@pytest.fixture(scope="module")
def region(tmp_path_factory):
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "3") as running:
        yield running


async def ways_to_give_and_remove(iam):
    """Returns pairs of calls that give the user `ann` permission to encrypt, and remove it."""
    arn = (await iam.create_policy(policy_name="use", policy_document=policy(allow("kms:Encrypt")))).policy.arn
    for group in ("joined", "home"):
        await iam.create_group(group_name=group)
    await iam.attach_group_policy(group_name="joined", policy_arn=arn)
    await iam.add_user_to_group(group_name="home", user_name="ann")
    return [
        (iam.attach_user_policy, iam.detach_user_policy, {"user_name": "ann", "policy_arn": arn}),
        (iam.add_user_to_group, iam.remove_user_from_group, {"user_name": "ann", "group_name": "joined"}),
        (iam.attach_group_policy, iam.detach_group_policy, {"group_name": "home", "policy_arn": arn}),
    ]


def test_detaching_and_leaving_a_group_apply_at_every_node_on_return(region):
    """Each node caches the permission before it is removed. The removal goes to each node in turn."""
    nodes, count, seen = [node.id for node in region.nodes()], rounds(200, 18), Counter()
    endpoints = read_endpoints(region.endpoints_file)

    async def use(client, node, key, expected):
        try:
            await client.at(node).encrypt(key_id=key, plaintext=b"x")
            seen[expected, "allowed"] += 1
        except errors.AccessDeniedException:
            seen[expected, "denied"] += 1

    async def run():
        async with KeyClient(endpoints) as root:
            key = (await root.create_key()).key_metadata.key_id
            await root.iam.create_user(user_name="ann")
            made = (await root.iam.create_access_key(user_name="ann")).access_key
            ways = await ways_to_give_and_remove(root.iam)
            credentials = Credentials(made.access_key_id, made.secret_access_key)
            async with KeyClient(replace(endpoints, credentials=credentials)) as ann:
                for number in range(count):
                    *calls, arguments = ways[number % len(ways)]
                    iam = root.at(nodes[number // len(ways) % len(nodes)]).iam
                    for call, expected in zip(calls, ("allowed", "denied"), strict=True):
                        await getattr(iam, call.__name__)(**arguments)
                        async with trio.open_nursery() as nursery:
                            for node in nodes:
                                nursery.start_soon(use, ann, node, key, expected)

    trio.run(run)
    print(f"{count} rounds at {len(nodes)} nodes: {seen['denied', 'allowed']} stale responses")
    assert seen == {("allowed", "allowed"): 3 * count, ("denied", "denied"): 3 * count}


def test_session_policies_tags_and_session_tokens_at_the_command_line(region, tmp_path, capfd, monkeypatch):
    monkeypatch.setenv("KEYCLUSTER_ENDPOINTS", str(region.endpoints_file))
    shell = Shell(capfd)
    user, token, session, trust, narrow = (tmp_path / name for name in ("user", "token", "session", "trust", "narrow"))
    shell.says("key", "create", "--alias", "alias/cards")
    shell.says("iam", "user", "create", "pilot")
    shell.says("iam", "access-key", "create", "--user", "pilot", "--save", user)
    pilot = {"AWS": shell.says("iam", "whoami", "--endpoints", user).strip()}
    trust.write_text(policy({"Effect": "Allow", "Principal": pilot, "Action": ["sts:AssumeRole", "sts:TagSession"]}))
    narrow.write_text(policy(allow("kms:DescribeKey", Condition={"StringEquals": {"aws:PrincipalTag/team": "red"}})))
    shell.says("iam", "role", "create", "crew", "--trust-policy", trust)
    shell.says("iam", "policy", "put", "all", "--role", "crew", "--allow", "kms:*", "--on", "alias/cards")
    shell.says("iam", "get-session-token", "--endpoints", user, "--save", token)
    assert "GetSessionToken can't call IAM" in shell.fails("iam", "user", "list", "--endpoints", token)
    terms = "--policy", narrow, "--tag", "team=red"
    shell.says("iam", "assume-role", "crew", *terms, "--transitive", "team", "--endpoints", token, "--save", session)
    shell.says("key", "describe", "alias/cards", "--brief", "--endpoints", session)
    shell.says("iam", "simulate", "role/crew", "kms:DescribeKey", "alias/cards", *terms)
    assert "crew" in shell.fails("iam", "assume-role", "crew", "--policy-arn", "crew", "--endpoints", user)
    access_key_id = json.loads(session.read_text())["access_key_id"]
    assert main(["iam", "simulate", access_key_id, "kms:Encrypt", "alias/cards"]) == 1
    assert "missing in a session policy" in capfd.readouterr().out
