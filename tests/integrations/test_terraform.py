"""OpenTofu and the real AWS provider manage keys and IAM in a region, as they do at AWS."""

import json
import re
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from botocore.exceptions import ClientError

from keycluster.cluster.types import SECOND, ClusterTime
from tests.support.integrations.recipes import Recipe, workstation
from tests.support.integrations.terraform import RECIPE, Workspace, install_provider
from tests.support.policy_region import allow, policy
from tests.support.token_issuer import AUDIENCE, SUBJECT, URL, TokenIssuer, key_set

pytestmark = pytest.mark.timeout(1800)
CONFIGURATIONS = Path(__file__).with_name("terraform")
FILES = {path.name: path.read_text() for path in (CONFIGURATIONS / "everything").glob("*.tf")}
NODES = 3

IMPORT_IDS = {
    "aws_iam_group_policies_exclusive": "{group_name}",
    "aws_iam_group_policy_attachment": "{group}/{policy_arn}",
    "aws_iam_group_policy_attachments_exclusive": "{group_name}",
    "aws_iam_role_policies_exclusive": "{role_name}",
    "aws_iam_role_policy_attachment": "{role}/{policy_arn}",
    "aws_iam_role_policy_attachments_exclusive": "{role_name}",
    "aws_iam_user_group_membership": "{user}/{groups[0]}",
    "aws_iam_user_policies_exclusive": "{user_name}",
    "aws_iam_user_policy_attachment": "{user}/{policy_arn}",
    "aws_iam_user_policy_attachments_exclusive": "{user_name}",
}
"""The formats of import ids that differ from the resource's id."""
NOT_IMPORTABLE = {"aws_iam_group_membership", "aws_iam_policy_attachment", "aws_kms_ciphertext"}
NOT_READABLE = {
    "bypass_policy_lockout_safety_check",
    "deletion_window_in_days",
    "force_destroy",
    "force_detach_policies",
    "grant_token",
    "id",
    "key_material_base64",
    "key_store_password",
    "retire_on_delete",
    "secret",
    "ses_smtp_password_v4",
}
"""Attributes that only Terraform's state has, and secrets that the API returns only once."""


@pytest.fixture
def shell(tmp_path):
    with workstation(tmp_path, "tofu") as shell:
        yield shell


def test_recipe_applies_refreshes_and_destroys_with_the_permissions_that_it_names(shell):
    install_provider(shell)
    recipe = Recipe(RECIPE)
    recipe.scripts.append("tofu plan -detailed-exitcode; tofu destroy -auto-approve")
    output = shell.follow(recipe)
    assert "Resources: 2 added" in output
    assert "Resources: 2 destroyed" in output


