"""Finds out what the operator who runs a command may do, with a permanent key, a login or a job's token."""

import argparse

from keycluster.cli.common.connection import endpoints_file, read_region
from keycluster.reports.listings import all_access_keys
lazy from keycluster import KeyClient
lazy from keycluster.cli.common.stored_login import login_settings, login_through
lazy from keycluster.client.credentials import OperatorToken, as_first_read
lazy from keycluster.reports.last_use import if_allowed


def own_key_id(client: KeyClient) -> str:
    """Returns the access key that the client has last used. The endpoints file needn't name it."""
    return client._region.credentials.access_key_id


async def may_affect_custody(client: KeyClient, options: argparse.Namespace) -> bool:
    """Whether the caller may run such a command, with the officers' approval if the region has a quorum."""
    scope = await _own_scope(client, options)
    return scope == "all" or (scope == "custody" and bool((await client.describe_custody()).threshold))


async def _own_scope(client: KeyClient, options: argparse.Namespace) -> str | None:
    endpoints = read_region(endpoints_file(options), options.region)
    if (settings := login_settings(endpoints)) is not None:
        return (await login_through(client, settings).current_session()).choice.scope
    if isinstance(source := as_first_read(endpoints.credentials), OperatorToken):
        return source.scope
    keys = await if_allowed(all_access_keys(client)) or ()
    return next((key.scope for key in keys if key.access_key_id == own_key_id(client)), None)
