"""Checks whether a PKCS #11 module has the features that an HSM node needs. Nothing is stored in the token.

Without a PIN, only the module's list of mechanisms is read. With a PIN, each feature is also tested
(`probe_checks.py`). If a test crashes the module, the feature is reported as missing, and a new process runs the
remaining tests.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from keycluster.cluster.wire.pkcs11 import CKM
from keycluster.node.hsm.token.interface import TokenFailed
from keycluster.node.hsm.token.pkcs11.messages import DescribeToken, EndProbe, Probe, values
from keycluster.node.hsm.token.pkcs11.process import ProcessEnded, worker_process
from keycluster.node.hsm.token.pkcs11.token import ModuleSettings, ask_once


class Need(StrEnum):
    CLUSTER = "every cluster"
    APPLICATIONS = "application keys"
    OPTIONAL = "keys that use it"


class Outcome(StrEnum):
    OK = "ok"
    MISSING = "missing"
    UNTESTED = "untested"


@dataclass(frozen=True, slots=True)
class Feature:
    check: str
    """The name of the method of `Checks` that tests the feature."""
    title: str
    need: Need
    mechanisms: str = ""
    """The mechanisms that the module must list, separated by spaces. Alternatives are separated by `|`."""


@dataclass(frozen=True, slots=True)
class Finding:
    feature: Feature
    outcome: Outcome
    detail: str = ""


@dataclass(frozen=True, slots=True)
class Report:
    model: str
    findings: Sequence[Finding]


_WRAP: Final = "CKM_AES_KEY_GEN CKM_AES_KEY_WRAP"
_PADDED: Final = "CKM_AES_KEY_WRAP_KWP|CKM_AES_KEY_WRAP_PAD"
_RSA: Final = f"CKM_RSA_PKCS_KEY_PAIR_GEN CKM_RSA_PKCS {_PADDED}"
_EC: Final = f"CKM_EC_KEY_PAIR_GEN CKM_ECDSA {_PADDED}"
_OFFICERS: Final = Feature("officer_trust", "the officer can import a trusted key", Need.CLUSTER, "CKM_RSA_PKCS_OAEP")

FEATURES: Final = (
    Feature("random_bytes", "random bytes", Need.CLUSTER),
    Feature("aes_gcm", "AES-256-GCM", Need.CLUSTER, "CKM_AES_KEY_GEN CKM_AES_GCM"),
    Feature("aes_key_wrap", "AES key wrap", Need.CLUSTER, _WRAP),
    Feature("rsa_transport", "RSA-3072 key transport", Need.CLUSTER, "CKM_RSA_PKCS_KEY_PAIR_GEN CKM_RSA_PKCS_OAEP"),
    Feature("long_ids", "84-byte IDs and 41-byte labels", Need.CLUSTER),
    Feature("sensitive_keys", "CKA_SENSITIVE is enforced", Need.CLUSTER),
    Feature("unextractable_keys", "CKA_EXTRACTABLE is enforced", Need.CLUSTER, _WRAP),
    Feature("key_usage", "CKA_DECRYPT is enforced", Need.CLUSTER, "CKM_AES_GCM"),
    Feature("fixed_attributes", "CKA_MODIFIABLE and CKA_COPYABLE are enforced", Need.CLUSTER),
    Feature("unwrap_templates", "CKA_UNWRAP_TEMPLATE is enforced", Need.CLUSTER, _WRAP),
    Feature("trusted_wrapping", "CKA_WRAP_WITH_TRUSTED is enforced", Need.CLUSTER, _WRAP),
    Feature("extractable_unwrap", "an unwrapped masking key can be passed on", Need.CLUSTER, _WRAP),
    _OFFICERS,
    Feature("allowed_mechanisms", "CKA_ALLOWED_MECHANISMS is enforced", Need.APPLICATIONS, _WRAP),
    Feature("application_masking_keys", "masking keys for each key type", Need.APPLICATIONS, f"{_WRAP} {_PADDED}"),
    Feature("rsa_keys", "RSA 2048, 3072 and 4096 with PKCS #1 v1.5", Need.APPLICATIONS, _RSA),
    Feature("rsa_pss", "RSA-PSS", Need.APPLICATIONS, f"{_RSA} CKM_RSA_PKCS_PSS"),
    Feature("rsa_oaep", "RSA-OAEP with all hashes and labels", Need.APPLICATIONS, f"{_RSA} CKM_RSA_X_509"),
    Feature("ec_keys", "P-256, P-384 and P-521 with ECDSA", Need.APPLICATIONS, _EC),
    Feature("ecdh", "ECDH", Need.APPLICATIONS, f"{_EC} CKM_ECDH1_DERIVE"),
    Feature("aes_keys", "AES-GCM with the caller's nonce", Need.APPLICATIONS, f"{_WRAP} CKM_AES_GCM"),
    Feature("wrapped_import", "wrapped import", Need.APPLICATIONS, f"{_EC} CKM_RSA_PKCS_OAEP"),
    Feature("aes_block_modes", "AES-CBC and AES-CTR", Need.OPTIONAL, f"{_WRAP} CKM_AES_CBC CKM_AES_CTR"),
    Feature("hmac_keys", "HMAC keys", Need.OPTIONAL, f"{_WRAP} CKM_GENERIC_SECRET_KEY_GEN CKM_SHA256_HMAC"),
    Feature("rsa_pkcs1_decryption", "RSA decryption with PKCS #1 v1.5", Need.OPTIONAL, _RSA),
    Feature("secp256k1", "secp256k1 with ECDSA", Need.OPTIONAL, _EC),
)


async def probe(
    module: ModuleSettings,
    *,
    user_pin: bytes = b"",
    officer_pin: bytes = b"",
    needs: Sequence[Need] = tuple(Need),
    on_test: Callable[[Feature], None] = lambda _feature: None,
) -> Report:
    """Checks which of the features in `needs` a PKCS #11 token supports. Raises `TokenFailed`.

    The token is selected by `module.label`. If the label is empty, any token is used. The tests log in with the given
    PINs, and never retry a rejected PIN.
    """
    model, *numbers = await ask_once(module, DescribeToken(module.path, module.label))
    listed = {int(number) for number in numbers}
    findings: dict[Feature, Finding] = {}
    features = [feature for feature in FEATURES if feature.need in needs]
    for feature in features:
        if unlisted := [choice for choice in feature.mechanisms.split() if not _is_listed(choice, listed)]:
            names = ", ".join(unlisted).replace("|", " or ")
            findings[feature] = Finding(feature, Outcome.MISSING, f"the module doesn't list {names}")
        elif not user_pin or (feature is _OFFICERS and not officer_pin):
            whose = "security officer's" if user_pin else "user's"
            findings[feature] = Finding(feature, Outcome.UNTESTED, f"needs the {whose} PIN")
    # The officer's test comes last, because a failure leaves the user logged out.
    queue = deque(sorted((each for each in features if each not in findings), key=lambda each: each is _OFFICERS))
    while queue:
        try:
            async with worker_process(module.variables) as process:
                while queue:
                    on_test(queue[0])
                    [answer] = await process.ask(
                        [Probe(module.path, module.label, user_pin, officer_pin, queue[0].check)]
                    )
                    feature, [problem] = queue.popleft(), values(answer)
                    findings[feature] = Finding(feature, Outcome.MISSING if problem else Outcome.OK, problem.decode())
                await process.ask([EndProbe()])
        except ProcessEnded as error:
            if queue and queue[0] is FEATURES[0]:
                raise TokenFailed(str(error)) from None  # Even the login or the simplest test fails.
            if queue:
                feature = queue.popleft()
                findings[feature] = Finding(feature, Outcome.MISSING, str(error))
    return Report(model.decode(), [findings[feature] for feature in features])


def _is_listed(choice: str, listed: set[int]) -> bool:
    return any(CKM[name.removeprefix("CKM_")] in listed for name in choice.split("|"))
