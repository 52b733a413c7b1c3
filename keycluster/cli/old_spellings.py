"""Released spellings of commands and flags. They keep working, but help and completion don't show them."""

from typing import Final

RENAMED_COMMANDS: Final = {
    "join": "node join",
    "remove": "node remove",
    "ready": "node ready",
    "token": "node create-token",
    "init": "region init",
    "recover": "region recover",
    "restore": "region restore",
    "confirm-restore": "region confirm-restore",
    "confirm-time": "region confirm-time",
    "transfer": "region transfer-leader",
    "domain-key": "region domain-key",
    "authority": "region authority",
    "encrypt": "data encrypt",
    "decrypt": "data decrypt",
    "re-encrypt": "data re-encrypt",
    "encrypt-file": "data encrypt-file",
    "decrypt-file": "data decrypt-file",
    "generate-data-key": "data generate-data-key",
    "random": "data random",
    "sign": "data sign",
    "verify": "data verify",
    "mac": "data mac",
    "public-key": "key public-key",
    "key tags": "key list-tags",
    "quota": "account quota",
    "organisation": "account organisation",
    "usage": "audit usage",
    "kubernetes-kms": "kubernetes run-plugin",
    "kubernetes-init": "kubernetes init-pod",
    "bench": "test bench",
    "simulate": "test simulate",
    "torture": "test torture",
    "hsm node": "hsm run",
    "hsm users": "hsm service-user",
    "hsm keys": "hsm cluster-key",
    "hsm kmip-client": "hsm kmip-cert issue",
    "hsm kmip-certs": "hsm kmip-cert",
}
"""Maps the old words to the current ones. Subcommands are included."""

IMPLIED_VERBS: Final = {"node": "run", "backup": "create"}
"""Nouns that were commands, and the verb that they imply when arguments follow directly."""

_VERBS_OF_0_4: Final = {
    "": "dev setup doctor console env completion status",
    "access-key": "create list deactivate recover",
    "account": "list review quota",
    "account organisation": "add remove list",
    "alias": "list create update delete",
    "audit": "query verify head serve usage",
    "backup": "create verify",
    "config": "check haproxy prometheus template",
    "data": "encrypt decrypt re-encrypt generate-data-key random encrypt-file decrypt-file sign verify mac",
    "endpoints": "update export",
    "grant": "create list revoke retire",
    "hsm": "run probe init join renew remove status enable-applications restore rotate register log zeroise",
    "hsm backup": "new-key create status verify",
    "hsm cluster-key": "list delete",
    "hsm key": "generate import list share unshare delete public-key sign csr certificate",
    "hsm kmip-cert": "issue list revoke",
    "hsm kmip-key": "create list",
    "hsm pkcs11": "setup serve",
    "hsm quorum": "new-key approve set off show",
    "hsm service-user": "list set delete",
    "hsm user": "create reset list credentials revoke delete allow disallow keys delete-key change-password",
    "iam": "whoami assume-role get-session-token simulate",
    "iam access-key": "create list deactivate activate delete",
    "iam group": "create list describe update add remove delete",
    "iam issuer": "register list deregister",
    "iam managed-policy": "create list describe show update set-default attach detach tag untag delete",
    "iam oidc-provider": "create list describe add-audience remove-audience tag untag delete",
    "iam policy": "put show delete list",
    "iam role": "create list describe trust update tag untag delete",
    "iam session": "list revoke",
    "iam user": "create list describe update tag untag delete",
    "key": (
        "list describe policy access create enable disable schedule-deletion cancel-deletion put-policy "
        "update-description import delete-material rotate enable-rotation disable-rotation rotations replicate "
        "set-primary promote drop-replica readmit-replica related check-failover tag untag list-tags public-key"
    ),
    "key-store": "create list update describe connect disconnect delete",
    "kubernetes": "run-plugin init-pod",
    "node": "run join create-token remove ready",
    "recovery-key": "status create",
    "region": "init recover restore confirm-restore transfer-leader confirm-time",
    "region address": "set show unset",
    "region archive": "release stop",
    "region authority": "renew status",
    "region domain-key": "rotate status",
    "region link": "offer accept list update confirm remove",
    "seal": "list test change",
    "service": "create list allow remove",
    "test": "bench simulate torture",
}
"""The commands of release 0.4.0, by noun. Never add to them."""


def accepts_abbreviations(command: str) -> bool:
    """Only the commands of release 0.4.0 accept abbreviated flags. In later ones, a new flag can break no script."""
    noun, _, verb = command.rpartition(" ")
    return verb in _VERBS_OF_0_4.get(noun, "").split()
