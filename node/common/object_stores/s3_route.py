"""Chooses a bucket's URL and proxy, once for both HTTP clients of `s3_client.py`.

Left to themselves, `obstore` and `urllib` read the same variables differently: only one knows networks in `NO_PROXY`.
"""

from base64 import b64encode
from collections.abc import Mapping
from dataclasses import dataclass, field
from ssl import SSLContext
from typing import Final
from urllib.parse import SplitResult, unquote_to_bytes, urlsplit
from urllib.request import HTTPSHandler, Request

from keycluster.cluster.environment import ROUTE, Bucket, ObjectStoreUnfit
from keycluster.host.dialling.proxy import is_exempt
from keycluster.node.common.object_stores.tls_proxy import TlsProxyHandler

_PORTS: Final = {"http": 80, "https": 443}
_TRUE: Final = ("1", "true", "on", "yes", "y")  # As in `obstore`.
_ALL_HOSTS: Final = "*,0.0.0.0/0,::/0"  # In `obstore`, `*` matches no IP address.


@dataclass(frozen=True, slots=True)
class S3Route:
    endpoint: str
    is_virtual_hosted: bool
    """Whether the endpoint's host name selects the bucket. Otherwise the path does."""
    proxy: SplitResult | None = field(repr=False)

    def obstore_options(self) -> dict[str, str]:
        if self.proxy is None:  # Only an explicit proxy keeps `obstore` from reading the variables.
            return {"proxy_url": self.endpoint, "proxy_excludes": _ALL_HOSTS}
        return {"proxy_url": self.proxy.geturl()}

    def https_handler(self, context: SSLContext) -> HTTPSHandler:
        if self.proxy is not None and self._nests_tls():
            return TlsProxyHandler(_address_of(self.proxy), _login_headers(self.proxy), context)
        return HTTPSHandler(context=context)

    def apply_to(self, request: Request) -> None:
        """Makes a request of `urllib` use the proxy, unless `https_handler` does that."""
        if self.proxy is not None and not self._nests_tls():
            request.set_proxy(_address_of(self.proxy), self.proxy.scheme)
            for name, value in _login_headers(self.proxy).items():
                request.add_header(name, value)

    def _nests_tls(self) -> bool:
        return self.proxy is not None and self.proxy.scheme == "https" and self.endpoint.startswith("https://")


def choose_route(bucket: Bucket, endpoint: str | None, region: str, variables: Mapping[str, str]) -> S3Route:
    """Without an endpoint, the bucket is AWS's. Raises `ObjectStoreUnfit`."""
    # Only those that `setup` stores and `--env-file` applies.
    variables = {name: variables[name] for name in ROUTE if name in variables}

    def value_of(name: str) -> str:
        return (variables.get(name) or variables.get(name.lower(), "")).strip()

    is_virtual_hosted = variables.get("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "").lower() in _TRUE
    subdomain = f"{bucket.name}.s3" if is_virtual_hosted else "s3"
    endpoint = (endpoint or f"https://{subdomain}.{region}.amazonaws.com").rstrip("/")
    store, proxy = _split(endpoint, f"{bucket}: the store's address"), None
    name = next(filter(value_of, (f"{store.scheme.upper()}_PROXY", "ALL_PROXY")), None)
    exceptions = value_of("NO_PROXY").lower().replace(",", " ").split()
    if name and not is_exempt(exceptions, store.hostname or "", store.port or _PORTS[store.scheme]):
        proxy = _split(value_of(name), f"{bucket}: the environment variable {name}")
    return S3Route(endpoint, is_virtual_hosted, proxy)


def _address_of(proxy: SplitResult) -> str:
    address = proxy.netloc.rpartition("@")[2]
    return address if proxy.port else f"{address}:{_PORTS[proxy.scheme]}"


def _login_headers(proxy: SplitResult) -> dict[str, str]:
    login = proxy.netloc.rpartition("@")[0]
    return {"Proxy-Authorization": f"Basic {b64encode(unquote_to_bytes(login)).decode()}"} if login else {}


def _split(url: str, subject: str) -> SplitResult:
    """Its error doesn't quote the URL, which may contain a password."""
    try:
        parts = urlsplit(url if "://" in url else f"http://{url}")
        is_valid = parts.scheme in _PORTS and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid:
        raise ObjectStoreUnfit(f"{subject} is not a valid HTTP URL")
    return parts
