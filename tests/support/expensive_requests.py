"""The most expensive policies and requests that one account can bring, for measurements and abuse runs.

    tenant = Tenant(root_credentials, account, node)
    for name, prepare in ABUSES.items():
        send = prepare(tenant)  # Stores the keys, users and policies that the request needs.
        send()                  # Sends it once. Returns "ok" or the error's code.

Every `prepare` stores policies that no node has seen, so the first `send` after it misses the caches.
"""

import json
import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from itertools import count, islice, product
from math import ceil
from pathlib import Path
from typing import Any

import msgspec
import trio
from botocore.exceptions import BotoCoreError, ClientError

from keycluster.client.credentials import Credentials
from keycluster.client.login import RefusedAtLogIn, log_in
from keycluster.client.transport import SecureStream, StreamBroken, client_context
from keycluster.cluster.authorisation.stored_policies import read_new_policy, read_new_trust_policy
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire.errors import KmsError
from keycluster.cluster.wire.frames import (
    FRAME_BYTES_MAX,
    NONCE_BYTES,
    FrameSplitter,
    decode_failure,
    decode_replies,
    frame,
)
from tests.support.region.dev_region import REGION, NodeEndpoint

Statement = dict[str, Any]
Build = Callable[[int], list[Statement]]
"""Builds a list of statements, without a principal, whose size grows with the argument."""
Send = Callable[[], str]

PAIR = "kms:EncryptionContext:"
NAME = "abcdefghij"
SPELLINGS = ["".join(letters) for letters in islice(product(*zip(NAME, NAME.upper(), strict=True)), 430)]
MANY_NAMES = {chr(0x100 + number): "" for number in range(1_300)}
_IN_TRUST_POLICY = {
    PAIR: "aws:RequestTag/",
    PAIR[:-1] + "Keys": "aws:TagKeys",
    ',"Resource":"*"': "",
    '"Action":"kms:*"': '"Action":["sts:AssumeRole","sts:TagSession"]',
    '"Action":"*"': '"Action":["sts:AssumeRole","sts:TagSession"]',
}


def deny(**elements: Any) -> Statement:
    return {"Effect": "Deny", "Action": "kms:*", "Resource": "*", **elements}


def _values(operator: str, key: str, value: Callable[[int], Any]) -> Build:
    return lambda n: [deny(Condition={operator: {key: [value(number) for number in range(n)]}})]


def _resources(arn: str) -> Build:
    return lambda n: [deny(Resource=[arn.replace("#", str(number)) for number in range(n)])]


@dataclass(frozen=True)
class Shape:
    """A kind of expensive policy, and the encryption context that maximises its cost. No statement matches."""

    build: Build
    context: dict[str, str] = field(default_factory=dict)


SHAPES = {
    "variables in patterns": Shape(
        _values("StringLike", PAIR + "b", lambda n: f"*${{{PAIR}a}}{n}*"), {"a": "x" * 4_000, "b": "x" * 4_100}
    ),
    "variables ignoring case": Shape(
        _values("StringEqualsIgnoreCase", PAIR + "b", lambda n: f"${{{PAIR}a}}{n}"), {"a": "Ā" * 4_000, "b": "x"}
    ),
    "variables in resources": Shape(_resources("arn:aws:kms:*:*:key/${aws:userid}#*")),
    "one name in many spellings": Shape(
        _values("StringLike", PAIR + NAME, lambda n: f"*x?{n}*"), dict.fromkeys(SPELLINGS, "xxxxx")
    ),
    "question marks": Shape(_values("StringLike", PAIR + "a", lambda n: f"*x?x?{n}*"), {"a": "x" * 500}),
    "long searches": Shape(_values("StringLike", PAIR + "a", lambda n: f"*{'x' * 20}{n}{'x' * 20}*"), {"a": "x" * 500}),
    "suffixes": Shape(_values("StringLike", PAIR + NAME, lambda n: f"*{n}"), dict.fromkeys(SPELLINGS[:2], "x")),
    "many names": Shape(_values("ForAnyValue:StringLike", PAIR[:-1] + "Keys", lambda n: f"*{n}"), MANY_NAMES),
    "question marks in ARNs": Shape(_values("ArnLike", PAIR + "a", lambda n: f"?:?:?:?:?:?{n}"), {"a": "a:a:a:a:a:a"}),
    "wildcards in resources": Shape(_resources("arn:*:kms:*-*:*:*/#")),
    "actions": Shape(lambda n: [deny(Action=[f"kms:?{number}" for number in range(n)])]),
    "numbers": Shape(_values("NumericEquals", PAIR + NAME, lambda n: n), dict.fromkeys(SPELLINGS[:7], "-1")),
    "dates": Shape(_values("DateEquals", PAIR + NAME, lambda n: 1_000 + n), dict.fromkeys(SPELLINGS[:20], "9999")),
    "IPv6 ranges": Shape(_values("IpAddress", PAIR + NAME, lambda n: f"::{n:x}"), dict.fromkeys(SPELLINGS[:50], "1::")),
    "conditions": Shape(
        lambda n: [
            deny(
                Condition={
                    "StringNotLike": {f"{PAIR}{number}": "*a" for number in range(n)},
                    "Null": {"aws:userid": "true"},
                }
            )
        ],
        {str(number): "b" for number in range(700)},
    ),
    "statements": Shape(
        lambda n: [deny(Condition={"DateLessThan": {"aws:CurrentTime": 1_000 + number}}) for number in range(n)]
    ),
}


