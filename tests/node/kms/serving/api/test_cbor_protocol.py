"""AWS's SDK gets the same results in CBOR as in JSON."""

from contextlib import suppress
from datetime import datetime

import botocore.model
import cbor2
import pytest
import trio
from botocore.exceptions import ClientError
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cluster.wire.errors import SerializationException
from keycluster.node.kms.serving.api.cbor_protocol import request_as_json
from tests.support.node.kms.serving.api.aws_clients import real_time, served
from tests.support.node.kms.serving.api.boto_clients import client
from tests.support.node.kms.serving.api.region import ServingRegion


@pytest.mark.slow
async def test_results_and_errors_equal_those_in_json(monkeypatch):
    region = ServingRegion()
    real_time(region)
    key = region.change_key(region.add_key().key_id, tags=(("team", "red"),)).key_id

    def calls(url, protocol):
        monkeypatch.setattr(botocore.model.ServiceModel, "resolved_protocol", protocol)
        kms, tagging, trail = (client(name, url) for name in ("kms", "resourcegroupstaggingapi", "cloudtrail"))
        blob = kms.encrypt(KeyId=key, Plaintext=b"\xff", EncryptionContext={"a": "é"})["CiphertextBlob"]
        results = [
            kms.decrypt(CiphertextBlob=blob, EncryptionContext={"a": "é"}),
            kms.describe_key(KeyId=key),
            trail.list_public_keys(StartTime=datetime(2027, 1, 1)),
            tagging.get_resources(TagFilters=[{"Key": "team"}]),
        ]
        for fail in (
            lambda: kms.decrypt(CiphertextBlob=blob),
            lambda: tagging.get_resources(ResourcesPerPage=1_000),
            tagging.get_tag_keys,
            lambda: trail.delete_trail(Name="abc"),
            lambda: client("cloudwatch", url).list_metrics(),
        ):
            with pytest.raises(ClientError) as raised:
                fail()
            results.append(
                {"ResponseMetadata": raised.value.response["ResponseMetadata"], **raised.value.response["Error"]}
            )
        sent = {one.pop("ResponseMetadata")["HTTPHeaders"].get("smithy-protocol") for one in results}
        return sent, results

    async with served(region) as url:
        _, expected = await trio.to_thread.run_sync(calls, url, "json")
        assert await trio.to_thread.run_sync(calls, url, "smithy-rpc-v2-cbor") == ({"rpc-v2-cbor"}, expected)


def test_times_bytes_and_undefined_become_their_json_forms():
    body = cbor2.dumps({"T": cbor2.CBORTag(1, 1.5), "B": b"\xff", "U": cbor2.undefined}, indefinite_containers=True)
    assert request_as_json(body) == b'{"T":1.5,"B":"/w==","U":null}'


@pytest.mark.parametrize(
    "body",
    [
        b"\xa2aa\x01aa\x02",  # A duplicate name.
        b"\xa0\x00",
        b"\xa1aa",
        b"\x81" * 10_000 + b"\x00",
        b"\x9b" + b"\x7f" * 8,
        b"\xa1aa\x61\xff",
        b"\xa1\x80\x00",
        b"\xa1\x01\x00",
        *(
            cbor2.dumps({"a": cbor2.CBORTag(tag, value)})
            for tag, value in ((2, b"1"), (28, []), (35, "a"), (256, []), (999, 1))
        ),
    ],
    ids=lambda body: body[:8].hex(),
)
def test_anything_else_is_refused(body):
    with pytest.raises(SerializationException):
        request_as_json(body)


@given(st.binary(max_size=40))
def test_no_input_raises_another_error(body):
    with suppress(SerializationException):
        assert isinstance(request_as_json(body), bytes)
