"""KMS keys as `cryptography` private keys, for libraries such as PyJWT and the X.509 builders (docs/keys/signers.md).

`cryptography` has no public accessors for a salt length, an OAEP label, or the hash of `MGF1` and `Prehashed`. This
module reads the private attributes that its own backend reads.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NoReturn, Self, override

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.asymmetric.padding import MGF, MGF1, OAEP, PSS, AsymmetricPadding, PKCS1v15
from cryptography.hazmat.primitives.asymmetric.utils import NoDigestInfo, Prehashed
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_der_public_key
from cryptography.utils import Buffer

from keycluster.client.calls import to_bytes
from keycluster.client.errors import InvalidCiphertextException
from keycluster.client.sync_operations import SyncOperations
from keycluster.cluster.key_specs import DIGEST, ENCRYPT_DECRYPT, KEY_AGREEMENT, RAW, SIGN_VERIFY
from keycluster.cluster.wire.operations import GetPublicKeyResponse

MESSAGE_BYTES_MAX: Final = 4096

_HASH_NAMES: Final = {"sha1": "SHA_1", "sha256": "SHA_256", "sha384": "SHA_384", "sha512": "SHA_512"}
"""AWS's names, by `cryptography`'s."""


class _KmsKey[Public]:
    def __init__(
        self,
        client: SyncOperations,
        key: GetPublicKeyResponse,
        public_key: Public,
        grant_tokens: Sequence[str] | None,
        timeout: float | None,
    ) -> None:
        self._client = client
        self._key = key
        self._public_key = public_key
        self._grant_tokens = grant_tokens
        self._timeout = timeout

    @property
    def arn(self) -> str:
        """The key's ARN, even if it was loaded by an alias."""
        return self._key.key_id

    def public_key(self) -> Public:
        return self._public_key

    def private_bytes(self, *_arguments: object, **_options: object) -> NoReturn:
        self._refuse_export()

    def private_bytes_raw(self) -> NoReturn:
        self._refuse_export()

    def private_numbers(self) -> NoReturn:
        self._refuse_export()

    @override
    def __reduce__(self) -> NoReturn:
        raise TypeError(f"{self.arn} can't be pickled: pass its ARN, and call load_private_key in the other process")

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, memo: object) -> Self:
        return self

    @override
    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.arn})"

    def _refuse_export(self) -> NoReturn:
        raise TypeError(f"the private key of {self.arn} never leaves the region: only public_key() can be exported")

    def _require_usage(self, usage: str, method: str) -> None:
        if self._key.key_usage != usage:
            raise UnsupportedAlgorithm(
                f"{method}() needs a key with the usage {usage}, but {self.arn} has {self._key.key_usage}"
            )

    def _algorithm(self, scheme: str, hash_: object, offered: Sequence[str] | None) -> str:
        """Returns AWS's name for a scheme with a hash, if the key offers that algorithm."""
        name = hash_.name if isinstance(hash_, hashes.HashAlgorithm) else type(hash_).__name__
        fitting = {ours: f"{scheme}_{aws}" for ours, aws in _HASH_NAMES.items() if f"{scheme}_{aws}" in (offered or ())}
        if name not in fitting:
            choices = " or ".join(f"hashes.{choice.upper()}()" for choice in fitting)
            raise UnsupportedAlgorithm(f"{self.arn} supports {scheme} only with {choices}, not with {name}")
        return fitting[name]

    def _sign_hashed(self, data: Buffer, scheme: str, hashing: object) -> bytes:
        """Hashes locally, even short data, so that a policy on kms:MessageType treats all sizes alike."""
        algorithm = self._algorithm(scheme, _hash_of(hashing), self._key.signing_algorithms)
        if isinstance(hashing, hashes.HashAlgorithm):
            hasher = hashes.Hash(hashing)
            hasher.update(_view(data, "data"))
            return self._sign(hasher.finalize(), algorithm, DIGEST)
        digest = bytes(_view(data, "data"))
        if isinstance(hashing, Prehashed) and len(digest) != hashing.digest_size:
            raise ValueError(f"a digest for {algorithm} has {hashing.digest_size} bytes, not {len(digest):,}")
        return self._sign(digest, algorithm, DIGEST)

    def _sign(self, message: bytes, algorithm: str, message_type: str) -> bytes:
        response = self._client.sign(
            key_id=self.arn,
            message=message,
            signing_algorithm=algorithm,
            message_type=message_type,
            grant_tokens=self._grant_tokens,
            timeout=self._timeout,
        )
        return response.signature


