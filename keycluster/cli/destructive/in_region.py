"""Looks up the impact of the destructive commands that call a region."""

import argparse
import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final

import anyio
lazy from cryptography import x509

from keycluster.cli.access.grant_commands import check_target
from keycluster.cli.access.iam_holders import holder_of, with_policy
from keycluster.cli.access.iam_providers import provider_arn
from keycluster.cli.access.iam_sessions import role_name
from keycluster.cli.accounts.suspension import stolen_key, to_suspend
from keycluster.cli.common.account_names import account_id_of, account_of
from keycluster.cli.common.connection import endpoints_file, with_client
from keycluster.cli.common.key_names import key_id_of, store_id_of
from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.own_scope import may_affect_custody
from keycluster.cli.common.policy_documents import whose_account
from keycluster.cli.operators.people import person_of
from keycluster.cli.region.thefts.selection import chosen_accounts, declared_theft
from keycluster.client import errors
from keycluster.client.key_client import KeyClient
from keycluster.cluster.authorisation.guardrail import as_identity_policy, check_only_denies, read_new_guardrail
from keycluster.cluster.authorisation.guardrail_changes import guardrail_changes
from keycluster.cluster.authorisation.void_restrictions import check_guardrail_restrictions
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.schema.iam.services import linked_role, managed_alias
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire.admin import TheftItemKind
from keycluster.console.policy_risks import (
    condition_warnings,
    identity_policy_risks,
    trust_policy_risks,
)
from keycluster.reports import last_use
from keycluster.reports.access_reports import policy_preview, policy_risks
from keycluster.reports.certificate_resources import ANCHORS, CRLS, PROFILES
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import (
    PERMANENT,
    Impact,
    accounts,
    certificates,
    copies,
    identities,
    keys,
    materials,
    operators,
    reversible,
    thefts,
)
from keycluster.reports.last_use import if_allowed
from keycluster.reports.leaked_grants import revocation_impact
from keycluster.reports.listings import all_access_keys, all_issuers, all_organisation_accounts
from keycluster.reports.recent_calls import COMMAND_SECONDS
from keycluster.reports.theft_items import theft_items

_Options = argparse.Namespace
_Lookup = Callable[[KeyClient, _Options], Awaitable[Impact]]


WITH_LOCAL_EFFECTS: Final = frozenset({"node remove", "theft lock-out", "theft disable-material"})
"""These write files, wait for the region or have no bound on their requests, so their dry run only reads."""


def _tried(options: _Options, field: str) -> Any:
    """Returns a field of the dry run's last write. The command has read its file, which may be a pipe."""
    if (value := getattr(options.tried.last_request, field, None)) is None:
        raise CommandFailed("the dry run has made no request")
    return value


def impact_of(name: str, options: _Options, seconds_max: float | None) -> Impact:
    """Raises CommandFailed, also after `seconds_max`."""

    async def look_up(client: KeyClient) -> Impact:
        with anyio.move_on_after(seconds_max or math.inf):
            return await LOOKUPS[name](client, options)
        raise CommandFailed("the lookups took too long")

    if seconds_max is not None and not endpoints_file(options).is_file():
        raise CommandFailed("the endpoints file may be a pipe, which only the command itself may read")
    return with_client(options, look_up)


def _on_key(describe: Callable[..., Awaitable[Impact]], *names: str) -> _Lookup:
    """`names` are the options that follow the key as arguments."""

    async def look_up(client: KeyClient, options: _Options) -> Impact:
        key = await key_id_of(client, options.key)
        return await describe(client, key, *(getattr(options, name) for name in names))

    return look_up


async def _revoke_grants(client: KeyClient, options: _Options) -> Impact:
    check_target(options)
    if options.made_by is not None:
        return await revocation_impact(client, options.made_by)
    return await _on_key(keys.revoke_grant, "grant_id")(client, options)


def _on_store(describe: Callable[[KeyClient, str], Awaitable[Impact]]) -> _Lookup:
    async def look_up(client: KeyClient, options: _Options) -> Impact:
        return await describe(client, await store_id_of(client, options.store))

    return look_up


