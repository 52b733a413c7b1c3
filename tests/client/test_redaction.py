"""Loggers that record local variables find none of the client's secrets in its frames."""

import base64
import json
import time
from traceback import walk_tb

import pytest
from rich.pretty import pretty_repr

from keycluster import Credentials, DataKeyCacheLimits, WebIdentity, read_endpoints
from keycluster.client.envelope import streams
from keycluster.client.envelope.data_keys import DataKeyCache
from keycluster.client.envelope.format import decode_header
from keycluster.client.hsm.credentials import CredentialsError, read_credentials
from keycluster.cluster.wire.frames import session_key
from keycluster.cluster.wire.hsm_applications import LogInCryptoUser
from keycluster.cluster.wire.operations import GenerateDataKeyResponse
from keycluster.errors import EnvelopeError, KeyclusterError

SECRET = "kept-from-loggers"


def logged(error):
    """Renders the variables as Sentry does, with `repr`, and as structlog does, with rich."""
    if error is None:
        return ""
    frames = [frame for frame, _ in walk_tb(error.__traceback__) if frame.f_globals is not globals()]
    shown = [show(value) for frame in frames for value in frame.f_locals.values() for show in (repr, pretty_repr)]
    return "\n".join(shown) + logged(error.__cause__ if error.__suppress_context__ else error.__context__)


def test_rich_uses_the_redacting_repr():
    response = GenerateDataKeyResponse(ciphertext_blob=b"", plaintext=SECRET.encode(), key_id="k")
    assert SECRET not in pretty_repr([response, LogInCryptoUser("web", SECRET), Credentials("id", SECRET)])


async def test_damaged_message_shows_no_data_key(keys):
    message = base64.b64decode(await streams.encrypt_text(keys, b"value", key_id=keys.arn))
    header, end = decode_header(message)
    data_key = keys.unwrap(keys.arn, header.keys[0].ciphertext, header.context)
    cache = DataKeyCache(DataKeyCacheLimits(seconds_max=600, for_decryption=True), now=time.monotonic)
    for damaged in (message[:-1], message[:end] + bytes(16) + message[end + 16 :]):
        for used in (None, cache):
            with pytest.raises(EnvelopeError) as raised:
                await streams.decrypt_text(keys, base64.b64encode(damaged), cache=used)
            assert repr(data_key) not in logged(raised.value)


@pytest.mark.parametrize("read", [read_endpoints, read_credentials])
@pytest.mark.parametrize("ending", [b"", b",", b"\xff"])
def test_unusable_file_shows_no_content(tmp_path, read, ending):
    content = json.dumps({"secret_access_key": SECRET, "regions": {}, "ca_file": "ca.pem"})
    (tmp_path / "file").write_bytes(content.encode() + ending)
    with pytest.raises((ValueError, CredentialsError)) as raised:
        read(tmp_path / "file")
    assert SECRET not in logged(raised.value)


@pytest.mark.parametrize("token", [None, SECRET, f"e30.e30.{SECRET}"], ids=["access key", "no token", "token"])
async def test_refused_credentials_are_not_shown(region_of, tmp_path, token):
    credentials = Credentials("TESTACCESSKEY0000001", SECRET)
    if token:
        (tmp_path / "token").write_text(token)
        credentials = Credentials.from_provider(WebIdentity("arn:aws:iam::123456789012:role/a", tmp_path / "token"))
    async with region_of(1) as region:
        with pytest.raises(KeyclusterError) as raised:
            await region.client(credentials=credentials).open()
    assert SECRET not in logged(raised.value)
    assert repr(session_key(SECRET)) not in logged(raised.value)