def test_every_resource_is_applied_changed_imported_and_destroyed(tmp_path):
    with workstation(tmp_path, "tofu", options=("--nodes", str(NODES), "--hsm", "2")) as shell:
        kms, iam, issuer = shell.boto3("kms"), shell.boto3("iam"), TokenIssuer()
        shell.save({"jwks.json": key_set(issuer).decode()})
        shell.run(f"keycluster key create --alias alias/outside; keycluster iam issuer register {URL} --jwks jwks.json")
        outside = kms.describe_key(KeyId="alias/outside")["KeyMetadata"]["Arn"]
        variables = {
            "hsm": unused_hsm_cluster(shell),
            "valid_to": [f"{datetime.now(UTC) + timedelta(days):%Y-%m-%dT%H:%M:%SZ}" for days in (30, 60)],
            "issuer": {"url": URL, "audience": AUDIENCE, "subject": SUBJECT},
        }
        workspace = Workspace(shell, "everything", FILES, **variables)

        workspace.apply()
        callers = granted_callers(shell, workspace.state(), issuer)
        ciphertext = kms.encrypt(KeyId=outside, Plaintext=b"x")["CiphertextBlob"]
        encrypt, decrypt = (
            ("encrypt", {"KeyId": outside, "Plaintext": b"x"}),
            ("decrypt", {"CiphertextBlob": ciphertext}),
        )
        assert allowed(shell, callers, *encrypt) == callers.keys()
        assert allowed(shell, callers, *decrypt) == set()

        workspace.variables["changed"] = True
        workspace.apply()
        workspace.tofu("apply -auto-approve -refresh-only")  # Some resources change the attributes of others.
        state, data = workspace.state(), workspace.state("data")
        assert allowed(shell, callers, *decrypt) == callers.keys() - {"deactivated"}
        assert state["aws_kms_key.data"]["tags_all"] == {
            "managed-by": "terraform",
            "team": "billing",
            "cost centre": "4711",
        }
        assert data["aws_iam_user.renamed"]["tags"] == data["aws_iam_openid_connect_provider.by_url"]["tags"]
        assert data["aws_iam_user.renamed"]["tags"] == state["aws_kms_key.data"]["tags_all"]
        assert data["aws_iam_users.staff"]["names"] == ["forced", "robert"]
        assert {user["user_name"] for user in data["aws_iam_group.listed"]["users"]} == {"forced", "in-listed"}

        ids = {
            address: IMPORT_IDS.get(kind, "{id}").format(**attributes)
            for address, attributes in state.items()
            if (kind := address.partition(".")[0]) not in NOT_IMPORTABLE
        }
        imported = Workspace(shell, "imported", FILES, **workspace.variables).imported(ids)
        assert {address: comparable(imported[address]) for address in ids} == {
            address: comparable(state[address]) for address in ids
        }
        print(f"{len(state)} resources of {len({address.partition('.')[0] for address in state})} types")
        print(f"{len(ids)} imported")
        stale_state = workspace.state_file.read_text()

        # Only `force_destroy` and `force_detach_policies` remove these.
        unmanaged = iam.create_policy(PolicyName="unmanaged", PolicyDocument=policy(allow("kms:Encrypt")))["Policy"]
        iam.attach_user_policy(UserName="forced", PolicyArn=unmanaged["Arn"])
        iam.attach_role_policy(RoleName="forced", PolicyArn=unmanaged["Arn"])
        iam.put_user_policy(UserName="forced", PolicyName="unmanaged", PolicyDocument=policy(allow("kms:Encrypt")))
        iam.put_role_policy(RoleName="forced", PolicyName="unmanaged", PolicyDocument=policy(allow("kms:Encrypt")))
        callers["forced"] = new_access_key(iam, "forced")

        # Deleting a principal would hide a permission that wasn't removed, so remove the permissions first.
        giving = ("grant", "_policy.inline", "attachment", "membership")
        workspace.tofu(
            "destroy -auto-approve "
            + " ".join(f"-target='{address}'" for address in state if any(word in address for word in giving))
        )
        assert allowed(shell, callers, *encrypt) == {"forced"}
        for name in ("revoked", "retired", "retired-by-arn"):
            iam.delete_access_key(UserName=name, AccessKeyId=callers[name][0])

        workspace.destroy()
        assert allowed(shell, callers, *encrypt) == set()
        assert iam.list_users()["Users"] == iam.list_roles()["Roles"] == iam.list_groups()["Groups"] == []
        assert [found["PolicyName"] for found in iam.list_policies(Scope="Local")["Policies"]] == ["unmanaged"]
        assert iam.list_open_id_connect_providers()["OpenIDConnectProviderList"] == []
        assert kms.list_grants(KeyId=outside)["Grants"] == kms.describe_custom_key_stores()["CustomKeyStores"] == []
        assert [alias["AliasName"] for alias in kms.list_aliases()["Aliases"]] == ["alias/outside"]
        keys = [kms.describe_key(KeyId=key["KeyId"])["KeyMetadata"] for key in kms.list_keys()["Keys"]]
        assert [key["Arn"] for key in keys if key["KeyState"] != "PendingDeletion"] == [outside]

        # With the old state, every resource looks as if someone had deleted it outside Terraform.
        workspace.state_file.write_text(stale_state)
        workspace.destroy("-refresh=false")
        workspace.state_file.write_text(stale_state)
        # The provider polls for a missing grant for minutes, and never reads a ciphertext.
        workspace.tofu("state rm aws_kms_grant.outside aws_kms_grant.constrained aws_kms_ciphertext.secret")
        assert f"Plan: {len(state)} to add, 0 to change, 0 to destroy." in workspace.tofu("plan")