async def _put_key_policy(client: KeyClient, options: _Options) -> Impact:
    key = await key_id_of(client, options.key)
    impact = await keys.replace_policy(client, key)
    if not options.dry_run:  # The preview is slow.
        return impact
    preview = await if_allowed(policy_preview(client, key, _tried(options, "policy")))
    if preview is None:
        unchecked = ("The new policy wasn't checked: `--preview` names the missing permission.",)
        return replace(impact, risks=unchecked, omissions=unchecked)
    if preview.error is not None:
        raise CommandFailed(f"{options.policy}, line {preview.error.line}: {preview.error.message}")
    effect = f"{impact.effect} `--preview` lists who gains and who loses access."
    warnings = (f"Line {warning.line}: {warning.message}." for warning in preview.warnings)
    risks = (*policy_risks(preview), *warnings, *preview.left_out)
    return replace(impact, effect=effect, risks=risks, omissions=preview.left_out)


async def _disable_material(client: KeyClient, options: _Options) -> Impact:
    key = await key_id_of(client, options.key)
    return await materials.disable(
        client, key, options.material, checks_callers=options.dry_run, seconds=COMMAND_SECONDS
    )


async def _move_alias(client: KeyClient, options: _Options) -> Impact:
    key = await key_id_of(client, options.key)
    return await keys.change_alias(
        client, options.alias, to=key, checks_callers=options.dry_run, seconds=COMMAND_SECONDS
    )


async def _delete_holder(kind: str, client: KeyClient, options: _Options) -> Impact:
    return await identities.delete_holder(client, kind, options.name, with_parts=options.all)


def _with_new_policy(look_up: _Lookup) -> _Lookup:
    """Adds the risks of the identity policy that a dry run has tried to store."""

    async def checked(client: KeyClient, options: _Options) -> Impact:
        impact = await look_up(client, options)
        if not options.dry_run:
            return impact
        text = _tried(options, "policy_document")
        warnings = await condition_warnings(client, text, PolicyKind.IDENTITY)
        return replace(impact, risks=(*impact.risks, *identity_policy_risks(text), *warnings))

    return checked


async def _replace_trust_policy(client: KeyClient, options: _Options) -> Impact:
    impact = await identities.replace_trust_policy(client, options.name)
    if not options.dry_run:
        return impact
    _, account = await whose_account(client)
    text = _tried(options, "policy_document")
    risks = trust_policy_risks(text, account, impact.previous or None)
    return replace(impact, risks=(*risks, *await condition_warnings(client, text, PolicyKind.TRUST)))


async def _revoke_sessions(client: KeyClient, options: _Options) -> Impact:
    return await identities.revoke_sessions(client, session=options.access_key_id, role=role_name(options.role))


async def _put_inline_policy(client: KeyClient, options: _Options) -> Impact:
    holder = holder_of(options)
    effect = f"The policy applies to {holder.name} immediately."
    try:
        impact = await identities.delete_inline_policy(client, *holder, policy=options.name)
    except errors.NoSuchEntityException:
        await if_allowed(holder.call(client, "get_{}"))
        undo = command("iam policy delete", options.name, **{holder.kind: holder.name})
        return Impact(target=f"policy {options.name} of {holder}", effect=effect, undo="Delete it.", undo_command=undo)
    return replace(impact, effect=f"{effect} It replaces any policy of that name.")


async def _detach_policy(client: KeyClient, options: _Options) -> Impact:
    holder = holder_of(options)
    return await with_policy(client, options.name, lambda arn: identities.detach_policy(client, *holder, arn=arn))


async def _delete_managed_policy(client: KeyClient, options: _Options) -> Impact:
    describe = partial(identities.delete_managed_policy, client, version=options.version)
    return await with_policy(client, options.name, describe)


async def _replace_managed_policy(client: KeyClient, options: _Options) -> Impact:
    return await with_policy(client, options.name, partial(identities.replace_managed_policy, client))


