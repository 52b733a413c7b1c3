"""IAM Roles Anywhere in the AWS API, with boto3 and a real node."""

import json
from datetime import datetime

import pytest
import urllib3
from botocore.exceptions import ClientError

from tests.support.certificate_authority import certificate_trust_policy, new_ca
from tests.support.integrations.recipes import REGION, workstation

pytestmark = pytest.mark.slow
TAGS = [{"key": "team", "value": "red"}]


def refusal(call, **members):
    with pytest.raises(ClientError) as raised:
        call(**members)
    return raised.value.response["ResponseMetadata"]["HTTPStatusCode"], raised.value.response["Error"]["Code"]


def test_boto3_manages_each_resource_and_a_certificate_logs_in(tmp_path):
    ca = new_ca()
    machine = ca.issue("CN=Issuing", is_ca=True).issue()
    source = {"sourceType": "CERTIFICATE_BUNDLE", "sourceData": {"x509CertificateData": ca.pem}}
    with workstation(tmp_path) as shell:
        api, endpoint = shell.boto3("rolesanywhere"), shell.region.nodes(REGION)[0].aws
        anchor = api.create_trust_anchor(name="ca", source=source, tags=TAGS)["trustAnchor"]
        assert (anchor["source"], anchor["enabled"], type(anchor["createdAt"])) == (source, False, datetime)
        arn = anchor["trustAnchorArn"]
        role = shell.boto3("iam").create_role(RoleName="db", AssumeRolePolicyDocument=certificate_trust_policy(arn))
        profile = api.create_profile(name="db", roleArns=[role["Role"]["Arn"]])["profile"]
        crl = api.import_crl(name="crl", trustAnchorArn=arn, crlData=ca.crl())["crl"]
        resources = (("trust_anchor", "trustAnchor", anchor), ("profile", "profile", profile), ("crl", "crl", crl))
        for noun, member, made in resources:
            named = {f"{member}Id": made[f"{member}Id"]}
            assert not getattr(api, f"disable_{noun}")(**named)[member]["enabled"]
            assert getattr(api, f"enable_{noun}")(**named)[member]["enabled"]
            getattr(api, f"update_{noun}")(**named, name="new name")
            assert getattr(api, f"get_{noun}")(**named)[member]["name"] == "new name"
            assert [one["name"] for one in getattr(api, f"list_{noun}s")()[f"{member}s"]] == ["new name"]
        api.tag_resource(resourceArn=arn, tags=[{"key": "old", "value": ""}])
        api.untag_resource(resourceArn=arn, tagKeys=["old"])
        assert api.list_tags_for_resource(resourceArn=arn)["tags"] == TAGS
        for number in range(11):
            api.create_profile(name=f"p{number}", roleArns=[])
        assert len({one["profileId"] for one in api.get_paginator("list_profiles").paginate().search("profiles")}) == 12

        def log_in(region=REGION):
            members = {"trustAnchorArn": arn, "profileArn": profile["profileArn"], "roleArn": role["Role"]["Arn"]}
            headers, body = machine.http_request(endpoint, region, members)
            with urllib3.PoolManager(ca_certs=shell.region.read()["ca_file"]) as pool:
                response = pool.request("POST", f"{endpoint}/sessions", body, headers=headers, timeout=30)
            return response.status, json.loads(response.data)

        assert log_in("elsewhere")[1]["code"] == "InvalidSignatureException"
        status, answer = log_in()
        given = answer["credentialSet"][0]["credentials"]
        session = shell.boto3("sts", [given[name] for name in ("accessKeyId", "secretAccessKey", "sessionToken")])
        assert (status, ":assumed-role/db/" in session.get_caller_identity()["Arn"]) == (201, True)
        revoking = ca.crl(serials=[machine.intermediates[0].serial_number, *range(1, 6_000)])
        api.update_crl(crlId=crl["crlId"], crlData=revoking)
        assert api.get_crl(crlId=crl["crlId"])["crl"]["crlData"] == revoking
        assert refusal(session.get_caller_identity)[0] == log_in()[0] == 403
        assert refusal(api.create_trust_anchor, name="ca", source=source, aliasName="a") == (400, "ValidationException")
        assert refusal(api.list_subjects)[1] == "UnknownOperationException"
        for noun, member, made in reversed(resources):
            named = {f"{member}Id": made[f"{member}Id"]}
            getattr(api, f"delete_{noun}")(**named)
            assert refusal(getattr(api, f"get_{noun}"), **named) == (404, "ResourceNotFoundException")
