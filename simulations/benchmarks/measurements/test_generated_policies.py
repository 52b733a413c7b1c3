"""Searches generated policies for the request that takes the most CPU time from a real node's event loop.

Each shape is grown to the largest size that can be stored, and timed in this process. The slowest ones then fill the
policies of keys, roles, users and groups on a node, which is restarted before each round to empty its caches.
"""

import os
import time
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import NamedTuple

import pytest

from keycluster.cluster.authorisation.request_context import request_tags, values_of_request
from keycluster.cluster.authorisation.stored_policies import PRINCIPAL_READ_STEPS_MAX, read_new_policy
from keycluster.cluster.policies import AccessRequest, PolicyKind, compile_policy
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire.operations import EncryptRequest
from tests.support.cluster.policies.context import KEY, WHO, decide
from tests.support.expensive_requests import (
    Send,
    Shape,
    Statement,
    Tenant,
    document,
    document_of,
    fill,
    measure,
    session_tags,
)
from tests.support.generated_policies import GENERATED
from tests.support.region.callers import ACCOUNT, Callers
from tests.support.region.dev_region import dev_region
from tests.support.waiting import wait_for

LOOP_MS_MAX = 30.0
ROUNDS, NODE_ROUNDS = 3, 10
"""Only the fastest round of each measurement counts, because the others include noise."""
FINALISTS = 3
GROUPS = 10
SEARCHED_KEYS = 100
"""The default page size of SearchKeys."""
SHARE = 0.85
"""Leaves steps for the other statements, because a denial would end a request early."""
KEY_PAIR = {"KeySpec": "ECC_NIST_P256", "KeyUsage": "SIGN_VERIFY", "BypassPolicyLockoutSafetyCheck": True}

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
_labels = map("g{:05}".format, count())


class Timing(NamedTuple):
    name: str
    statements: list[Statement]
    read_ms: float
    decision_ms: float
    read_steps: int


def timings(kind: PolicyKind) -> Iterator[Timing]:
    for name, shape in GENERATED.items():
        if statements := fill(shape.build, kind):
            text = document_of(kind, statements, {"AWS": "*"} if kind is PolicyKind.TRUST else "*")
            yield Timing(name, statements, *map(min, *(timed(text, kind, shape) for _ in range(ROUNDS)), strict=True))


def timed(text: str, kind: PolicyKind, shape: Shape) -> tuple[float, float, int]:
    request = EncryptRequest(key_id=KEY, plaintext=b"x", encryption_context=shape.context)
    action, values = "kms:Encrypt", values_of_request("kms:Encrypt", request)
    if kind is PolicyKind.TRUST:
        action, values = "sts:AssumeRole", request_tags(tuple(session_tags(shape).items()))
    asked = AccessRequest(WHO["alice"], action, KEY, WHO["alice"].account, lambda *at: values.get(at, ()))
    start = time.thread_time()
    policy = compile_policy(read_new_policy(text, kind, KNOWN.newest), {})
    compiled = time.thread_time()
    decide(asked, resource_policy=None, identity_policies=[policy])
    return 1e3 * (compiled - start), 1e3 * (time.thread_time() - compiled), policy.read_steps


def slowest(found: list[Timing], cost: Callable[[Timing], float]) -> list[Timing]:
    return sorted(found, key=cost, reverse=True)[:FINALISTS]


