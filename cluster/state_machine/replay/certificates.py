"""Repeats the revocations on trust anchors, profiles and CRLs after a restore (rule M4 in decisions/certificates.md).

If the backup lacks the data for a revocation, such as a CRL, its trust anchor or profile is disabled instead.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.stored_policies import read_new_policy
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.schema.iam.identities import SESSION_SECONDS_MIN
from keycluster.cluster.schema.iam.sessions import SessionTermsRecord
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.schema.replay.revocations import ReplayRevocation, Revocation
from keycluster.cluster.schema.roles_anywhere.records import ANCHORS, CRLS, PROFILES, Bundle, Kind, ResourceRecord
from keycluster.cluster.state_machine.iam.session_terms import session_terms
from keycluster.cluster.state_machine.iam.tag_rules import with_tags, without_tags
from keycluster.cluster.state_machine.replay.iam import Change
from keycluster.cluster.state_machine.roles_anywhere.resources import put, remove_anchor

_PEM_BLOCK: Final = re.compile(r"-----BEGIN (?:X509 )?CERTIFICATE-----[^-]*-----END (?:X509 )?CERTIFICATE-----\r?\n?")
_BY_ARN: Final[dict[str, Kind[Any]]] = {kind.in_arn: kind for kind in (ANCHORS, PROFILES, CRLS)}


@dataclass(frozen=True, slots=True)
class CertificateReplay:
    """Finds the state change that repeats one revocation."""

    state: StateReader
    region: RegionRecord
    body: ReplayRevocation

    def _load[R: ResourceRecord](self, kind: Kind[R]) -> R | None:
        return kind.load(self.state, self.body.account, self.body.target)

    @property
    def _listed(self) -> list[str]:
        return (self.body.value or "").split("\n")

    def _changing[R: ResourceRecord](self, kind: Kind[R], old: R | None, **fields: Any) -> Change | None:
        if old is None or replace(old, **fields) == old:
            return None
        arn = kind.arn(self.region, old.account, old.id)
        return Change(
            arn, lambda transition: put(transition, kind, old, replace(old, updated=transition.now, **fields))
        )

    # Trust anchors.

    def disable_anchor(self) -> Change | None:
        return self._changing(ANCHORS, self._load(ANCHORS), enabled=False)

    def delete_anchor(self) -> Change | None:
        if (anchor := self._load(ANCHORS)) is None:
            return None
        return Change(ANCHORS.arn(self.region, anchor.account, anchor.id), partial(remove_anchor, anchor=anchor))

    def narrow_anchor(self) -> Change | None:
        """An anchor needs a CA, so one that would have none left is disabled."""
        anchor, keys = self._load(ANCHORS), self._listed
        if anchor is None or all(one.key in keys for one in anchor.bundle.authorities):
            return None
        authorities, blocks = anchor.bundle.authorities, _PEM_BLOCK.findall(anchor.bundle.pem)
        kept = [place for place, one in enumerate(authorities) if one.key in keys]
        if not kept or len(blocks) != len(authorities):
            return self.disable_anchor()
        bundle = Bundle("".join(blocks[place] for place in kept), tuple(authorities[place] for place in kept))
        return self._changing(ANCHORS, anchor, bundle=bundle)

    def require_crl(self) -> Change | None:
        """Any CRL with the same entries will do, so that its owner can import it again before the next replay."""
        if (anchor := self._load(ANCHORS)) is None:
            return None
        stored = (CRLS.load(self.state, anchor.account, crl_id) for crl_id in anchor.crls)
        same = [crl for crl in stored if crl is not None and crl.revocations.digest == self.body.value]
        if not same:
            return self.disable_anchor()
        crl = max(same, key=lambda crl: (crl.enabled, crl.id == self.body.name))
        return self._changing(CRLS, crl, enabled=True)

    # Profiles.

    def disable_profile(self) -> Change | None:
        return self._changing(PROFILES, self._load(PROFILES), enabled=False)

    def delete_profile(self) -> Change | None:
        if (profile := self._load(PROFILES)) is None:
            return None
        arn = PROFILES.arn(self.region, profile.account, profile.id)
        return Change(arn, lambda transition: put(transition, PROFILES, profile, None))

    def narrow_roles(self) -> Change | None:
        if (profile := self._load(PROFILES)) is None:
            return None
        listed = self._listed
        return self._changing(PROFILES, profile, role_arns=tuple(arn for arn in profile.role_arns if arn in listed))

    def limit_sessions(self) -> Change | None:
        if (profile := self._load(PROFILES)) is None:
            return None
        return self._changing(PROFILES, profile, seconds=min(profile.seconds, max(self.body.time, SESSION_SECONDS_MIN)))

    def refuse_session_names(self) -> Change | None:
        return self._changing(PROFILES, self._load(PROFILES), accepts_session_name=False)

    def limit_policies(self) -> Change | None:
        """Session policies add up, so only a profile without any can take the later ones and grant nothing."""
        first_line, _, policy = (self.body.value or "").partition("\n")
        profile, arns = self._load(PROFILES), tuple(first_line.split())
        if profile is None or (profile.policy, {*profile.policy_arns}) == (policy, {*arns}):
            return None
        if profile.policy or profile.policy_arns:
            return self.disable_profile()
        session_terms(SessionTermsRecord(policy, arns), version=self.region.version)
        if policy:
            read_new_policy(policy, PolicyKind.IDENTITY, self.region.version)
        return self._changing(PROFILES, profile, policy=policy, policy_arns=arns)

    # Tags. Conditions can allow or deny by them, so only their latest values are certain to revoke.

    def set_tag(self) -> Change | None:
        noun, _, resource_id = self.body.target.partition("/")
        kind, key, value = _BY_ARN.get(noun), self.body.name, self.body.value
        tagged = None if kind is None else kind.load(self.state, self.body.account, resource_id)
        if kind is None or tagged is None:
            return None
        if value is None:
            return self._changing(kind, tagged, tags=without_tags(tagged.tags, (key,), ignore_case=False))
        return self._changing(kind, tagged, tags=with_tags(tagged.tags, ((key, value),), ignore_case=False))


CERTIFICATE_FINDERS: Final[dict[Revocation, Callable[[CertificateReplay], Change | None]]] = {
    Revocation.DISABLE_TRUST_ANCHOR: CertificateReplay.disable_anchor,
    Revocation.DELETE_TRUST_ANCHOR: CertificateReplay.delete_anchor,
    Revocation.NARROW_TRUST_ANCHOR: CertificateReplay.narrow_anchor,
    Revocation.REQUIRE_CRL: CertificateReplay.require_crl,
    Revocation.DISABLE_PROFILE: CertificateReplay.disable_profile,
    Revocation.DELETE_PROFILE: CertificateReplay.delete_profile,
    Revocation.NARROW_PROFILE_ROLES: CertificateReplay.narrow_roles,
    Revocation.LIMIT_PROFILE_SESSIONS: CertificateReplay.limit_sessions,
    Revocation.REFUSE_SESSION_NAMES: CertificateReplay.refuse_session_names,
    Revocation.LIMIT_PROFILE_POLICIES: CertificateReplay.limit_policies,
    Revocation.SET_CERTIFICATE_TAG: CertificateReplay.set_tag,
}