def document(statements: list[Statement], principal: Any = None, label: str = "000000") -> str:
    """Returns the policy, with a final statement that allows everything. With a principal it is a key policy."""
    whom = {} if principal is None else {"Principal": principal}
    allowing = {"Sid": label, "Effect": "Allow", "Action": "*", "Resource": "*"}
    content = {
        "Version": "2012-10-17",
        "Statement": [
            each if each.keys() & {"Principal", "NotPrincipal"} else each | whom for each in (*statements, allowing)
        ],
    }
    return json.dumps(content, separators=(",", ":"))


def document_of(kind: PolicyKind, statements: list[Statement], principal: Any, label: str = "000000") -> str:
    """Like `document`, for any kind of policy. A trust policy tests session tags instead of the encryption context."""
    text = document(statements, None if kind is PolicyKind.IDENTITY else principal, label)
    if kind is PolicyKind.TRUST:
        for old, new in _IN_TRUST_POLICY.items():
            text = text.replace(old, new)
    return text


def session_tags(shape: Shape) -> dict[str, str]:
    """Returns as much of a shape's encryption context as fits into session tags, in the characters that they allow."""

    def allowed(text: str) -> str:
        return re.sub(r"[^\w .:/=+@-]", "a", text)

    tags = {allowed(name.lower()): allowed(value[:256]) for name, value in shape.context.items()}
    return dict(islice(tags.items(), 50))


@cache
def largest(shape: str, *, storable: bool = True) -> list[Statement]:
    """Returns the most statements of this shape that a region stores, or version 2 if `storable` is false."""
    return fill(SHAPES[shape].build, PolicyKind.KEY, PolicyKind.IDENTITY, version=KNOWN.newest if storable else 2)


def fill(build: Build, *kinds: PolicyKind, version: int = KNOWN.newest, share: float = 1) -> list[Statement]:
    """Returns the largest result of `build` that a region stores as each kind of policy, or [] if it stores none."""

    def fits(n: int) -> bool:
        try:
            for kind in kinds:
                text = document_of(kind, build(n), {"AWS": "111122223333"})
                if kind is PolicyKind.TRUST:
                    read_new_trust_policy(text, version)
                else:
                    read_new_policy(text, kind, version)
        except KmsError:
            return False
        return True

    if not fits(1):
        return []
    least, most = 1, 8_192
    while least < most:
        middle = (least + most + 1) // 2
        least, most = (middle, most) if fits(middle) else (least, middle - 1)
    return build(ceil(least * share))


_labels: Iterator[str] = map("{:06}".format, count())


