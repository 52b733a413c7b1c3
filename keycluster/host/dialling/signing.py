"""Signs outgoing HTTP requests with AWS Signature Version 4."""

import hmac
from collections.abc import Mapping
from datetime import UTC, datetime
from functools import reduce
from hashlib import sha256
from urllib.parse import urlsplit


def signed_headers(
    method: str,
    url: str,
    headers: Mapping[str, str],
    body: bytes,
    *,
    service: str,
    region: str,
    access_key: tuple[str, str],
    now: float,
) -> dict[str, str]:
    """Returns `headers`, whose names are in lower case, with the host, the date and the signature.

    The URL must be canonical: percent-encoded, and with a sorted query. `access_key` is its id and its secret.
    """
    parts, date = urlsplit(url), f"{datetime.fromtimestamp(now, UTC):%Y%m%dT%H%M%SZ}"
    signed = dict(sorted({**headers, "host": parts.netloc, "x-amz-date": date}.items()))
    names, scope = ";".join(signed), (date[:8], region, service, "aws4_request")
    fields = (f"{name}:{value}" for name, value in signed.items())
    request = "\n".join([method, parts.path or "/", parts.query, *fields, "", names, sha256(body).hexdigest()])
    text = "\n".join(["AWS4-HMAC-SHA256", date, "/".join(scope), sha256(request.encode()).hexdigest()])
    secret = f"AWS4{access_key[1]}".encode()
    signature = reduce(lambda key, part: hmac.digest(key, part.encode(), "sha256"), (*scope, text), secret).hex()
    credential = "/".join((access_key[0], *scope))
    authorization = f"AWS4-HMAC-SHA256 Credential={credential}, SignedHeaders={names}, Signature={signature}"
    return signed | {"authorization": authorization}
