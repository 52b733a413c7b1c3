"""The credential provider that `read_endpoints` chooses for a file with a `login` section."""

from dataclasses import dataclass
from typing import override

from keycluster.client.credentials import CredentialProvider, FetchContext, FetchedCredentials, StsClients
from keycluster.client.errors import CredentialsUnavailable
from keycluster.client.sign_on.settings import LoginSettings
lazy from keycluster.client.sign_on.login import Login


@dataclass(frozen=True, slots=True)
class StoredLoginProvider(CredentialProvider):
    """The sessions of this user's `keycluster login`."""

    settings: LoginSettings

    @override
    def __repr__(self) -> str:
        return f"the login at {self.settings.issuer}"

    @override
    async def fetch(self, sts: StsClients) -> FetchedCredentials:
        # The client says which region it trusts. A file could be replaced after the client has read it.
        if not isinstance(sts, FetchContext):
            raise CredentialsUnavailable("a login needs the `sts` argument that the client has passed to `fetch`")
        return await Login(self.settings, sts).fetch()
