"""Fills the console's pages for operators and for trust anchors."""

from tests.support.certificate_authority import certificate_trust_policy, new_ca
from tests.support.policy_region import allow, policy
from tests.support.token_issuer import TokenIssuer, key_set

ISSUER = "https://login.example.com"


def add_operator(site, group):
    """Adds a binding and a revoked person. The issuer is registered with its keys, so no node contacts it."""
    client = site.operator.client
    client.register_issuer(url=ISSUER, audiences=["console"], keys=key_set(TokenIssuer()))
    client.bind_operator(
        name="on-call", scope="daily", issuer=ISSUER, audience="console", claim_name="groups", claim_value=group
    )
    client.revoke_person(issuer=ISSUER, subject="former-colleague")


def add_trust_anchor(account, common_name):
    api, ca = account.client.rolesanywhere, new_ca("CN=" + common_name.replace("<", r"\<").replace(">", r"\>"))
    anchor = api.create_trust_anchor(name="example-root", source=ca.source, enabled=True).trust_anchor.trust_anchor_arn
    trusted = certificate_trust_policy(anchor)
    role = account.client.iam.create_role(role_name="database", assume_role_policy_document=trusted).role.arn
    api.create_profile(name="database", role_arns=[role], enabled=True, session_policy=policy(allow("kms:Decrypt")))
    api.import_crl(name="weekly", trust_anchor_arn=anchor, crl_data=ca.crl(serials=(1, 2)), enabled=True)
