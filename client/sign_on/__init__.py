"""Signing on at an OpenID Connect provider, for `keycluster login` (docs/access/login.md) and the console.

settings.py     the `login` section of an endpoints file
provider.py     the credential provider for such a file
login.py        a person's login: choosing, renewing and ending its sessions
store.py        the login's private file, and its locks
device_flow.py  signing on from a terminal
oidc.py         discovery, PKCE, the token endpoint, revocation and claims
web.py          bounded HTTP requests

An OAuth library would add an HTTP library to the base installation, and replace only the forms in `oidc.py`.
"""