class KmsRSAPrivateKey(_KmsKey[rsa.RSAPublicKey], rsa.RSAPrivateKey):
    """An `RSAPrivateKey` that signs with PKCS #1 v1.5 or PSS, or decrypts with OAEP. `arn` names its KMS key.

    `sign` takes SHA-256, SHA-384 or SHA-512, also as `Prehashed`, for the JWT algorithms `RS256` to `RS512` and `PS256`
    to `PS512`. PSS needs MGF1 with the same hash, and a salt as long as the digest, such as `PSS.DIGEST_LENGTH`.
    `decrypt` takes SHA-256 or SHA-1, MGF1 with the same hash, and no label. The plaintext can't be empty.
    """

    @property
    @override
    def key_size(self) -> int:
        return self._public_key.key_size

    @override
    def sign(
        self, data: Buffer, padding: AsymmetricPadding, algorithm: Prehashed | hashes.HashAlgorithm | NoDigestInfo
    ) -> bytes:
        self._require_usage(SIGN_VERIFY, "sign")
        if isinstance(padding, PKCS1v15):
            return self._sign_hashed(data, "RSASSA_PKCS1_V1_5", algorithm)
        if not isinstance(padding, PSS):
            raise UnsupportedAlgorithm(f"a KMS key signs with PKCS1v15 or PSS, not with {type(padding).__name__}")
        hash_ = _hash_of(algorithm)
        if isinstance(hash_, hashes.HashAlgorithm):
            _check_mgf(padding.mgf, hash_)
            if padding._salt_length not in (PSS.DIGEST_LENGTH, hash_.digest_size):
                raise UnsupportedAlgorithm(
                    f"a KMS key's PSS salt is as long as the digest: pass PSS.DIGEST_LENGTH or {hash_.digest_size}"
                )
        return self._sign_hashed(data, "RSASSA_PSS", algorithm)

    @override
    def decrypt(self, ciphertext: bytes, padding: AsymmetricPadding) -> bytes:
        self._require_usage(ENCRYPT_DECRYPT, "decrypt")
        if not isinstance(padding, OAEP):
            raise UnsupportedAlgorithm(f"a KMS key decrypts with OAEP, not with {type(padding).__name__}")
        algorithm = self._algorithm("RSAES_OAEP", padding.algorithm, self._key.encryption_algorithms)
        _check_mgf(padding.mgf, padding.algorithm)
        if padding._label:
            raise UnsupportedAlgorithm("a KMS key doesn't support an OAEP label: pass label=None")
        blob = bytes(_view(ciphertext, "ciphertext"))
        if len(blob) != self.key_size // 8:
            raise ValueError(f"a ciphertext for {self.arn} has {self.key_size // 8} bytes, not {len(blob):,}")
        try:
            response = self._client.decrypt(
                key_id=self.arn,
                ciphertext_blob=blob,
                encryption_algorithm=algorithm,
                grant_tokens=self._grant_tokens,
                timeout=self._timeout,
            )
        except InvalidCiphertextException as error:  # Callers of `cryptography` expect a ValueError.
            causes = f"is damaged, has an empty plaintext, or isn't for {self.arn} with {algorithm}"
            raise ValueError(f"the ciphertext {causes}") from error
        return response.plaintext or b""


class KmsEllipticCurvePrivateKey(_KmsKey[ec.EllipticCurvePublicKey], ec.EllipticCurvePrivateKey):
    """An `EllipticCurvePrivateKey` that signs with ECDSA, or derives secrets with ECDH. `arn` names its KMS key.

    `sign` needs SHA-256 on P-256 (`ES256` in a JWT) and secp256k1 (`ES256K`), SHA-384 on P-384 (`ES384`), and SHA-512
    on P-521 (`ES512`). It takes `Prehashed`, and isn't deterministic. `exchange` works on the three NIST curves.
    """

    @property
    @override
    def curve(self) -> ec.EllipticCurve:
        return self._public_key.curve

    @property
    @override
    def key_size(self) -> int:
        return self._public_key.key_size

    @override
    def sign(self, data: Buffer, signature_algorithm: ec.EllipticCurveSignatureAlgorithm) -> bytes:
        self._require_usage(SIGN_VERIFY, "sign")
        if not isinstance(signature_algorithm, ec.ECDSA):
            raise UnsupportedAlgorithm(f"pass ec.ECDSA(hash), not {type(signature_algorithm).__name__}")
        if signature_algorithm.deterministic_signing:
            raise UnsupportedAlgorithm("a KMS key doesn't support deterministic ECDSA (RFC 6979)")
        return self._sign_hashed(data, "ECDSA", signature_algorithm.algorithm)

    @override
    def exchange(self, algorithm: ec.ECDH, peer_public_key: ec.EllipticCurvePublicKey) -> bytes:
        self._require_usage(KEY_AGREEMENT, "exchange")
        _check_exchange(algorithm, peer_public_key, self.curve)
        response = self._client.derive_shared_secret(
            key_id=self.arn,
            key_agreement_algorithm="ECDH",
            public_key=peer_public_key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo),
            grant_tokens=self._grant_tokens,
            timeout=self._timeout,
        )
        return response.shared_secret or b""


