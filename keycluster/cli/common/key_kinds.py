"""Parses and displays key specs, key usages and algorithms.

AWS's names are accepted in any case and with - or _. Some also have the short name that other tools use.
"""

import argparse
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from keycluster.cli.common.output import CommandFailed, when
from keycluster.cluster import key_specs
from keycluster.cluster.key_specs import KEY_SPECS, LACKING, Family
lazy from keycluster.cluster.wire.operations import KeyMetadata

EXTERNAL: Final = "EXTERNAL"
SHORT_SPECS: Final = {
    "aes-256": key_specs.SYMMETRIC_DEFAULT,
    "p256": "ECC_NIST_P256",
    "p384": "ECC_NIST_P384",
    "p521": "ECC_NIST_P521",
    "secp256k1": "ECC_SECG_P256K1",
    "ed25519": "ECC_NIST_EDWARDS25519",
}
SHORT_USAGES: Final = {
    "encrypt": key_specs.ENCRYPT_DECRYPT,
    "sign": key_specs.SIGN_VERIFY,
    "mac": key_specs.GENERATE_VERIFY_MAC,
    "agree": key_specs.KEY_AGREEMENT,
    "encapsulate": key_specs.ENCAPSULATE_DECAPSULATE,
}
_SHORT_OF_USAGE: Final = {usage: short for short, usage in SHORT_USAGES.items()}


def one_of(names: Iterable[str], short: Mapping[str, str] | None = None) -> Callable[[str], str]:
    """Returns an argparse type that accepts these names and converts them to AWS's spelling."""
    spelled = tuple(names)
    known = {_folded(name): name for name in spelled} | {_folded(word): name for word, name in (short or {}).items()}

    def parse(text: str) -> str:
        if _folded(text) in known:
            return known[_folded(text)]
        is_lacking = _folded(text) in map(_folded, LACKING)
        raise argparse.ArgumentTypeError(
            f"{text[:40]!r} is not {'supported' if is_lacking else 'known'}; choose from {', '.join(spelled)}"
        )

    return parse


def _folded(name: str) -> str:
    return name.upper().replace("-", "").replace("_", "")


def add_algorithm_option(parser: argparse.ArgumentParser, usage: str, default: str, name: str = "--algorithm") -> None:
    """Adds an option that accepts the algorithms of one key usage. `default` describes the default in --help."""
    names = dict.fromkeys(algorithm for spec in KEY_SPECS.values() for algorithm in spec.algorithms.get(usage, ()))
    parser.add_argument(name, type=one_of(names), metavar="NAME", help=f"{', '.join(names)} (default: {default})")


def add_kind_options(parser: argparse.ArgumentParser) -> None:
    """Adds --spec, --usage and --origin to `key create`."""
    parser.add_argument(
        "--spec",
        type=one_of(KEY_SPECS, SHORT_SPECS),
        help=f"the key spec: {', '.join(KEY_SPECS)}; short names: {', '.join(SHORT_SPECS)} (default: "
        f"{key_specs.SYMMETRIC_DEFAULT})",
    )
    parser.add_argument(
        "--usage",
        type=one_of(SHORT_USAGES.values(), SHORT_USAGES),
        help=f"the key usage, which can't be changed later: {', '.join(SHORT_USAGES)}, or the AWS name. RSA keys "
        "require sign or encrypt (default: sign for elliptic curves, otherwise the spec's only usage)",
    )
    parser.add_argument(
        "--origin",
        type=one_of(("AWS_KMS", EXTERNAL)),
        help="external creates a key without key material, for `keycluster key import` (default: the region "
        "generates the material)",
    )


def usage_for(spec_name: str | None, usage: str | None) -> str | None:
    """Returns the key usage to request. Raises CommandFailed if the spec doesn't support it, or it is ambiguous."""
    if spec_name is None and usage is None:
        return None
    spec = KEY_SPECS[spec_name or key_specs.SYMMETRIC_DEFAULT]
    if usage in spec.algorithms:
        return usage
    # RSA has no default: signing and encryption are equally common.
    if usage is None and spec.family is not Family.RSA:
        return key_specs.SIGN_VERIFY if key_specs.SIGN_VERIFY in spec.algorithms else next(iter(spec.algorithms))
    if spec_name is None:
        fitting = ", ".join(name for name, other in KEY_SPECS.items() if usage in other.algorithms)
        raise CommandFailed(f"a key for {usage} needs a --spec: {fitting}", status=2)
    choices = " or ".join(f"--usage {_SHORT_OF_USAGE[name]}" for name in spec.algorithms)
    raise CommandFailed(f"a key of {spec.name} {'needs' if usage is None else 'can only have'} {choices}", status=2)


def algorithms_of(key: KeyMetadata) -> tuple[str, ...]:
    """Returns the algorithms that the key supports."""
    return (
        key.encryption_algorithms
        or key.signing_algorithms
        or key.mac_algorithms
        or key.key_agreement_algorithms
        or key.encapsulation_algorithms
        or ()
    )


def expiry_of(key: KeyMetadata) -> str:
    """When the key's imported material expires, or a dash if it has none."""
    return "never" if key.expiration_model is not None and key.valid_to is None else when(key.valid_to)
