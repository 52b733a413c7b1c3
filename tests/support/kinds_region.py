"""An in-memory region with keys of every kind. Handlers and `apply` are real, and the test controls time."""

from itertools import count
from typing import Any

from keycluster.cluster.key_specs import KEY_SPECS, SYMMETRIC_DEFAULT
from tests.support.applying_context import ApplyingContext
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import KeyMachine
from tests.support.key_material import RSA_AES, material_of, wrap


class KindsRegion(ApplyingContext):
    def __init__(self, machine: KeyMachine | None = None) -> None:
        super().__init__(machine or IdentityMachine())
        numbers = {spec: count(1) for spec in KEY_SPECS}
        self.context.entropy.new_private_key = lambda spec: material_of(spec.name, next(numbers[spec.name]))

    def key(self, spec: str = SYMMETRIC_DEFAULT, usage: str = "", **members: Any) -> str:
        """Creates a key and returns its id. `usage` defaults to the spec's first."""
        return self.create_key(key_spec=spec, key_usage=usage or next(iter(KEY_SPECS[spec].algorithms)), **members)

    def parameters(self, key: str, algorithm: str = RSA_AES, spec: str = "RSA_2048", **more: Any) -> Any:
        return self.ask(
            "GetParametersForImport", key_id=key, wrapping_algorithm=algorithm, wrapping_key_spec=spec, **more
        )

    def put(self, key: str, material: bytes, parameters: Any = None, algorithm: str = RSA_AES, **members: Any) -> Any:
        """Imports the material."""
        parameters = parameters or self.parameters(key, algorithm)
        usual = {
            "import_token": parameters.import_token,
            "encrypted_key_material": wrap(material, parameters.public_key, algorithm),
            "expiration_model": None if "valid_to" in members else "KEY_MATERIAL_DOES_NOT_EXPIRE",
        }
        return self.ask("ImportKeyMaterial", key_id=key, **usual | members)

    def describe(self, key: str) -> Any:
        return self.ask("DescribeKey", key_id=key).key_metadata