def test_destroy_without_permission_fails_and_forgets_nothing(shell):
    """A denial must never look like "already deleted", or Terraform would drop a permission that still works."""
    shell.run("keycluster key create --alias alias/outside")
    workspace = Workspace(shell, "denied", {"main.tf": (CONFIGURATIONS / "permissions.tf").read_text()})
    workspace.tofu("apply -auto-approve")
    before = workspace.state()
    shell.run(
        "keycluster iam user create reader\n"
        "keycluster iam policy put read --user reader --on '*' --allow 'iam:Get*,iam:List*,kms:Describe*,kms:List*'\n"
        "keycluster iam access-key create --user reader --save reader.json"
    )
    workspace.endpoints_file = "reader.json"
    output = " ".join(workspace.tofu("destroy -auto-approve", status=1).split())
    assert set(re.findall(r"not authorized to perform: (\S+)", output)) == {
        "iam:DeleteAccessKey",
        "iam:DeleteUserPolicy",
        "iam:DetachUserPolicy",
        "iam:RemoveUserFromGroup",
        "kms:DeleteAlias",
        "kms:RetireGrant",
        "kms:RevokeGrant",
    }
    assert workspace.state().keys() == before.keys()


def unused_hsm_cluster(shell):
    """Deletes the custom key store that `dev` created, and returns the settings for a new one."""
    hsm, kms, password = shell.region.read()["hsm"], shell.boto3("kms"), "a password for tests"
    kms.disconnect_custom_key_store(CustomKeyStoreId=hsm["custom_key_store_id"])
    kms.delete_custom_key_store(CustomKeyStoreId=hsm["custom_key_store_id"])
    trust_anchor = Path(hsm["trust_anchor_file"]).read_text()
    return {"cluster_id": hsm["cluster_id"], "trust_anchor": trust_anchor, "password": password}


def new_access_key(iam, user):
    created = iam.create_access_key(UserName=user)["AccessKey"]
    return created["AccessKeyId"], created["SecretAccessKey"]


def granted_callers(shell, state, issuer):
    """Returns credentials of each user and role that the configuration allows to use the key `alias/outside`."""

    def access_key(address):
        return state[address]["id"], state[address]["secret"]

    def session(response):
        return tuple(response["Credentials"][name] for name in ("AccessKeyId", "SecretAccessKey", "SessionToken"))

    sts = shell.boto3("sts", access_key("aws_iam_access_key.assumer"))
    callers = {name: new_access_key(shell.boto3("iam"), name) for name in ("revoked", "retired", "retired-by-arn")}
    callers["deactivated"] = access_key("aws_iam_access_key.deactivated")
    for address, attributes in state.items():
        if address.startswith("aws_iam_access_key.user["):
            callers[address] = access_key(address)
        elif address.startswith("aws_iam_role.role["):
            callers[address] = session(sts.assume_role(RoleArn=attributes["arn"], RoleSessionName="test"))
    token = issuer.token(issuer.claims(ClusterTime(int(time.time()) * SECOND)))
    pod = state["aws_iam_role.pod"]["arn"]
    callers["pod"] = session(
        sts.assume_role_with_web_identity(RoleArn=pod, RoleSessionName="test", WebIdentityToken=token)
    )
    return callers


def allowed(shell, callers, operation, request):
    """Returns the callers whose request succeeds, after checking that all nodes agree."""

    def succeeds(credentials, node):
        try:
            getattr(shell.boto3("kms", credentials, node=node), operation)(**request)
        except ClientError as error:
            if error.response["Error"]["Code"] not in ("AccessDeniedException", "UnrecognizedClientException"):
                raise
            return False
        return True

    first, *others = ({name for name in callers if succeeds(callers[name], node)} for node in range(NODES))
    assert others == [first] * len(others)
    return first


def comparable(attributes):
    """Drops the attributes that an import can't read, and those without a value. Parses policies."""
    return {
        name: json.loads(value) if name in ("policy", "assume_role_policy") else value
        for name, value in attributes.items()
        if value and name not in NOT_READABLE
    }
