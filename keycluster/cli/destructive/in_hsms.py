"""The impact of the destructive commands that call an HSM cluster.

HSMs record no time of use, so a dry run shows the counts that they have. A real run looks nothing up, because that
would ask for the passphrase twice.
"""

import argparse
from collections.abc import Callable
from typing import Final, NamedTuple

from keycluster.cli.common.hsm_tenant import Details
from keycluster.cli.hsm import application_keys, crypto_users, kmip, officer
from keycluster.reports.impacts import PERMANENT, Impact
from keycluster.reports.last_use import unknown

_LOST: Final = f"{PERMANENT} Only an earlier HSM backup still has what is destroyed."
_REISSUE: Final = f"{PERMANENT} New ones can be issued."


class _Command(NamedTuple):
    used: str
    option: str
    """The option that names the target."""
    effect: str
    undo: str
    look_up: Callable[[argparse.Namespace], Details]
    """Returns the target's details. Raises CommandFailed if it doesn't exist."""


COMMANDS: Final = {
    "hsm zeroise": _Command("cluster", "cluster", "All members destroy all keys.", _LOST, officer.cluster_details),
    "hsm cluster-key delete": _Command(
        "key", "key", "The key is destroyed, and data encrypted under it is lost.", _LOST, officer.key_details
    ),
    "hsm service-user delete": _Command(
        "user",
        "user",
        "The user can't log in any more. A KMIP client's certificates are revoked.",
        "Create it again with `keycluster hsm service-user set`. Revoked certificates stay revoked.",
        officer.user_details,
    ),
    "hsm user delete": _Command(
        "crypto user",
        "user",
        "The user is deleted. With --with-keys, its keys and certificates are destroyed.",
        _LOST,
        crypto_users.user_details,
    ),
    "hsm user delete-key": _Command("object", "name", "The object is destroyed.", _LOST, crypto_users.object_details),
    "hsm key delete": _Command(
        "key", "key", "The key and its certificates are destroyed.", _LOST, application_keys.key_details
    ),
    "hsm key unshare": _Command(
        "key",
        "key",
        "The user can't use the key any more.",
        "Its owner can share it again. Another object may have taken its label by then.",
        application_keys.key_details,
    ),
    "hsm remove": _Command(
        "member",
        "node",
        "The member leaves the cluster, and destroys its keys. Without --force, it keeps any that has no other copy.",
        f"{PERMANENT} A new member can join under another name.",
        officer.member_details,
    ),
    "hsm user revoke": _Command(
        "credentials", "serial", "The credentials stop working.", _REISSUE, kmip.certificate_details
    ),
    "hsm kmip-cert revoke": _Command(
        "certificate", "serial", "The certificate stops working.", _REISSUE, kmip.certificate_details
    ),
}


def impact_of(name: str, options: argparse.Namespace) -> Impact:
    known = COMMANDS[name]
    target = f"{known.used} {getattr(options, known.option)}"
    details = known.look_up(options) if options.dry_run else Details("")
    return Impact(
        target=f"{target} ({details.text})" if options.dry_run else target,
        omissions=details.omissions,
        effect=known.effect,
        last_use=unknown("HSMs record no time of use") if options.dry_run else None,
        used=known.used,
        undo=known.undo,
    )
