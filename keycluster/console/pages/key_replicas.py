"""Replicating a multi-Region key. The API's default is a replica without the primary's policy and tags."""

from functools import partial

from starlette.responses import Response

from keycluster.cluster.wire.operations import Tag
from keycluster.console.changes import Change, change
from keycluster.console.drafts import Done
from keycluster.console.formatting import editable_policy, pretty_json, url
from keycluster.console.forms import BadInput
from keycluster.console.key_header import key_facts, load_key_header
from keycluster.console.page import Page, Section
from keycluster.console.pairs import pair_risks, pair_words, read_pairs, typed_pairs
from keycluster.reports.command_lines import command
from keycluster.reports.impacts import Impact
from keycluster.reports.primary_settings import PrimarySettings, read_primary, why_not_copyable

SECTION = Section("Replicas", "/keys")


def _defaults(primary: PrimarySettings) -> dict[str, str]:
    """Returns the form's fields for an equal replica."""
    return {"policy": editable_policy(primary.policy or ""), "description": primary.description or ""}


async def replica_form(page: Page) -> Response:
    header, primary = await load_key_header(page), await read_primary(page.client, page.path["key_id"])
    related = header.metadata and header.metadata.multi_region_configuration
    taken = {each.region for each in (related and related.replica_keys) or ()}
    linked = (await page.client.list_nodes()).replica_regions or ()
    return page.render(
        "keys/replicate.html",
        header=header,
        primary=primary,
        fields={name: page.form.raw(name, text) if page.failure else text for name, text in _defaults(primary).items()},
        tags=typed_pairs(page.form, "tag") if "tag_key" in page.form else list((primary.tags or {}).items()),
        regions=[name for name in linked if name not in taken],
    )


@change(SECTION, "/keys/{key_id}/replicate", form=replica_form)
async def replicate(page: Page) -> Change:
    key, region = page.path["key_id"], page.form.required("replica_region", "The region")
    await _check_linked(page, region)
    primary = await read_primary(page.client, key)
    fields = {name: page.form.raw(name, text) for name, text in _defaults(primary).items()}
    policy, description = fields["policy"].strip(), fields["description"]
    tags = read_pairs(page.form, "tag", "Tags") if "tag_key" in page.form else primary.tags or {}
    if primary.policy and policy == _defaults(primary)["policy"].strip():  # Indented, it may be too long.
        policy = primary.policy
        if reason := why_not_copyable(policy, home=page.region, region=region):
            raise BadInput(f"Edit the replica's policy: {reason}.")
    impact = Impact(
        target=f"key {key}",
        effect=f"The replica in {region} gets the key material, and can decrypt all that the primary has encrypted. "
        "Its policy names the users and roles of that region. It gets no grants or aliases, and no later changes to "
        "the primary's policy, tags or state.",
        undo=f"Disable the replica, or schedule its deletion, in {region}.",
        risks=_risks(page, primary, policy, tags),
        state=primary,
    )
    apply = partial(
        page.client.replicate_key,
        key_id=key,
        replica_region=region,
        policy=policy or None,
        description=description or None,
        tags=[Tag(tag_key=name, tag_value=value) for name, value in tags.items()] or None,
    )
    options = {
        "policy": policy != primary.policy and "policy.json",
        "description": description,
        "no_copy_tags": tags != primary.tags,
        "tag": pair_words(tags) if tags != primary.tags else [],
    }
    return Change(
        "Create replica",
        impact,
        command("key replicate", key, region, **options),
        apply,
        Done(url("/keys", key), f"The replica in {region} is being created."),
        facts=[
            *await key_facts(page),
            ("Replica's region", region),
            ("Tags", ", ".join(pair_words(tags)) or "None"),
        ],
        document=policy,
    )


async def _check_linked(page: Page, region: str) -> None:
    """The region would refuse too, but without naming the regions that are linked."""
    linked = (await page.client.list_nodes()).replica_regions or ()
    if region not in linked:
        others = f"It can replicate to {', '.join(linked)}." if linked else "An operator can link the regions."
        raise BadInput(f"This account has no active link to {region}. {others}")


def _risks(page: Page, primary: PrimarySettings, policy: str, tags: dict[str, str]) -> tuple[str, ...]:
    wider = "Somebody whom the primary denies may be able to decrypt its ciphertexts with the replica."
    risks = []
    if not policy:
        risks.append(f"The replica gets the default key policy, under which identity policies decide. {wider}")
    elif primary.policy is None:
        risks.append(f"You may not read the primary's policy, so it wasn't compared. {wider}")
    elif pretty_json(policy) != pretty_json(primary.policy):
        risks.append(f"The policy differs from the primary's. {wider}")
    if page.region in policy:
        risks.append(f"The policy mentions {page.region}. Such a statement may not apply to the replica, even a Deny.")
    if "kms:resourcealiases" in policy.lower():
        risks.append("The policy has a condition on the key's aliases, which the replica doesn't get.")
    if tags != primary.tags:
        difference = "may differ" if primary.tags is None else "differ"
        risks.append(f"The tags {difference} from the primary's, which affects policies with conditions on them.")
        risks += pair_risks(tags)
    return tuple(risks)
