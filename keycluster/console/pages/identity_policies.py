"""Inline and managed policies."""

from typing import Final

from starlette.responses import Response

from keycluster.console.commands import command
from keycluster.console.failures import Failure, attempt, attempt_all
from keycluster.console.formatting import pretty_json, url
from keycluster.console.forms import BadInput
from keycluster.console.identities import Holder, iam_arn, policy_document, policy_of_form
from keycluster.console.page import Page, Section

SECTION = Section("Policies", "/identities")

USUAL_ACTIONS: Final = tuple(
    f"kms:{name}"
    for name in (
        *("Encrypt", "Decrypt", "GenerateDataKey", "DescribeKey"),
        *("Sign", "Verify", "GetPublicKey", "GenerateMac", "VerifyMac"),
    )
)
EXAMPLE: Final = policy_document(Action=["kms:ListKeys", "kms:ListAliases"], Resource="*")


@SECTION.get("/identities/{kind}/{name}/policy")
async def edit_inline(page: Page) -> Response:
    holder, name, document = Holder.of(page), page.query.text("policy"), EXAMPLE
    if name:
        document = pretty_json((await holder.call("get_{}_policy", policy_name=name)).policy_document)
    return _editor(page, holder, name, document)


def _editor(page: Page, holder: Holder | None, name: str, document: str, failure: Failure | None = None) -> Response:
    return page.render(
        "identities/policy_form.html",
        failure=failure,
        holder=holder,
        name=name,
        document=document,
        actions=USUAL_ACTIONS,
    )


@SECTION.post("/identities/{kind}/{name}/policy")
async def put_inline(page: Page) -> Response:
    holder = Holder.of(page)
    saved = await attempt(_put_inline(page, holder))
    return saved.value or _editor(
        page, holder, page.query.text("policy"), page.form.raw("document", EXAMPLE), saved.failure
    )


async def _put_inline(page: Page, holder: Holder) -> Response:
    name = page.query.text("policy") or page.form.required("policy_name")
    # IAM would replace the other policy without a word, and so take its permissions away.
    if not page.query.text("policy") and (await attempt(holder.call("get_{}_policy", policy_name=name))).value:
        raise BadInput(f"The {holder.kind} already has a policy named {name}. Choose another name, or edit that one.")
    document, options = await policy_of_form(page)
    await holder.call("put_{}_policy", policy_name=name, policy_document=document)
    return page.redirect(holder.url, "The policy is saved.", holder.command("policy put", name, **options))


@SECTION.get("/identities/{kind}/{name}/delete-policy")
async def confirm_inline_deletion(page: Page) -> Response:
    holder, name = Holder.of(page), page.query.required("policy")
    text = f"The policy {name} is deleted permanently, and stops applying to {holder.name} immediately."
    shown = holder.command("policy delete", name)
    return page.render("identities/confirm.html", button="Delete policy", back=holder.url, text=text, command=shown)


@SECTION.post("/identities/{kind}/{name}/delete-policy")
async def delete_inline(page: Page) -> Response:
    holder, name = Holder.of(page), page.query.required("policy")
    await holder.call("delete_{}_policy", policy_name=name)
    return page.redirect(holder.url, "The policy is deleted.", holder.command("policy delete", name))


@SECTION.post("/identities/{kind}/{name}/attach")
async def attach(page: Page) -> Response:
    holder, arn = Holder.of(page), iam_arn(page, page.form.required("policy"), "policy")
    verb = "detach" if "detach" in page.form else "attach"
    await holder.call(verb + "_{}_policy", policy_arn=arn)
    return page.redirect(holder.url, f"The policy is {verb}ed.", holder.command(f"managed-policy {verb}", arn))


@SECTION.get("/identities/policies")
async def list_managed(page: Page) -> Response:
    scope = page.query.choice("scope", ("Local", "AWS"), "Local")
    listed = await attempt(page.client.iam.list_policies(scope=scope, marker=page.query.text("marker") or None))
    return page.render("identities/policies.html", listed=listed, scope=scope)


@SECTION.get("/identities/policies/view")
async def show_managed(page: Page) -> Response:
    iam, arn = page.client.iam, page.query.required("arn")
    policy = (await iam.get_policy(policy_arn=arn)).policy
    version, holders = await attempt_all(
        iam.get_policy_version(policy_arn=arn, version_id=policy.default_version_id or ""),
        iam.list_entities_for_policy(policy_arn=arn, marker=page.query.text("marker") or None),
    )
    return page.render("identities/policy.html", policy=policy, version=version, holders=holders)


@SECTION.get("/identities/policies/new")
async def new_managed(page: Page) -> Response:
    return _editor(page, None, "", EXAMPLE)


@SECTION.post("/identities/policies/new")
async def create_managed(page: Page) -> Response:
    created = await attempt(_create_managed(page))
    return created.value or _editor(page, None, "", page.form.raw("document", EXAMPLE), created.failure)


async def _create_managed(page: Page) -> Response:
    name = page.form.required("policy_name")
    document, options = await policy_of_form(page)
    policy = (await page.client.iam.create_policy(policy_name=name, policy_document=document)).policy
    return page.redirect(
        url("/identities/policies/view", arn=policy.arn),
        "The policy is created. Attach it on the page of a user, group or role.",
        command("iam managed-policy create", name, **options),
    )
