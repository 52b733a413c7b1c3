"""Gives commands the login, or the current session, of an endpoints file that has no access key."""

from contextlib import suppress
from dataclasses import replace

from keycluster.cli.common.connection import client_for
from keycluster.client import errors
from keycluster.client.credentials import CertificateLogin, Credentials, FetchContext, OperatorToken, as_first_read
from keycluster.client.endpoints import Endpoints
from keycluster.client.key_client import KeyClient
from keycluster.client.login import NO_ACCESS_KEY
from keycluster.client.sign_on.provider import StoredLoginProvider
from keycluster.client.sign_on.settings import LoginSettings
lazy from keycluster.client.sign_on.login import Login
lazy from keycluster.client.sign_on.store import Session
lazy from keycluster.cluster.wire.rolesanywhere import CreateSessionResponse


def login_settings(endpoints: Endpoints) -> LoginSettings | None:
    source = as_first_read(endpoints.credentials)
    return source.settings if isinstance(source, StoredLoginProvider) else None


def certificate_login(endpoints: Endpoints) -> CertificateLogin | None:
    source = as_first_read(endpoints.credentials)
    return source if isinstance(source, CertificateLogin) else None


async def certificate_session(
    endpoints: Endpoints, login: CertificateLogin, seconds_max: float
) -> CreateSessionResponse:
    async with anonymous_client(endpoints, seconds_max) as client:
        return await login.create_session(lambda _: client.sts)


def anonymous_client(endpoints: Endpoints, seconds_max: float) -> KeyClient:
    return client_for(replace(endpoints, credentials=NO_ACCESS_KEY), seconds_max)


def login_through(client: KeyClient, settings: LoginSettings) -> Login:
    """Returns the login at this client's region. To start a session, the client must be open."""
    return Login(settings, FetchContext(lambda _: client.sts, client._region.identity))


async def accepted_session(endpoints: Endpoints, settings: LoginSettings, seconds_max: float) -> Session:
    """Returns the login's session, which a node has just accepted. Connecting renews a due or revoked one."""
    async with client_for(endpoints, seconds_max) as client:
        return await login_through(client, settings).current_session()


async def current_key(endpoints: Endpoints, seconds_max: float) -> Credentials:
    """Returns the access key that a client would use now, for signing requests to the AWS API."""
    if endpoints.credentials.access_key_id:
        return endpoints.credentials
    async with client_for(endpoints, seconds_max) as client:
        return client._region.credentials


async def with_shared_session(endpoints: Endpoints, seconds_max: float) -> Endpoints:
    """Prepares one session for many short-lived clients. It raises no error of the client, because those report it.

    A due login is renewed, so that calls with a short timeout don't blame a node for the provider. With a job's token,
    each client would start a session of its own, and regular checks would use up the job's limit.
    """
    with suppress(errors.KeyclusterError):
        if isinstance(as_first_read(endpoints.credentials), OperatorToken):
            return replace(endpoints, credentials=await current_key(endpoints, seconds_max))
        if (settings := login_settings(endpoints)) is not None:
            client = anonymous_client(endpoints, seconds_max)
            login = login_through(client, settings)
            if await login.is_due():
                async with client:
                    await login.current_session()
    return endpoints
