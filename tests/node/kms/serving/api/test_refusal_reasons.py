"""The native API names the cause of a refusal, and the AWS API keeps AWS's text."""

import json

import pytest
import trio
from botocore.exceptions import ClientError
from msgspec.structs import replace

from keycluster.cluster.schema.iam.inline_policies import PutUserPolicy
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import IncorrectKeyMaterialException, KmsError
from keycluster.node.kms.serving.framework.refusal_reasons import WRONG_MATERIAL, reason_for
from tests.support.context_on_memory import ACCOUNT
from tests.support.node.kms.serving.api.aws_clients import real_time, served
from tests.support.node.kms.serving.api.boto_clients import client
from tests.support.node.kms.serving.api.region import ServingRegion
from tests.support.policy_region import PolicyRegion

NOBODY = f"arn:aws:iam::{ACCOUNT}:user/nobody"
GOOD = {
    "key": {"Effect": "Allow", "Principal": {"AWS": ACCOUNT}, "Action": "kms:*", "Resource": "*"},
    "identity": {"Effect": "Allow", "Action": "kms:Decrypt", "Resource": "*"},
    "trust": {"Effect": "Allow", "Principal": {"AWS": ACCOUNT}, "Action": "sts:AssumeRole"},
}
FAULTS = [
    ({"Effect": "allow"}, "Effect"),
    ({"Sid": 1}, "Sid"),
    ({"Actions": "kms:*"}, "Actions"),
    ({"Action": "Decrypt"}, "Action"),
    ({"Action": {}}, "Action"),
    ({"NotAction": "kms:Sign"}, "NotAction"),
    ({"Resource": "alias/app"}, "Resource"),
    ({"Principal": {"AWS": "alice"}}, "Principal"),
    ({"Condition": {"StringEqual": {"aws:SourceIp": "x"}}}, "Condition"),
    ({"Condition": {"StringNotEquals": {"aws:Typo": "x"}}}, "Condition"),
]


def document(kind: str, fault: dict) -> str:
    return json.dumps({"Version": "2012-10-17", "Statement": [GOOD[kind], GOOD[kind] | fault, GOOD[kind]]})


async def refusals(kind: str, text: str) -> list[str]:
    """The messages of all operations that take this kind of policy."""
    region = ServingRegion()
    named = {"PolicyName": "p", "PolicyDocument": text}
    requests = {
        "key": {"CreateKey": {"Policy": text}, "PutKeyPolicy": {"KeyId": region.add_key().key_id, "Policy": text}},
        "identity": {"iam:PutUserPolicy": {"UserName": "u", **named}, "iam:PutRolePolicy": {"RoleName": "r", **named}},
        "trust": {
            "iam:CreateRole": {"RoleName": "new", "AssumeRolePolicyDocument": text},
            "iam:UpdateAssumeRolePolicy": {"RoleName": "r", "PolicyDocument": text},
        },
    }[kind]
    async with region.native() as root:
        await root.ask("iam:CreateUser", {"UserName": "u"})
        await root.ask("iam:CreateRole", {"RoleName": "r", "AssumeRolePolicyDocument": document("trust", {})})
        failures = [await root.fail(operation, request) for operation, request in requests.items()]
    assert {failure.code for failure in failures} == {"MalformedPolicyDocumentException"}
    return [failure.message for failure in failures]


@pytest.mark.slow
@pytest.mark.parametrize("kind", GOOD)
@pytest.mark.parametrize(("fault", "element"), FAULTS)
async def test_statement_and_element_are_named(kind: str, fault: dict, element: str) -> None:
    for message in await refusals(kind, document(kind, fault)):
        assert f"Statement 2, element '{element}'" in message


@pytest.mark.parametrize("kind", GOOD)
async def test_place_of_a_json_error_is_named(kind: str) -> None:
    for message in await refusals(kind, '{\n"Version" "2012-10-17"}'):
        assert "not valid JSON" in message
        assert "line 2" in message


@pytest.mark.parametrize("kind", GOOD)
async def test_duplicate_name_is_named(kind: str) -> None:
    for message in await refusals(kind, '{"Statement": [{"Effect": "Allow", "Effect": "Deny"}]}'):
        assert message.count('The name "Effect" appears twice in one object') == 1


@pytest.mark.parametrize(("version", "cause"), [(3, ""), (4, ' The name "Id" appears twice in one object')])
def test_stored_refusal_names_a_duplicate_only_from_version_4(version: int, cause: str) -> None:
    region = PolicyRegion(version)
    region.user("u")
    with pytest.raises(KmsError) as refusal:
        region.change(PutUserPolicy("u", "p", '{"Id": "a", "Id": "b"}'))
    assert refusal.value.message == f"Syntax errors in policy.{cause}"


@pytest.mark.parametrize("kind", ["key", "trust"])
async def test_principal_that_does_not_exist_is_named(kind: str) -> None:
    for message in await refusals(kind, document(kind, {"Principal": {"AWS": [ACCOUNT, NOBODY]}})):
        assert f"{NOBODY} does not exist" in message


async def test_aws_api_keeps_the_texts_of_aws() -> None:
    region = ServingRegion()
    real_time(region)

    def messages(url: str) -> list[str]:
        with pytest.raises(ClientError) as of_key:
            client("kms", url).create_key(Policy=document("key", {"Principal": {"AWS": NOBODY}}))
        with pytest.raises(ClientError) as of_role:
            client("iam", url).create_role(RoleName="r", AssumeRolePolicyDocument=document("trust", {"Effect": "x"}))
        return [failure.value.response["Error"]["Message"] for failure in (of_key, of_role)]

    async with served(region) as url:
        assert await trio.to_thread.run_sync(messages, url) == [
            "Policy contains a statement with one or more invalid principals.",
            "Syntax errors in policy.",
        ]


def test_expected_sizes_are_named() -> None:
    region = PolicyRegion()

    def explained(request) -> str:
        with pytest.raises(KmsError) as refusal:
            region.ask(request)
        return refusal.value.explained

    signer = region.key(key_spec="ECC_NIST_P384", key_usage="SIGN_VERIFY")
    sign = wire.SignRequest(key_id=signer, message=bytes(32), message_type="DIGEST", signing_algorithm="ECDSA_SHA_384")
    assert explained(sign).endswith("It must have 48 bytes, and has 32.")
    rsa = region.key(key_spec="RSA_2048", key_usage="ENCRYPT_DECRYPT")
    decrypt = wire.DecryptRequest(key_id=rsa, ciphertext_blob=bytes(344), encryption_algorithm="RSAES_OAEP_SHA_256")
    assert explained(decrypt) == "A ciphertext of RSA_2048 has 256 bytes, and this one has 344."
    assert explained(replace(decrypt, ciphertext_blob=bytes(256))) == ""
    request = wire.ImportKeyMaterialRequest(
        key_id=region.key(origin="EXTERNAL"), import_token=b"t", encrypted_key_material=b"m"
    )
    assert "exactly 32 raw bytes" in reason_for(IncorrectKeyMaterialException(WRONG_MATERIAL), request, region.context)