@dataclass(frozen=True)
class Tenant:
    """An account's root user. `credentials` is a `tests.support.region.callers.Credentials`."""

    credentials: Any
    account: str
    node: NodeEndpoint
    """The node that native API requests go to."""

    @cache  # noqa: B019
    def client(self, service: str) -> Any:
        return self.credentials.boto3(service, parameter_validation=False)

    def key(self, statements: list[Statement] | None = None) -> str:
        policy = document(statements or [], {"AWS": self.account}, next(_labels))
        return self.client("kms").create_key(Policy=policy)["KeyMetadata"]["Arn"]

    def user(self, *policies: str) -> Tenant:
        iam, name = self.client("iam"), f"user{next(_labels)}"
        iam.create_user(UserName=name)
        for policy in policies:
            iam.put_user_policy(UserName=name, PolicyName=next(_labels), PolicyDocument=policy)
        made = iam.create_access_key(UserName=name)["AccessKey"]
        ids = {"access_key_id": made["AccessKeyId"], "secret_access_key": made["SecretAccessKey"]}
        return replace(self, credentials=replace(self.credentials, **ids))

    def sending(self, service: str, method: str, **members: Any) -> Send:
        return partial(_outcome, partial(getattr(self.client(service), method), **members))

    def sending_body(self, body: bytes, service: str = "kms", method: str = "encrypt") -> Send:
        """Signs and sends this body instead of the request's own."""
        client = self.credentials.boto3(service, parameter_validation=False)
        client.meta.events.register("before-call", lambda params, **_: params.update(body=body))
        return partial(_outcome, getattr(client, method))

    def sending_frame(self, operation: str, content: Any, times: int = 1) -> Send:
        """Logs in to the native API and sends one frame with `times` copies of the request."""
        requests = [[number + 1, operation, 10_000, None, content] for number in range(times)]
        return partial(trio.run, self._exchange, frame(msgspec.msgpack.encode(requests)), times)

    async def _exchange(self, content: bytes, replies_due: int, logged_in: Callable[[], None] = lambda: None) -> str:
        host, _, port = self.node.native.rpartition(":")
        credentials = Credentials(self.credentials.access_key_id, self.credentials.secret_access_key)
        splitter, outcome = FrameSplitter(FRAME_BYTES_MAX), "no reply"
        with trio.move_on_after(30):
            stream = await SecureStream.connect(host, int(port), client_context(self.credentials.ca_file))
            try:
                await log_in(stream, credentials, region=REGION, node=self.node.id, nonce=os.urandom(NONCE_BYTES))
                logged_in()
                stream.write_nowait(content)
                await stream.flush()
                while replies_due > 0 and (received := await stream.receive()):
                    for reply in (reply for body in splitter.feed(received) for reply in decode_replies(body)):
                        outcome = decode_failure(reply.body).code if reply.failed else "ok"
                        replies_due -= 1
            except (StreamBroken, RefusedAtLogIn) as error:
                return type(error).__name__
            finally:
                await stream.aclose()
        return outcome


def cpu_ms(pid: int) -> tuple[float, float]:
    """The CPU time of the main thread, which runs the event loop, and of all other threads."""
    tasks = {int(task.name): task / "schedstat" for task in Path(f"/proc/{pid}/task").iterdir()}
    used = {thread: int(stat.read_text().split()[0]) / 1e6 for thread, stat in tasks.items()}
    return used.pop(pid), sum(used.values())


def measure(pid: int, send: Callable[..., str], *, after_login: bool = False) -> tuple[float, float, str]:
    """Returns a request's `cpu_ms` and its outcome. `after_login` needs a request from `sending_frame`."""

    def start_again() -> None:
        nonlocal loop, others
        time.sleep(0.02)  # The node finishes the login after its reply, and the kernel counts that even later.
        loop, others = cpu_ms(pid)

    while True:
        loop, others = cpu_ms(pid)
        outcome = send(start_again) if after_login else send()
        if outcome != "ThrottlingException":  # The account pays for the requests before this one.
            break
        time.sleep(0.2)
    time.sleep(0.005)  # The kernel updates the counters when a thread stops running.
    loop_after, others_after = cpu_ms(pid)
    return loop_after - loop, max(0.0, others_after - others), outcome


def _outcome(call: Callable[[], object]) -> str:
    try:
        call()
    except ClientError as error:
        return error.response["Error"]["Code"]
    except BotoCoreError as error:
        return type(error).__name__
    return "ok"


def _re_encrypt(shape: str, tenant: Tenant) -> Send:
    """ReEncrypt needs two decisions, which evaluate three policies."""
    statements, context = largest(shape), SHAPES[shape].context
    user = tenant.user(document(statements, label=next(_labels)))
    source, destination = tenant.key(statements), tenant.key(statements)
    blob = tenant.client("kms").encrypt(KeyId=source, Plaintext=b"x")["CiphertextBlob"]
    tenant.client("kms").put_key_policy(
        KeyId=source, Policy=document(statements, {"AWS": tenant.account}, next(_labels))
    )
    contexts = {"SourceEncryptionContext": context, "DestinationEncryptionContext": context}
    return user.sending(
        "kms", "re_encrypt", CiphertextBlob=blob, SourceKeyId=source, DestinationKeyId=destination, **contexts
    )


def _store(shape: str, tenant: Tenant, *, storable: bool) -> Send:
    policy = document(largest(shape, storable=storable), {"AWS": tenant.account}, next(_labels))
    return tenant.sending("kms", "put_key_policy", KeyId=tenant.key(), Policy=policy)


