"""Envelope messages under a multi-Region key are read in the other region, by our clients and by AWS's SDK."""

import base64
import io
import json
import socket

import aws_encryption_sdk
import pytest
from aws_encryption_sdk.key_providers.kms import MRKAwareKMSMasterKey

from keycluster import SyncKeyClient, errors
from keycluster.client.endpoints import read_endpoints
from tests.support.region.dev_region import dev_region
from tests.support.waiting import wait_for

EAST, WEST = "us-east-1", "eu-west-1"


def test_messages_are_read_in_the_other_region_also_while_the_first_is_unreachable(tmp_path):
    with dev_region(tmp_path / "dev", "--regions", f"{EAST},{WEST}", "--nodes", "1") as dev:
        first, second = (read_endpoints(dev.endpoints_file, name) for name in (EAST, WEST))
        with (
            SyncKeyClient(first, timeout=60) as east,
            SyncKeyClient(second, timeout=60) as west,
            SyncKeyClient(second, fallback_regions=[first], timeout=60) as both,
        ):
            arn = east.create_key(multi_region=True).key_metadata.arn
            replica = east.replicate_key(key_id=arn, replica_region=WEST).replica_key_metadata.arn
            wait_for(lambda: west.list_keys().keys and west.describe_key(key_id=replica).key_metadata.enabled)
            text = east.encrypt_text(b"ours", key_id=arn)
            for name in (None, arn, replica, arn.rpartition("/")[2]):
                assert west.decrypt_text(text, key_id=name) == b"ours"
            with pytest.raises(errors.EnvelopeError, match="no data key"):
                west.decrypt_text(text, key_id=replica.replace("123456789012", "210987654321"))

            sdk = aws_encryption_sdk.EncryptionSDKClient()
            kms = dev.boto3(dev.nodes(WEST)[0], region_name=WEST)
            provider = MRKAwareKMSMasterKey(key_id=replica, client=kms)
            assert sdk.decrypt(source=base64.b64decode(text), key_provider=provider)[0] == b"ours"
            theirs, sink = sdk.encrypt(source=b"theirs", key_provider=provider)[0], io.BytesIO()
            assert (east.decrypt_stream(io.BytesIO(theirs), sink).key_id, sink.getvalue()) == (arn, b"theirs")

            single = east.encrypt_text(b"single", key_id=east.create_key().key_metadata.arn)
            with pytest.raises(errors.NotFoundException):
                west.decrypt_text(single)
            assert both.decrypt_text(single) == b"single"
            west.disable_key(key_id=replica)
            assert both.decrypt_text(text) == b"ours"
            east.disable_key(key_id=arn)
            with pytest.raises(errors.DisabledException, match=WEST) as refusal:
                both.decrypt_text(text)
            assert EAST in refusal.value.__notes__[0]
            west.enable_key(key_id=replica)

        (tmp_path / "message").write_bytes(base64.b64decode(text))
        files = str(tmp_path / "message"), str(tmp_path / "plain")
        with socket.socket() as closed:  # Both regions run in one process, so a port that refuses stands for an outage.
            closed.bind(("127.0.0.1", 0))
            content = dev.read()
            content["regions"][EAST]["nodes"][0]["native"] = f"127.0.0.1:{closed.getsockname()[1]}"
            (tmp_path / "down.json").write_text(json.dumps(content))
            options = "--endpoints", str(tmp_path / "down.json"), "--fallback-endpoints", str(dev.endpoints_file)
            for seconds in ("2", "10", "30"):  # The timeout also applies to the other region, which may be slow.
                done = dev.command("data", "decrypt-file", *files, *options, "--region", EAST, "--timeout", seconds)
                if done.returncode == 0:
                    break
        assert done.returncode == 0, done.stderr
        assert (tmp_path / "plain").read_bytes() == b"ours"