async def _remove_node(client: KeyClient, options: _Options) -> Impact:
    members = (await client.node_status()).members
    if (member := next((each for each in members if each.node_id == options.node), None)) is None:
        raise CommandFailed(f"the region has no node {options.node}")
    others = [f"{each.node_id} ({each.role}, {each.az})" for each in members if each.role and each is not member]
    return Impact(
        target=f"node {member.node_id} in {member.az} ({member.state})",
        effect=f"The node stops serving, and can never return. These remain: {', '.join(others) or 'none'}.",
        undo=f"{PERMANENT} A new node can join under another name, with `keycluster node create-token`.",
    )


async def _end_access_key(client: KeyClient, options: _Options, *, is_deleted: bool) -> Impact:
    return await identities.end_access_key(client, options.access_key_id, user=options.user, is_deleted=is_deleted)


async def _deactivate_as_operator(client: KeyClient, options: _Options) -> Impact:
    listed = await all_access_keys(client)
    key = next((each for each in listed if each.access_key_id == options.access_key_id), None)
    if key is None:
        raise CommandFailed(f"the region has no access key {options.access_key_id}")
    is_last = [each for each in listed if each.active and each.operator and each.scope in (None, "all")] == [key]
    risk = (
        "This is the last access key with the scope all. Without it, only `keycluster access-key recover` on a node "
        "can create another."
        if is_last
        else "This is an operator's access key."
    )
    unknown = last_use.unknown(f"only account {key.account} can look it up, in its audit trail")
    return Impact(
        target=f"access key {key.access_key_id} of {key.principal or key.account}",
        effect="No node accepts the access key or its sessions any more. A user's access key is deleted.",
        last_use=unknown if key.last_used is None else last_use.LastUse("A call", key.last_used),
        used="access key",
        undo=f"{PERMANENT} Its holder needs a new access key.",
        risks=(risk,) if key.operator else (),
        is_lockout=is_last,
    )


async def _change_provider(client: KeyClient, options: _Options) -> Impact:
    """Describes deleting a provider, or only one of its audiences."""
    arn, audience = await provider_arn(client, options.url), getattr(options, "audience", None)
    found = await if_allowed(client.iam.get_open_id_connect_provider(open_id_connect_provider_arn=arn))
    effect = "Its tokens are rejected. Their sessions last until they expire."
    if audience is not None:
        undo = command("iam oidc-provider add-audience", arn, audience)
        impact = Impact(target=f"audience {audience} of {arn}", effect=effect, undo="Add it again.", undo_command=undo)
        is_listed = audience in (found.client_id_list or ()) if found else None
        return reversible(impact, is_change=is_listed, needs="iam:GetOpenIDConnectProvider")
    undo = ""
    if found is not None:
        url, tags = arn.partition("oidc-provider/")[2], [f"{tag.key}={tag.value}" for tag in found.tags or ()]
        undo = command("iam oidc-provider create", f"https://{url}", audience=found.client_id_list, tag=tags)
    return Impact(target=f"provider {arn}", effect=effect, undo="Create the provider again.", undo_command=undo)


async def _deregister_issuer(client: KeyClient, options: _Options) -> Impact:
    if (issuer := next((each for each in await all_issuers(client) if each.url == options.url), None)) is None:
        raise CommandFailed(f"the region has no issuer {options.url}")
    return Impact(
        target=f"issuer {issuer.url}, with the audiences {', '.join(issuer.audiences)}",
        effect="All accounts reject its tokens, and their sessions are revoked. Operators' bindings to it are removed.",
        undo="Register the issuer again, with `keycluster iam issuer register`. The sessions stay revoked.",
    )


async def _replace_authorities(client: KeyClient, options: _Options) -> Impact:
    pem = _tried(options, "source").source_data.x509_certificate_data if options.dry_run else None
    new = None if pem is None else x509.load_pem_x509_certificates(pem.encode())
    return await certificates.replace_authorities(client, options.name, new)