def _refused_write(shape: str, tenant: Tenant) -> Send:
    user = tenant.user(document(largest(shape), label=next(_labels)))
    return user.sending("kms", "delete_alias", AliasName="alias/none")


def _many_policies(tenant: Tenant) -> Send:
    user = tenant.user(*(document([], label=next(_labels)) for _ in range(100)))
    return user.sending("kms", "encrypt", KeyId=tenant.key(), Plaintext=b"x")


def _many_principals(tenant: Tenant) -> Send:
    iam, arns = tenant.client("iam"), []
    for _ in range(100):
        arns.append(iam.create_user(UserName=f"u{next(_labels)}")["User"]["Arn"])
    policy = document([deny(Action="kms:Sign")], {"AWS": [tenant.account, *arns]}, next(_labels))
    return tenant.sending("kms", "put_key_policy", KeyId=tenant.key(), Policy=policy)


def _grant_forms(tenant: Tenant) -> Send:
    """Every grant form matches the names in the request's context, and none matches its values."""
    user, key = tenant.user(), tenant.key()
    arn = user.client("sts").get_caller_identity()["Arn"]
    context = dict(islice(MANY_NAMES.items(), 1_200))
    for names in (list(context)[start : start + 8] for start in range(100)):
        constraints = {"EncryptionContextSubset": dict.fromkeys(names, "other")}
        tenant.client("kms").create_grant(
            KeyId=key, GranteePrincipal=arn, Operations=["Encrypt"], Constraints=constraints
        )
    return user.sending("kms", "encrypt", KeyId=key, Plaintext=b"x", EncryptionContext=context)


def _repeated_operations(times: int, tenant: Tenant) -> Send:
    root = f"arn:aws:iam::{tenant.account}:root"
    members = {"GranteePrincipal": root, "Operations": ["Decrypt"] * times, "Name": "same"}
    return tenant.sending("kms", "create_grant", KeyId=tenant.key(largest("suffixes")), **members)


def _list_roles(tenant: Tenant) -> Send:
    statement = {"Effect": "Allow", "Principal": {"AWS": tenant.account}, "Action": "sts:AssumeRole"}
    trusting = json.dumps({"Version": "2012-10-17", "Statement": statement}).ljust(8_192)
    for _ in range(20):
        role = {"RoleName": f"r{next(_labels)}", "Description": "<" * 1_000}
        tenant.client("iam").create_role(AssumeRolePolicyDocument=trusting, **role)
    return tenant.sending("iam", "list_roles")


def _list_keys(tenant: Tenant) -> Send:
    kms = tenant.client("kms")
    for _ in range(1_000 - len(kms.list_keys(Limit=1_000)["Keys"])):
        kms.create_key()
    return tenant.sending("kms", "list_keys", Limit=1_000)


def _list_grants(tenant: Tenant) -> Send:
    key, root = tenant.key(), f"arn:aws:iam::{tenant.account}:root"
    for number in range(100):
        constraints = {"EncryptionContextEquals": {f"{name}": f"{number:40}" for name in range(8)}}
        members = {"GranteePrincipal": root, "RetiringPrincipal": root, "Constraints": constraints}
        tenant.client("kms").create_grant(KeyId=key, Operations=["Decrypt"], **members)
    return tenant.sending("kms", "list_retirable_grants", RetiringPrincipal=root, Limit=100)


def _largest_key(tenant: Tenant) -> Send:
    tags = [{"TagKey": f"{number:02}".ljust(128, "語"), "TagValue": "語" * 256} for number in range(50)]
    policy = document(largest("statements"), {"AWS": tenant.account}, next(_labels))
    return tenant.sending("kms", "create_key", Policy=policy, Tags=tags, Description="語" * 8_192)


def _simulate(shape: str, tenant: Tenant) -> Send:
    """Compiles three policies and makes three decisions: for the caller, the principal and reading the key policy."""
    statements = [{**statement, "Action": "*"} for statement in largest(shape)]
    caller, principal = (tenant.user(document(statements, label=next(_labels))) for _ in range(2))
    asked = {
        "Principal": principal.client("sts").get_caller_identity()["Arn"],
        "ActionName": "kms:Encrypt",
        "Resource": tenant.key(statements),
        "EncryptionContext": SHAPES[shape].context,
    }
    return caller.sending_frame("SimulateAccess", asked)


def _frame(operation: str, content: Callable[[], Any], times: int = 1) -> Callable[[Tenant], Send]:
    return lambda tenant: tenant.sending_frame(operation, content(), times)