class KmsEd25519PrivateKey(_KmsKey[ed25519.Ed25519PublicKey], ed25519.Ed25519PrivateKey):
    """An `Ed25519PrivateKey` that signs messages of 1 to 4,096 bytes (`EdDSA` in a JWT). `arn` names its KMS key."""

    @override
    def sign(self, data: Buffer) -> bytes:
        message = _view(data, "data")
        if not 0 < message.nbytes <= MESSAGE_BYTES_MAX:
            raise ValueError(
                f"a KMS key signs 1 to {MESSAGE_BYTES_MAX:,} bytes with Ed25519, not {message.nbytes:,}, because the "
                "region needs the whole message. RSA and ECDSA keys sign messages of any size"
            )
        return self._sign(bytes(message), "ED25519_SHA_512", RAW)


def load_private_key(
    client: SyncOperations, key_id: str, *, grant_tokens: Sequence[str] | None = None, timeout: float | None = None
) -> KmsRSAPrivateKey | KmsEllipticCurvePrivateKey | KmsEd25519PrivateKey:
    """Returns a KMS key as a `cryptography` private key, whose operations are calls of `client`, a `SyncKeyClient`.

    Calls GetPublicKey once. The result keeps the key that an alias names now, even if the alias moves later.
    `grant_tokens` and `timeout` apply to every call. Raises the client's errors, and `cryptography`'s
    `UnsupportedAlgorithm` for an ML-DSA or ML-KEM key.

    Threads can share the key. Its methods need `kms:Sign`, `kms:Decrypt` or `kms:DeriveSharedSecret`. Besides the
    client's errors, they raise `UnsupportedAlgorithm` for other parameters or a method that the key's usage doesn't
    allow, `ValueError` for input of the wrong size or curve or a ciphertext that doesn't decrypt, and `TypeError` for
    any export of the private key, or pickling.
    """
    _check_client(client)
    key = client.get_public_key(key_id=key_id, grant_tokens=grant_tokens, timeout=timeout)
    public_key = load_der_public_key(key.public_key)
    if isinstance(public_key, rsa.RSAPublicKey):
        return KmsRSAPrivateKey(client, key, public_key, grant_tokens, timeout)
    if isinstance(public_key, ec.EllipticCurvePublicKey):
        return KmsEllipticCurvePrivateKey(client, key, public_key, grant_tokens, timeout)
    if isinstance(public_key, ed25519.Ed25519PublicKey):
        return KmsEd25519PrivateKey(client, key, public_key, grant_tokens, timeout)
    raise UnsupportedAlgorithm(
        f"{key.key_id} has the spec {key.key_spec}: only RSA, ECC and Ed25519 keys can be loaded"
    )


def _check_client(client: object) -> None:
    if not isinstance(client, SyncOperations):
        raise TypeError(f"a private key's methods block, so it needs a SyncKeyClient, not {type(client).__name__}")


def _check_exchange(algorithm: object, peer: object, curve: ec.EllipticCurve) -> None:
    if not isinstance(algorithm, ec.ECDH):
        raise UnsupportedAlgorithm(f"pass ec.ECDH(), not {type(algorithm).__name__}")
    if not isinstance(peer, ec.EllipticCurvePublicKey):
        raise TypeError(f"peer_public_key must be an EllipticCurvePublicKey, not {type(peer).__name__}")
    if peer.curve.name != curve.name:
        raise ValueError(f"the peer's key is on {peer.curve.name}, but this key is on {curve.name}")


def _check_mgf(mgf: MGF, hash_: hashes.HashAlgorithm) -> None:
    if not isinstance(mgf, MGF1) or mgf._algorithm.name != hash_.name:
        raise UnsupportedAlgorithm(f"a KMS key uses MGF1 with the same hash as the padding, here {hash_.name}")


def _hash_of(hashing: object) -> object:
    return hashing._algorithm if isinstance(hashing, Prehashed) else hashing


def _view(data: Buffer, name: str) -> memoryview:
    """Like `to_bytes`, but doesn't copy plain bytes, which may be a large mapped file."""
    with suppress(TypeError, ValueError):
        view = memoryview(data)
        if view.format == "B" and view.ndim == 1 and view.contiguous:
            return view
    return memoryview(to_bytes(name, data))