async def _remove_service(client: KeyClient, options: _Options) -> Impact:
    role = await if_allowed(client.iam.get_role(role_name=linked_role(options.name)))
    try:
        key = await if_allowed(client.describe_key(key_id=managed_alias(options.name)))
        use = await last_use.of_key(client, key.key_metadata.key_id) if key else None
    except errors.NotFoundException:
        use = None
    impact = Impact(
        target=f"service {options.name}",
        effect="The service can't use this account's keys any more, or read the data that it has encrypted with them.",
        last_use=use,
        used="service's managed key",
        undo="Allow the service again.",
        undo_command=command("service allow", options.name),
    )
    return reversible(impact, is_change=True if role else None, needs="iam:GetRole")


async def _leave_organisation(client: KeyClient, options: _Options) -> Impact:
    account = await account_id_of(client, options.account)
    entry = next((each for each in await all_organisation_accounts(client) if each.account == account), None)
    if entry is None:
        return Impact(target=f"account {options.account}", effect="It is in no organisation.", undo="Nothing.")
    return Impact(
        target=f"account {entry.account} in {entry.organisation_id}",
        effect="Conditions on aws:PrincipalOrgID and aws:PrincipalOrgPaths stop matching the account.",
        undo="Add the account again.",
        undo_command=command("account organisation add", entry.organisation_id, entry.account, path=entry.path),
    )


async def _with_custody_undo(client: KeyClient, options: _Options, impact: Impact) -> Impact:
    """Adjusts the impact of a step whose undo affects custody, although the step itself doesn't."""
    if impact.undo_command and not await may_affect_custody(client, options):
        return replace(impact, undo_endpoints="FILE_WITH_SCOPE_ALL")
    return impact


async def _unbind(client: KeyClient, options: _Options) -> Impact:
    bindings = (await client.list_operator_bindings()).bindings
    if (binding := next((each for each in bindings if each.name == options.name), None)) is None:
        raise CommandFailed(f"the region has no binding {options.name}")
    return await _with_custody_undo(client, options, operators.unbind(binding))


async def _revoke_person(client: KeyClient, options: _Options) -> Impact:
    return await _with_custody_undo(client, options, operators.revoke(await person_of(client, options)))


async def _suspend_accounts(client: KeyClient, options: _Options) -> Impact:
    key = await stolen_key(client, options)
    impact = await _with_custody_undo(client, options, accounts.suspend(await to_suspend(client, options)))
    if key is None or not key.active:
        return impact
    ended = await _deactivate_as_operator(client, argparse.Namespace(access_key_id=key.access_key_id))
    risks = (f"Access key {key.access_key_id} is deactivated permanently.", *ended.risks)
    return replace(impact, risks=risks, is_lockout=ended.is_lockout)


async def _close_account(client: KeyClient, options: _Options) -> Impact:
    account = (await account_of(client, options.account)).account
    # A large account's dependents take long to list, and a real run doesn't print them.
    return await accounts.close(client, account, options.days, lists_dependents=options.dry_run)


async def _set_guardrail(client: KeyClient, options: _Options) -> Impact:
    impact = await accounts.replace_guardrail(client, is_removed=False)
    if not options.dry_run:
        return impact
    text = _tried(options, "policy")
    try:
        check_only_denies(read_new_guardrail(text, KNOWN.newest))
        check_guardrail_restrictions(text, impact.previous)
    except errors.KmsError as error:
        raise type(error)(error.explained) from None
    impact = replace(
        impact,
        changes=tuple(guardrail_changes(impact.previous or None, text)),
        risks=await condition_warnings(client, as_identity_policy(text), PolicyKind.IDENTITY),
    )
    return await accounts.with_guardrail_losses(client, impact, text)


async def _remove_guardrail(client: KeyClient, _options: _Options) -> Impact:
    impact = await accounts.replace_guardrail(client, is_removed=True)
    return replace(impact, changes=tuple(guardrail_changes(impact.previous or None, None)))


async def _reset_key_policy(client: KeyClient, options: _Options) -> Impact:
    return accounts.reset_key_policy(options.key)


async def _abandon_key_store(client: KeyClient, options: _Options) -> Impact:
    return await copies.abandon_key_store(client, (await account_of(client, options.account)).account, options.store)


