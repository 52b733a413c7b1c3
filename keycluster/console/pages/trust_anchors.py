"""The account's trust anchors, certificate profiles and CRLs, through which machines log in with a certificate."""

import time

from starlette.responses import Response

from keycluster.console.failures import attempt_all
from keycluster.console.page import Page, Section
from keycluster.console.pages.identity_explain import holder_url
from keycluster.reports.certificate_resources import ANCHORS, CRLS, PROFILES

SECTION = Section("Trust anchors", "/identities")


@SECTION.get("/identities/trust-anchors")
async def show(page: Page) -> Response:
    """Each list has its own permission, so the page shows those that the user may read."""
    anchors, profiles, crls = await attempt_all(*(kind.all(page.client) for kind in (ANCHORS, PROFILES, CRLS)))
    return page.render(
        "identities/trust_anchors.html",
        anchors=anchors,
        profiles=profiles,
        crls=crls,
        anchor_names={one.trust_anchor_arn: one.name for one in anchors.value or ()},
        holder_url=holder_url,
        now=time.time(),
    )
