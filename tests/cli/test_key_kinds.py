"""Specs and usages on the command line, and the algorithms that are tried for a key."""

import pytest

from keycluster import errors
from keycluster.cli.common.key_kinds import usage_for
from keycluster.cli.keys import encryption_algorithms as algorithms
from keycluster.cli.main import main
from keycluster.cli.tree import build_parser


@pytest.mark.parametrize(
    ("words", "spec", "usage"),
    [
        ("", None, None),
        ("--spec ml-dsa-65", "ML_DSA_65", "SIGN_VERIFY"),
        ("--spec P-256", "ECC_NIST_P256", "SIGN_VERIFY"),
        ("--spec ecc_nist_p384 --usage agree", "ECC_NIST_P384", "KEY_AGREEMENT"),
        ("--spec Ed25519", "ECC_NIST_EDWARDS25519", "SIGN_VERIFY"),
        ("--spec rsa4096 --usage encrypt_decrypt", "RSA_4096", "ENCRYPT_DECRYPT"),
        ("--spec HMAC_512", "HMAC_512", "GENERATE_VERIFY_MAC"),
        ("--spec mlkem768", "ML_KEM_768", "ENCAPSULATE_DECAPSULATE"),
    ],
)
def test_names_are_forgiving_and_the_usage_follows(words: str, spec: str | None, usage: str | None) -> None:
    options = build_parser().parse_args(["key", "create", *words.split()])
    assert (options.spec, usage_for(options.spec, options.usage)) == (spec, usage)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("key create --spec rsa_2048", "needs --usage sign or --usage encrypt"),
        ("key create --spec secp256k1 --usage agree", "can only have --usage sign"),
        ("key create --usage mac", "needs a --spec: HMAC_224"),
        ("key create --spec sm2", "is not supported"),
        ("key create --spec rsa_1024", "is not known; choose from SYMMETRIC_DEFAULT"),
        ("data sign --key k --algorithm hmac_sha_256", "is not known"),
        ("key import k file --expires soon", "such as 90d"),
    ],
)
def test_a_wrong_kind_is_a_wrong_command_line(words: str, said: str, capsys: pytest.CaptureFixture[str]) -> None:
    """It is rejected before any region is contacted."""
    try:
        status = main(words.split())
    except SystemExit as ended:
        status = ended.code
    assert status == 2
    assert said in capsys.readouterr().err.splitlines()[0]


async def test_an_rsa_ciphertext_that_looks_symmetric_is_decrypted() -> None:
    """Its first bytes are random. If RSA fails too, the key's original error is reported."""

    async def with_rsa_key(algorithm: str | None) -> str:
        if algorithm is None:
            raise errors.IncorrectKeyException("another key")
        return algorithm

    async def with_symmetric_key(algorithm: str | None) -> str:
        raise errors.InvalidKeyUsageException(f"Algorithm {await with_rsa_key(algorithm)} is incompatible")

    choices = algorithms.to_decrypt(None, bytes(256), "alias/inbox")
    assert await algorithms.first_fitting(choices, with_rsa_key) == "RSAES_OAEP_SHA_256"
    with pytest.raises(errors.IncorrectKeyException):
        await algorithms.first_fitting(choices, with_symmetric_key)