async def _lock_out(client: KeyClient, options: _Options) -> Impact:
    if (await declared_theft(client)).locked_out is not None and not options.again:
        return thefts.finish_lock_out(await theft_items(client, TheftItemKind.ACCESS_KEY))
    return thefts.lock_out([key for key in await all_access_keys(client) if key.active] if options.dry_run else None)


async def _disable_exposed_material(client: KeyClient, options: _Options) -> Impact:
    await declared_theft(client)
    chosen = await chosen_accounts(client, options)
    # The list reads every key, and a real run prints only the undo.
    items = await theft_items(client, TheftItemKind.MATERIAL, accounts=chosen) if options.dry_run else ()
    return thefts.disable_material(items, chosen, includes_recently_used=bool(options.accepted_use))


LOOKUPS: Final[dict[str, _Lookup]] = {
    "key disable": _on_key(keys.disable),
    "key schedule-deletion": _on_key(keys.schedule_deletion, "days"),
    "key delete-material": _on_key(keys.delete_material, "material"),
    "key disable-material": _disable_material,
    "key disable-rotation": _on_key(keys.disable_rotation),
    "key put-policy": _put_key_policy,
    "key untag": _on_key(keys.untag, "tag_keys"),
    "alias update": _move_alias,
    "alias delete": lambda client, options: keys.change_alias(client, options.alias, to=None),
    "grant revoke": _revoke_grants,
    "grant retire": _on_key(keys.revoke_grant, "grant_id"),
    "key-store disconnect": _on_store(keys.disconnect_store),
    "key-store delete": _on_store(keys.delete_store),
    "iam user delete": partial(_delete_holder, "user"),
    "iam role delete": partial(_delete_holder, "role"),
    "iam group delete": partial(_delete_holder, "group"),
    "iam group remove": lambda client, options: identities.leave_group(client, user=options.user, group=options.name),
    "iam role trust": _replace_trust_policy,
    "iam policy put": _with_new_policy(_put_inline_policy),
    "iam policy delete": lambda client, options: identities.delete_inline_policy(
        client, *holder_of(options), policy=options.name
    ),
    "iam managed-policy detach": _detach_policy,
    "iam managed-policy delete": _delete_managed_policy,
    "iam managed-policy update": _with_new_policy(_replace_managed_policy),
    "iam managed-policy set-default": _replace_managed_policy,
    "node remove": _remove_node,
    "iam access-key deactivate": partial(_end_access_key, is_deleted=False),
    "iam access-key delete": partial(_end_access_key, is_deleted=True),
    "iam session revoke": _revoke_sessions,
    "iam oidc-provider delete": _change_provider,
    "iam oidc-provider remove-audience": _change_provider,
    "iam issuer deregister": _deregister_issuer,
    "iam trust-anchor update": _replace_authorities,
    "iam trust-anchor disable": lambda client, options: certificates.disable(client, ANCHORS, options.name),
    "iam trust-anchor delete": lambda client, options: certificates.delete(client, ANCHORS, options.name),
    "iam certificate-profile disable": lambda client, options: certificates.disable(client, PROFILES, options.name),
    "iam certificate-profile delete": lambda client, options: certificates.delete(client, PROFILES, options.name),
    "iam crl disable": lambda client, options: certificates.disable(client, CRLS, options.name),
    "iam crl delete": lambda client, options: certificates.delete(client, CRLS, options.name),
    "service remove": _remove_service,
    "access-key deactivate": _deactivate_as_operator,
    "operator unbind": _unbind,
    "operator revoke": _revoke_person,
    "account organisation remove": _leave_organisation,
    "account suspend": _suspend_accounts,
    "account close": _close_account,
    "account guardrail set": _set_guardrail,
    "account guardrail remove": _remove_guardrail,
    "key reset-policy": _reset_key_policy,
    "account abandon-key-store": _abandon_key_store,
    "region confirm-wipe": lambda client, options: copies.confirm_wipe(client, options.place),
    "theft lock-out": _lock_out,
    "theft disable-material": _disable_exposed_material,
}
