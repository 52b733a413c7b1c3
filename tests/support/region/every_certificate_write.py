"""Each write to trust anchors, profiles and CRLs, and the logins that their replay must leave.

Each case has its own anchor and profile, which have its name.
"""

import time

from keycluster import errors
from keycluster.cluster.wire import rolesanywhere as wire
from tests.support.certificate_authority import certificate_trust_policy, new_ca
from tests.support.policy_region import allow, policy

CA, NEXT_CA = new_ca(), new_ca("CN=Next Root")
MACHINE, NEIGHBOUR, NEWCOMER = CA.issue(), CA.issue("CN=db2"), NEXT_CA.issue()
BOTH_CAS = wire.AnchorSource(source_data=wire.SourceData(x509_certificate_data=CA.pem + NEXT_CA.pem))
LISTS, ENCRYPTS = (policy(allow(action)) for action in ("kms:ListKeys", "kms:Encrypt"))
EVERYBODY = {"machine", "neighbour", "newcomer"}
ADMITTED = {
    "anchor disabled": set(),
    "anchor paused": EVERYBODY,
    "anchor deleted": set(),
    "CA removed": {"newcomer"},
    "profile disabled": set(),
    "profile paused": EVERYBODY,
    "profile deleted": set(),
    "role removed": set(),
    "profile limited": EVERYBODY,
    "policy replaced": set(),
    "trust narrowed": set(),
    "CRL imported": set(),
    "CRL withdrawn": EVERYBODY,
    "CRL updated": set(),
    "CRL reissued": {"neighbour", "newcomer"},
    "CRL enabled": {"neighbour", "newcomer"},
    "CRL disabled": {"neighbour", "newcomer"},
}
"""The certificates that can log in after the replay."""


class CertificateScene:
    def __init__(self):
        self.logins, self.crls = {}, {}

    def _anchor(self, case):
        return {"trust_anchor_id": self.logins[case]["trust_anchor_arn"].rpartition("/")[2]}

    def _profile(self, case):
        return {"profile_id": self.logins[case]["profile_arn"].rpartition("/")[2]}

    async def _add(self, root, case):
        api = root.rolesanywhere
        anchor = (await api.create_trust_anchor(name=case, source=BOTH_CAS, enabled=True)).trust_anchor.trust_anchor_arn
        trust = certificate_trust_policy(anchor)
        role = (await root.iam.create_role(role_name=case.replace(" ", "-"), assume_role_policy_document=trust)).role
        created = await api.create_profile(name=case, role_arns=[role.arn], enabled=True, accept_role_session_name=True)
        self.logins[case] = {"trust_anchor_arn": anchor, "profile_arn": created.profile.profile_arn}
        self.logins[case]["role_arn"] = role.arn

    async def _import(self, api, case, **options):
        arn = self.logins[case]["trust_anchor_arn"]
        crl = (await api.import_crl(name=case, trust_anchor_arn=arn, crl_data=CA.crl(MACHINE), **options)).crl
        self.crls[case] = {"crl_id": crl.crl_id}

    async def set_up(self, root):
        api = root.rolesanywhere
        for case in ADMITTED:
            await self._add(root, case)
        for case in ("CRL updated", "CRL reissued", "CRL enabled", "CRL disabled"):
            await self._import(api, case, enabled=case != "CRL enabled")
        await api.update_profile(**self._profile("policy replaced"), session_policy=LISTS)
        self.tagged = {"resource_arn": self.logins["anchor paused"]["trust_anchor_arn"]}
        await api.tag_resource(**self.tagged, tags=[{"Key": key, "Value": "red"} for key in ("team", "old")])

    async def write(self, root):
        api = root.rolesanywhere
        await self._add(root, "added")
        assert await self._admitted(api, "added") == EVERYBODY
        await self._import(api, "added")
        for case in ("anchor disabled", "anchor paused", "added"):
            await api.disable_trust_anchor(**self._anchor(case))
        await api.enable_trust_anchor(**self._anchor("anchor paused"))
        await api.delete_trust_anchor(**self._anchor("anchor deleted"))
        await api.update_trust_anchor(**self._anchor("CA removed"), source=NEXT_CA.source)
        await api.tag_resource(**self.tagged, tags=[{"Key": "team", "Value": "blue"}])
        await api.untag_resource(**self.tagged, tag_keys=["old"])

        for case in ("profile disabled", "profile paused"):
            await api.disable_profile(**self._profile(case))
        await api.enable_profile(**self._profile("profile paused"))
        await api.delete_profile(**self._profile("profile deleted"))
        await api.update_profile(**self._profile("role removed"), role_arns=[])
        limits = {"duration_seconds": 900, "accept_role_session_name": False, "session_policy": LISTS}
        await api.update_profile(**self._profile("profile limited"), **limits)
        await api.update_profile(**self._profile("policy replaced"), session_policy=ENCRYPTS)
        trust = certificate_trust_policy(self.logins["trust narrowed"]["trust_anchor_arn"])
        narrowed = trust.replace(', "sts:SetSourceIdentity"', "")
        await root.iam.update_assume_role_policy(role_name="trust-narrowed", policy_document=narrowed)

        for case in ("CRL imported", "CRL withdrawn"):
            await self._import(api, case)
        await api.delete_crl(**self.crls["CRL withdrawn"])
        await api.update_crl(**self.crls["CRL updated"], crl_data=CA.crl(MACHINE, NEIGHBOUR))
        await api.update_crl(**self.crls["CRL reissued"], crl_data=CA.crl(MACHINE))
        await api.enable_crl(**self.crls["CRL enabled"])
        await api.disable_crl(**self.crls["CRL disabled"])

    async def _admitted(self, api, case):
        admitted, fields = set(), self.logins[case]
        for name, holder in (("machine", MACHINE), ("neighbour", NEIGHBOUR), ("newcomer", NEWCOMER)):
            try:
                await api.create_session(**fields, certificate_proof=holder.proof(int(time.time()), **fields))
            except errors.AccessDeniedException:
                continue
            admitted.add(name)
        return admitted

    async def check_restored(self, root):
        api = root.rolesanywhere
        assert {case: await self._admitted(api, case) for case in self.logins} == ADMITTED | {"added": set()}
        anchor = (await api.get_trust_anchor(**self._anchor("CA removed"))).trust_anchor
        assert anchor.source.source_data == NEXT_CA.source.source_data
        limited = (await api.get_profile(**self._profile("profile limited"))).profile
        assert (limited.duration_seconds, limited.session_policy) == (900, LISTS)
        assert not limited.accept_role_session_name
        tags = (await api.list_tags_for_resource(**self.tagged)).tags
        assert [(tag.key, tag.value) for tag in tags] == [("team", "blue")]
