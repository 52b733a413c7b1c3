"""The lifecycle of a key pair, an HMAC key or a key with imported material. After each write, the key is used at every
node.

Each step creates its own key, and stops at the first write that doesn't definitely succeed. It uses only algorithms
that are deterministic on a simulated node (`region/environment/entropy.py`).
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.keywrap import aes_key_wrap_with_padding

from keycluster.cluster.key_formats import CURVES, pkcs8
from keycluster.cluster.key_specs import KEY_SPECS, SYMMETRIC_DEFAULT, Family, KeySpec
from keycluster.cluster.schema.keys.imports import DOES_NOT_EXPIRE, EXPIRES
from keycluster.cluster.schema.keys.records import AWS_KMS, EXTERNAL
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.operations import Shape
from keycluster.simulations.workload.bursts import look_everywhere
from keycluster.simulations.workload.step_context import StepAborted, StepContext, StepFunction

MADE: Final = ("ECC_NIST_P256", "ECC_SECG_P256K1", "ECC_NIST_EDWARDS25519", "RSA_3072", "HMAC_512")
IMPORTED: Final = (SYMMETRIC_DEFAULT, "HMAC_256", "ECC_NIST_P256", "ECC_NIST_P384")
EXPIRES_CHANCE: Final = 0.5
MESSAGE: Final = b"of another kind"

AES_KEY: Final = bytes(range(32))
AES_KEY_WRAPPED: Final = bytes.fromhex(
    "405e0cb020d75fd0f2f76ffc755ce09e90b58059970d3b29d6bf3d761ed751821c1c4380d62d38b7182718618b2a682f"
    "29e1c2a7f671a50e876643ec85f5a136c878689ee263f2b2edb14fc67d3e482d1501e50505cd12b972286642ca8f7196"
    "5a09a241efcc211429022a632ff3f6a31aab916e76d44e0dfcb7039fcbf63490c72b759d1d16893d05da835a62e10186"
    "896f9f20c29427fa6d35fc25d14526cd4ed4acb708560dc62cf303f4df85922f9cc412e05c3986c8504eed8ed616076b"
    "51491fed469223cbab23442c79e809d6280ddf4b7cbf35b7a76747738a1880915d500e51be1c88a8a7319a54a78b3cc5"
    "94dba716b4f3449e70955251300c50f4f421973640bdf5392247eae05601e1831bbb7785754bc0f276a7f4b9c284b965"
    "c6985933791c5d83c481a2222debf7c30b256678d130b2342813d4f1be5e2ba85d0f41da3403fd1203bdf6eaf195e7bf"
    "a7fc31c32c8f1a7b0457bd2c9864406da41784a13f93b8d9a24e681d4f801f7ce027fa09f3efc685c7c15ca90e4d5bc1"
)
"""`AES_KEY` wrapped with RSAES-OAEP and SHA-256 under the fixed RSA key of simulated regions. It is a constant because
the library would use fresh randomness in each run."""


class _Key:
    """The key that one step creates and exercises."""

    def __init__(self, step: StepContext, spec: KeySpec) -> None:
        self.step = step
        self.spec = spec
        self.usage, (self.algorithm, *_) = next(iter(spec.algorithms.items()))
        self.key_id = ""
        self._checks: list[Shape] = []

    async def create(self, origin: str) -> None:
        creating = wire.CreateKeyRequest(key_spec=self.spec.name, key_usage=self.usage, origin=origin)
        self.key_id = (await self.step.change(creating)).key_metadata.key_id

    async def change_and_look(self, request: Shape) -> None:
        await self.step.change(request)
        await self.look()

    async def look(self) -> None:
        await look_everywhere(self.step, (self._use(), *self._checks, wire.DescribeKeyRequest(key_id=self.key_id)))

    async def use(self) -> None:
        """Uses the key once. Later probes also verify or decrypt the result."""
        self._checks += self._checks_of(await self.step.ask(self._use(), at=self.step.node()))
        await self.look()

    def _use(self) -> Shape:
        if self.spec.is_pair:
            return wire.SignRequest(key_id=self.key_id, message=MESSAGE, signing_algorithm=self.algorithm)
        if self.spec.family is Family.HMAC:
            return wire.GenerateMacRequest(key_id=self.key_id, message=MESSAGE, mac_algorithm=self.algorithm)
        return wire.EncryptRequest(key_id=self.key_id, plaintext=MESSAGE)

    def _checks_of(self, used: Shape | None) -> Sequence[Shape]:
        about: dict[str, Any] = {"key_id": self.key_id, "message": MESSAGE}
        match used:
            case wire.SignResponse():
                return (wire.VerifyRequest(signature=used.signature, signing_algorithm=self.algorithm, **about),)
            case wire.GenerateMacResponse():
                return (wire.VerifyMacRequest(mac=used.mac, mac_algorithm=self.algorithm, **about),)
            case wire.EncryptResponse():
                return (wire.DecryptRequest(ciphertext_blob=used.ciphertext_blob),)
        return ()


async def _of_a_made_key(step: StepContext) -> None:
    key = _Key(step, KEY_SPECS[step.rng.choice(MADE)])
    await key.create(AWS_KMS)
    await key.use()
    await key.change_and_look(wire.DisableKeyRequest(key_id=key.key_id))
    await key.change_and_look(wire.EnableKeyRequest(key_id=key.key_id))


def parameters_request(key_id: str) -> wire.GetParametersForImportRequest:
    return wire.GetParametersForImportRequest(
        key_id=key_id, wrapping_algorithm="RSA_AES_KEY_WRAP_SHA_256", wrapping_key_spec="RSA_3072"
    )


def import_request(
    step: StepContext, spec: KeySpec, key_id: str, given: wire.GetParametersForImportResponse, valid_to: float | None
) -> wire.ImportKeyMaterialRequest:
    return wire.ImportKeyMaterialRequest(
        key_id=key_id,
        import_token=given.import_token,
        encrypted_key_material=AES_KEY_WRAPPED + aes_key_wrap_with_padding(AES_KEY, _material(step, spec)),
        expiration_model=DOES_NOT_EXPIRE if valid_to is None else EXPIRES,
        valid_to=valid_to,
    )


async def _of_an_imported_key(step: StepContext) -> None:
    """Imports, deletes and reimports key material. The material may be set to expire with its import token a day later,
    which only the clock jumps at the end of a run reach."""
    key = _Key(step, KEY_SPECS[step.rng.choice(IMPORTED)])
    await key.create(EXTERNAL)
    step.pool.imported.append(key.key_id)
    given: wire.GetParametersForImportResponse = await step.change(parameters_request(key.key_id))
    expires = step.rng.random() < EXPIRES_CHANCE
    importing = import_request(step, key.spec, key.key_id, given, given.parameters_valid_to if expires else None)
    await step.change(importing)
    await key.use()
    await key.change_and_look(wire.DeleteImportedKeyMaterialRequest(key_id=key.key_id))
    await key.change_and_look(importing)


def _material(step: StepContext, spec: KeySpec) -> bytes:
    if not spec.is_pair:
        return step.rng.randbytes(spec.material_bytes.start)
    curve = CURVES[spec.name]
    return pkcs8(ec.derive_private_key(step.rng.randrange(1, curve.group_order), curve))


async def key_kind(step: StepContext) -> None:
    with suppress(StepAborted):
        await step.rng.choice((_of_a_made_key, _of_an_imported_key))(step)


KEY_KIND_STEPS: Final[dict[str, StepFunction]] = {"key_kind": key_kind}
