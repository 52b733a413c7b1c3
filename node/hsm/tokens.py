"""Initialises and opens the token that an HSM node's configuration specifies."""

from collections.abc import Awaitable, Callable
from dataclasses import replace

import msgspec

from keycluster.cluster.environment import Disk, Entropy
from keycluster.node.hsm.config import HsmConfig, TokenConfig
from keycluster.node.hsm.state.secrets import TOKEN_FOLDER, HsmSecrets, TokenPins
from keycluster.node.hsm.token.interface import Token, TokenError, TokenFailed
from keycluster.node.hsm.token.pkcs11.probe import Need, Outcome, probe
from keycluster.node.hsm.token.pkcs11.token import (
    ModuleSettings,
    Pkcs11Token,
    TokenSecrets,
    check_pins,
    has_token,
    make_token,
)
from keycluster.node.hsm.token.software import SoftwareToken


async def prepare_token(
    config: HsmConfig,
    secrets: HsmSecrets,
    *,
    pins: TokenPins | None = None,
    save: Callable[[HsmSecrets], Awaitable[None]] | None = None,
) -> HsmSecrets:
    """Prepares a new HSM node's PKCS #11 token for use. Idempotent.

    Pass `pins` if the officer has already initialised the token. Otherwise the node initialises a free token, with PINs
    derived from its own secret.

    `save` must write `secrets` to disk, so that an interrupted call can be retried. Returns the updated secrets. Raises
    `TokenFailed`.
    """
    settings = _module(config.token)
    if pins is not None:
        secrets = await with_pins(config, secrets, pins)
    elif settings is None or secrets.is_joined or (secrets.token_pins and secrets.token_label == settings.label):
        return secrets
    elif secrets.token_label != settings.label:
        if await has_token(settings):
            raise TokenFailed(
                f"the token {settings.label!r} is initialised already, and no PIN was tried: give its PINs with "
                "--so-pin-file and --user-pin-file, or choose another label for a free token"
            )
        secrets = msgspec.structs.replace(secrets, token_label=settings.label, token_pins=None)
    # Save the token's label before initialising it, so that a retry can tell this node's token from somebody else's.
    # Derived PINs must never be tried on another token: a few wrong PINs can lock or erase it.
    if save is not None:
        await save(secrets)
    if settings is not None and secrets.token_pins is None:
        try:
            await make_token(settings, _token_secrets(secrets))
        except TokenFailed as error:
            if save is not None and not await has_token(settings):  # The tenant may initialise it now, with other PINs.
                await save(msgspec.structs.replace(secrets, token_label=""))
            raise await explained(error, config, None) from None
    return secrets


async def explained(error: TokenError, config: HsmConfig, secrets: HsmSecrets | None) -> TokenError:
    """Returns `error`, extended by a list of the required features that the node's PKCS #11 module lacks.

    The module is probed to find those features. Without `secrets`, the probe only reads the module's list of
    mechanisms.
    """
    settings = _module(config.token)
    if settings is None or "PIN" in str(error) or "C_Login" in str(error):  # Another login could lock the token.
        return error
    pins = TokenSecrets(b"", b"", b"") if secrets is None else _token_secrets(secrets)
    try:
        report = await probe(settings, user_pin=pins.user_pin, officer_pin=pins.officer_pin, needs=[Need.CLUSTER])
    except TokenError:
        return error
    missing = [f"{each.feature.title} ({each.detail})" for each in report.findings if each.outcome is Outcome.MISSING]
    if not missing:
        return error
    return TokenFailed(
        f"{error}. The module can't be a member's token, because it fails these checks of `keycluster hsm probe`: "
        f"{'; '.join(missing)}. A new cluster can use the software token, with a hardware seal (docs/hsm/hardware.md)"
    )


async def with_pins(config: HsmConfig, secrets: HsmSecrets, pins: TokenPins) -> HsmSecrets:
    """Verifies the PKCS #11 PINs from the officer, and returns the node's secrets with those PINs added.

    Each PIN is tried only once on the token. Raises `TokenFailed`.
    """
    settings = _module(config.token)
    if settings is None:
        raise TokenFailed("the software token has no PINs")
    changed = msgspec.structs.replace(secrets, token_label=settings.label, token_pins=pins)
    await check_pins(settings, _token_secrets(changed))
    return changed


def open_token(config: HsmConfig, secrets: HsmSecrets, *, disk: Disk, entropy: Entropy) -> Token:
    """Creates the object for this HSM node's token. The caller must then start the token's `run` method.

    Raises `TokenFailed` if the configuration specifies a different token from the one that the node was created with.
    """
    if config.token.kind is not secrets.token_kind:
        raise TokenFailed(f"this node was created with a {secrets.token_kind} token: that can't change")
    settings = _module(config.token)
    if settings is not None:
        if secrets.token_label not in ("", settings.label):
            raise TokenFailed(f"this node's PINs are for the token {secrets.token_label!r}, not for {settings.label!r}")
        return Pkcs11Token(settings, _token_secrets(secrets), is_borrowed=secrets.token_pins is not None)
    folder = config.data / TOKEN_FOLDER
    return SoftwareToken(folder, secret=secrets.token_secret, disk=disk, entropy=entropy, label=config.token.label)


def _token_secrets(secrets: HsmSecrets) -> TokenSecrets:
    derived, pins = TokenSecrets.derive(secrets.token_secret), secrets.token_pins
    return derived if pins is None else replace(derived, officer_pin=pins.officer, user_pin=pins.user)


def _module(token: TokenConfig) -> ModuleSettings | None:
    return None if token.module is None else ModuleSettings(str(token.module), token.label, dict(token.variables))
