"""Manages the *masking keys* in a PKCS #11 token, which wrap crypto users' keys for replication between HSM nodes.

Each key family, such as RSA, has its own masking key, and gets a new one whenever the cluster's CA is rotated.

A masking key's value can't be read, so the key is identified by a check value called the *witness*. The witness is the
result of wrapping a constant key under the masking key. The masking key's CKA_ID holds the witness, followed by an HMAC
which shows that this node stored the key (`objects.py`).

The keys of KMS custom key stores are wrapped under a separate masking key, which this module doesn't manage.
"""

import hmac
from collections.abc import Callable, Iterator, Mapping

from keycluster.cluster.wire.pkcs11 import CKA, CKK
from keycluster.node.common.pkcs11.module import Pkcs11Error
from keycluster.node.common.pkcs11.structures import Mechanism, Mechanisms, Template
from keycluster.node.hsm.token.interface import KeyNotAccepted, TokenFailed
from keycluster.node.hsm.token.masking import NOT_ENABLED, MaskingKeyId
from keycluster.node.hsm.token.pkcs11 import application_templates
from keycluster.node.hsm.token.pkcs11.application_templates import READABLE_SECRET, TEST_KEY, Family
from keycluster.node.hsm.token.pkcs11.objects import MARK_BYTES, OpenToken, generation_label
from keycluster.node.hsm.token.pkcs11.templates import changed, lasting, temporary

type Unwrap = Callable[[Template], int]
"""Unwraps one particular key with the given attributes, and returns its handle."""


def masking_key_label(family: Family, generation: int = 0) -> str:
    return generation_label(f"masking key for {family}", generation)


class ApplicationMaskingKeys:
    """Finds, verifies and stores the masking keys for crypto users' keys.

    One `MaskingKeyId` can identify a set of masking keys, with one key per key family (such as RSA or EC). An
    incomplete set is neither used nor replicated.
    """

    def __init__(self, token: OpenToken) -> None:
        self._token = token
        self._module = token.module

    def wrapping(self, family: Family) -> Mechanism:
        """Returns the PKCS #11 mechanism that wraps keys of this family (RSA, EC, AES or HMAC) for replication."""
        return self._token.padded_key_wrap if family in (Family.RSA, Family.EC) else Mechanisms.AES_KEY_WRAP

    def template(self, family: Family) -> Template:
        return application_templates.masking_key(family, self.wrapping(family))

    def complete_set(self, id_: MaskingKeyId) -> Mapping[Family, int]:
        """Returns the handle of the masking key for each key family, such as RSA, that `id_` covers.

        Returns an empty mapping if the token lacks any of them.
        """
        keys = {}
        for family in Family.having(id_.purpose):
            key = self.find(family, id_.generation)
            if key is None:
                return {}
            keys[family] = key
        return keys

    def complete_sets(self) -> dict[MaskingKeyId, Mapping[Family, int]]:
        self._token.look()
        ids = {MaskingKeyId(number, family.purpose) for family in Family for number in self._generations(family)}
        return {id_: keys for id_ in sorted(ids) if (keys := self.complete_set(id_))}

    def require(self, family: Family, generation: int) -> int:
        keys = self.complete_set(MaskingKeyId(generation, family.purpose))
        if not keys:
            raise TokenFailed(NOT_ENABLED[family.purpose])
        return keys[family]

    def newest_first(self, family: Family) -> Iterator[int]:
        """Yields the handles of the masking keys for one key family, such as RSA, newest first.

        Several worker processes share the token, and one of them stores new masking keys. In the other workers, the
        result may lack a newly stored key.
        """
        for generation in self._generations(family):
            if keys := self.complete_set(MaskingKeyId(generation, family.purpose)):
                yield keys[family]

    def _generations(self, family: Family) -> list[int]:
        return self._token.generations(masking_key_label(family))

    def find(self, family: Family, generation: int) -> int | None:
        for key in self._token.marked(masking_key_label(family, generation)):
            try:
                if hmac.compare_digest(self._witness(family, key.handle), key.id_[:-MARK_BYTES]):
                    return key.handle
            except Pkcs11Error:
                self._token.try_out()
        return None

    def take_all(self, id_: MaskingKeyId, unwraps: Mapping[Family, Unwrap]) -> None:
        """Imports another member's masking keys with this id, one for each key family in `unwraps`.

        The token may already hold a different key for one of the families. If the token's set for this id is
        incomplete, as after a crash, the existing key is replaced. If the set is complete, `KeyNotAccepted` is raised.
        """
        is_complete = bool(self.complete_set(id_))
        for family, unwrap in unwraps.items():
            witness, own = self._witness_of_wrapped(family, unwrap), self.find(family, id_.generation)
            if own is not None and hmac.compare_digest(witness, self._witness(family, own)):
                continue
            if is_complete:
                raise KeyNotAccepted("the token has a different masking key for application keys")
            self.store(family, id_.generation, unwrap)

    def store(self, family: Family, generation: int, unwrap: Unwrap) -> None:
        """Stores the masking key for one key family and one rotation (`generation`).

        It replaces any existing key of that family and generation. Raises `KeyNotAccepted`.
        """
        label, witness = masking_key_label(family, generation), self._witness_of_wrapped(family, unwrap)
        self._token.destroy(*(key.handle for key in self._token.marked(label)))
        self._token.forget(label)
        key = unwrap(lasting(self.template(family), label, witness + self._token.mark(label.encode(), witness)))
        if not self.is_protected(family, key):
            self._token.destroy(key)
            raise KeyNotAccepted("the module doesn't protect masking keys: it ignores attributes that they must have")
        self._token.look()

    def is_protected(self, family: Family, key: int) -> bool:
        """Tests whether the token enforces the restrictions on a masking key.

        The masking key must have the expected PKCS #11 attributes, and the token must refuse two operations: unwrapping
        another key into a readable object, and wrapping the masking key under itself.
        """
        if not self._token.has_attributes(key, self.template(family)):
            return False
        session, wrapping, witness = self._token.session, self.wrapping(family), self._witness(family, key)
        for readable in (READABLE_SECRET, changed(READABLE_SECRET, {CKA.KEY_TYPE: CKK.AES})):
            try:
                exposed = self._module.unwrap_key(session, witness, readable, under=key, mechanism=wrapping)
            except Pkcs11Error:
                continue
            self._token.destroy(exposed)
            return False
        try:
            self._module.wrap_key(session, key, under=key, mechanism=wrapping)
        except Pkcs11Error:
            return True
        return False

    def _witness_of_wrapped(self, family: Family, unwrap: Unwrap) -> bytes:
        try:
            key = unwrap(temporary(self.template(family)))
        except Pkcs11Error as error:
            self._token.try_out()
            raise KeyNotAccepted(f"the module can't import the masking key for {family} keys ({error})") from None
        with self._token.destroying(key):
            return self._witness(family, key)

    def _witness(self, family: Family, key: int) -> bytes:
        test_key = self._module.create_object(self._token.session, TEST_KEY)
        with self._token.destroying(test_key):
            return self._module.wrap_key(self._token.session, test_key, under=key, mechanism=self.wrapping(family))