def _managed_policies(shape: str, tenant: Tenant) -> Send:
    """Attaches small policies to a user and its groups until the region refuses one more."""
    user, iam = tenant.user(document([])), tenant.client("iam")
    name = user.client("iam").get_user()["User"]["UserName"]
    with suppress(iam.exceptions.LimitExceededException):
        for number in range(100):
            if number % 10 == 0:
                group = iam.create_group(GroupName=f"group{next(_labels)}")["Group"]["GroupName"]
                iam.add_user_to_group(GroupName=group, UserName=name)
            text = document(SHAPES[shape].build(40), label=next(_labels))
            policy = iam.create_policy(PolicyName=f"policy{next(_labels)}", PolicyDocument=text)["Policy"]
            iam.attach_group_policy(GroupName=group, PolicyArn=policy["Arn"])
    return user.sending("kms", "encrypt", KeyId=tenant.key(largest(shape)), Plaintext=b"x")


def _nested(levels: int) -> list[Any]:
    return [0] * 4_000 + ([_nested(levels - 1)] if levels else [])


def _body(content: Any, method: str = "encrypt") -> Callable[[Tenant], Send]:
    body = json.dumps(content, separators=(",", ":")).encode()
    return lambda tenant: tenant.sending_body(body, method=method)


_SIMULATED = ("variables in resources", "wildcards in resources", "many names", "statements")
_BAD_TAG = {"TagKey": "", "TagValue": "\n"}

ABUSES: dict[str, Callable[[Tenant], Send]] = {
    **{f"ReEncrypt, {shape}": partial(_re_encrypt, shape) for shape in SHAPES},
    **{f"PutKeyPolicy, {shape}": partial(_store, shape, storable=True) for shape in SHAPES},
    **{f"PutKeyPolicy over the budget, {shape}": partial(_store, shape, storable=False) for shape in SHAPES},
    **{f"SimulateAccess, {shape}": partial(_simulate, shape) for shape in _SIMULATED},
    "for comparison, a new connection to the AWS API": lambda tenant: tenant.user().sending("kms", "list_keys"),
    "for comparison, a login at the native API": _frame("GenerateRandom", lambda: {"NumberOfBytes": 1}),
    "refused write, question marks in ARNs": partial(_refused_write, "question marks in ARNs"),
    "Encrypt, 100 policies of one user": _many_policies,
    **{
        f"Encrypt, managed policies, {shape}": partial(_managed_policies, shape)
        for shape in ("statements", "actions", "question marks in ARNs")
    },
    "Encrypt, 100 forms of grants": _grant_forms,
    "PutKeyPolicy, 100 users": _many_principals,
    "CreateKey, largest": _largest_key,
    "CreateGrant, 4,000 operations": partial(_repeated_operations, 4_000),
    "CreateGrant, 20,000 operations": partial(_repeated_operations, 20_000),
    "ListRoles": _list_roles,
    "ListKeys": _list_keys,
    "ListRetirableGrants": _list_grants,
    "body, 80,000 empty objects": _body({"Unknown": [{}] * 80_000}),
    "body, 2,000 objects": _body({"Unknown": [{}] * 2_000, "Long": "\n" * 120_000}),
    "body, 80,000 strings": _body({"Unknown": [""] * 80_000}),
    "body, 4,000 pairs": _body(
        {"KeyId": "a", "Plaintext": "eA==", "EncryptionContext": dict.fromkeys(range(4_000), "\n")}
    ),
    "body, 1,000 bad tags": _body({"KeyId": "a", "Tags": [_BAD_TAG] * 1_000}, "tag_resource"),
    "body, 4,000 bad tag keys": _body({"KeyId": "a", "TagKeys": ["a" * 50] * 4_000 + [""]}, "untag_resource"),
    "form, 85,000 escapes": lambda tenant: tenant.sending_body(
        b"Action=PutUserPolicy&Version=2010-05-08&UserName=a&PolicyName=a&PolicyDocument=" + b"%20" * 85_000,
        "iam",
        "put_user_policy",
    ),
    "frame, a million empty maps": _frame("Encrypt", lambda: {"Unknown": [{}] * 1_000_000}),
    "frame, 250,000 empty maps": _frame("Encrypt", lambda: {"Unknown": [[{}] * 4_000] * 62}),
    "frame, nested lists": _frame("Encrypt", lambda: {"Unknown": _nested(60)}),
    "frame, 8,000 empty tags": _frame("TagResource", lambda: {"KeyId": "a", "Tags": [{}] * 8_000}),
    "frame, 2,000 empty tags": _frame("TagResource", lambda: {"KeyId": "a", "Tags": [{}] * 2_000}),
    "frame, 80,000 requests": _frame("", lambda: None, 80_000),
}