def copies(timing: Timing) -> int:
    return min(GROUPS, PRINCIPAL_READ_STEPS_MAX // timing.read_steps)


def unused(statements: list[Statement]) -> list[Statement]:
    """Moves statements to another action, so that they are read but leave the decision's budget to others."""
    return [one | {"Action": "kms:x"} if one.get("Action") == "kms:*" else one for one in statements]


def requests(tenant: Tenant, deciding: Timing, of_key: Timing, of_group: Timing, of_role: Timing) -> dict[str, Send]:
    """Returns requests whose policies are slow both to read and to evaluate. No two share a policy."""
    shape, iam, kms = GENERATED[deciding.name], tenant.client("iam"), tenant.client("kms")
    evaluated = fill(shape.build, PolicyKind.KEY, share=SHARE)
    on_key = fill(lambda n: evaluated + unused(GENERATED[of_key.name].build(n)), PolicyKind.KEY) or evaluated
    everywhere = [
        one | {"Action": "*"} if one.get("Action") == "kms:*" else one
        for one in fill(shape.build, PolicyKind.IDENTITY, share=SHARE)
    ]

    def user() -> tuple[Tenant, str]:
        created = tenant.user(document(everywhere, label=next(_labels)))
        arn = created.client("sts").get_caller_identity()["Arn"]
        groups = [next(_labels) for _ in range(copies(of_group))]
        for group in groups:
            iam.create_group(GroupName=group)
            iam.add_user_to_group(GroupName=group, UserName=arn.rpartition("/")[2])
        for group in groups:
            text = document(unused(of_group.statements), label=group)
            iam.put_group_policy(GroupName=group, PolicyName="p", PolicyDocument=text)
        return created, arn

    def key_policy(statements: list[Statement] = on_key) -> str:
        return document(statements, {"AWS": ACCOUNT}, next(_labels))

    def re_encrypt(statements: list[Statement]) -> Send:
        source = tenant.key()
        blob = kms.encrypt(KeyId=source, Plaintext=b"x", EncryptionContext=shape.context)["CiphertextBlob"]
        kms.put_key_policy(KeyId=source, Policy=key_policy(statements))
        fields = {"SourceEncryptionContext": shape.context, "DestinationEncryptionContext": shape.context}
        fields |= {"CiphertextBlob": blob, "DestinationKeyId": tenant.key(statements)}
        return user()[0].sending_frame("ReEncrypt", fields)

    def about_key(operation: str, field: str = "KeyId", **fields: object) -> Send:
        return user()[0].sending_frame(operation, {field: tenant.key(on_key), **fields})

    def trust_policy() -> str:
        return document_of(PolicyKind.TRUST, of_role.statements, {"AWS": ACCOUNT}, next(_labels))

    def about_role(operation: str, field: str, **fields: object) -> Send:
        role = iam.create_role(RoleName=next(_labels), AssumeRolePolicyDocument=trust_policy())["Role"]
        return user()[0].sending_frame(operation, {field: role["Arn"], **fields})

    def search() -> Send:
        tag = next(_labels)
        for _ in range(SEARCHED_KEYS):
            kms.create_key(Policy=key_policy(), Tags=[{"TagKey": tag, "TagValue": ""}])
        return user()[0].sending_frame("SearchKeys", {"TagKey": tag})

    tags = session_tags(GENERATED[of_role.name]) or {"a": "b"}  # With tags, there is a second decision.
    session = {"RoleSessionName": "session", "Tags": [{"Key": key, "Value": value} for key, value in tags.items()]}
    conditions = [{"Name": f"aws:RequestTag/{key}", "Values": [value]} for key, value in tags.items()]
    assuming = {"Principal": user()[1], "ActionName": "sts:AssumeRole", "Conditions": conditions}
    simulated = {"Principal": user()[1], "ActionName": "kms:Encrypt", "EncryptionContext": shape.context}
    return {
        "Encrypt": about_key("Encrypt", Plaintext=b"x", EncryptionContext=shape.context),
        "ReEncrypt": re_encrypt(on_key),
        "ReEncrypt, key policies slowest to read": re_encrypt(of_key.statements),
        "CreateKey": user()[0].sending_frame("CreateKey", {**KEY_PAIR, "Policy": key_policy(of_key.statements)}),
        "PutKeyPolicy": about_key("PutKeyPolicy", Policy=key_policy()),
        "SimulateAccess": about_key("SimulateAccess", "Resource", **simulated),
        "GetKeyAccess": about_key("GetKeyAccess", PrincipalFilter=user()[1]),
        "PreviewKeyPolicy": about_key("PreviewKeyPolicy", PrincipalFilter=user()[1], Policy=key_policy()),
        "AssumeRole": about_role("sts:AssumeRole", "RoleArn", **session),
        "SimulateAccess of AssumeRole": about_role("SimulateAccess", "Resource", **assuming),
        "SearchKeys": search(),
    }


@pytest.mark.timeout(1_800)
def test_no_generated_policy_holds_the_event_loop_for_long(tmp_path: Path) -> None:
    kinds = PolicyKind.KEY, PolicyKind.IDENTITY, PolicyKind.TRUST
    of_keys, of_identities, of_roles = (list(timings(kind)) for kind in kinds)
    print(f"\n{len(of_keys)} key policies, {len(of_identities)} identity policies and {len(of_roles)} trust policies")
    finalists = zip(
        slowest(of_identities, lambda one: one.decision_ms),
        slowest(of_keys, lambda one: one.read_ms),
        slowest(of_identities, lambda one: one.read_ms * copies(one)),
        slowest(of_roles, lambda one: one.read_ms + 2 * one.decision_ms),
        strict=True,
    )
    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        (node,) = region.nodes()
        tenant, prepared, rounds = Tenant(Callers(region).root, ACCOUNT, node), {}, []
        for number, chosen in enumerate(finalists, 1):
            for use, one in zip(("decisions", "keys", "groups", "roles"), chosen, strict=True):
                print(f"set {number}, {use}: {one.name} (read {one.read_ms:.1f} ms, decide {one.decision_ms:.1f} ms)")
            prepared |= {f"set {number}, {name}": send for name, send in requests(tenant, *chosen).items()}
        prepared["for comparison, GenerateRandom"] = tenant.sending_frame("GenerateRandom", {"NumberOfBytes": 1})
        for _ in range(NODE_ROUNDS):
            region.kill_node(node.id)
            pid = region.restart_node(node.id).process.pid
            wait_for(lambda: tenant.sending("kms", "create_key")() == "ok")
            rounds.append({name: measure(pid, send, after_login=True) for name, send in prepared.items()})
    found = sorted(((*min(one[name] for one in rounds), name) for name in prepared), reverse=True)
    print(f"{'event loop':>12}{'threads':>12}")
    for loop, others, outcome, name in found:
        print(f"{loop:9.1f} ms{others:9.1f} ms  {name}: {outcome}")
    print(f"slowest single round: {max(loop for one in rounds for loop, _, _ in one.values()):.1f} ms")
    assert {outcome for _, _, outcome, _ in found} <= {"ok", "AccessDeniedException"}
    assert found[0][0] < LOOP_MS_MAX
