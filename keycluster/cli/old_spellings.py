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

RENAMED_FLAGS: Final = {
    "audit query": {"--from": "--since", "--to": "--until"},
    "backup verify": {"--open": "--decrypt"},
    "dev": {"--seed": "--seed-file"},
    "hsm quorum approve": {"--key": "--key-file"},
    "iam issuer register": {"--keys": "--jwks"},
    "test simulate": {
        "--on": "--scheduler",
        "--limit": "--run-timeout",
        "--region": "--whole-region",
        "--replay": "--rerun",
    },
    "hsm key csr": {"--subject": "--subject-name"},
    "kubernetes run-plugin": {"--group": "--socket-group"},
    "node create-token": {"--role": "--node-role"},
}

REGION_DRY_RUNS: Final = (
    "key disable", "key schedule-deletion", "key delete-material", "key disable-rotation", "key put-policy",
    "key untag", "alias update", "alias delete", "grant revoke", "grant retire", "key-store disconnect",
    "key-store delete", "iam user delete", "iam role delete", "iam group delete", "iam group remove",
    "iam role trust", "iam policy put", "iam policy delete", "iam managed-policy detach",
    "iam managed-policy delete", "iam access-key deactivate", "iam access-key delete", "iam session revoke",
    "iam oidc-provider delete", "iam oidc-provider remove-audience", "iam issuer deregister", "service remove",
    "access-key deactivate", "account organisation remove", "iam managed-policy update",
    "iam managed-policy set-default", "node remove",
)  # fmt: skip
HSM_DRY_RUNS: Final = (
    "hsm zeroise", "hsm cluster-key delete", "hsm service-user delete", "hsm user delete", "hsm user delete-key",
    "hsm key delete", "hsm user revoke", "hsm kmip-cert revoke", "hsm remove", "hsm key unshare",
)  # fmt: skip
"""The released commands to which destructive/ adds --dry-run."""

ADDED_FLAGS: Final = {
    **dict.fromkeys((*REGION_DRY_RUNS, *HSM_DRY_RUNS), ("--dry-run",)),
    "key list": ("--sort", "--unused-days", "--used-days"),
    **dict.fromkeys(("region confirm-time", "region link remove", "key promote", "key drop-replica"), ("--dry-run",)),
    "audit query": ("--resource", "--hide-console-reads", "--dir", "--endpoints", "--region", "--timeout"),
    "hsm key import": ("--hmac",),
    "hsm pkcs11 setup": ("--client-library",),
    "hsm remove": ("--forget",),
    "region init": ("--custodian",),
}
"""New flags of released commands that would otherwise make a released abbreviation ambiguous."""
ADDED_IN_0_5: Final = {
    **dict.fromkeys(("audit usage", "audit verify"), ("--env-file",)),
    "audit query": ("--env-file", "--custody"),
    **dict.fromkeys(
        ("hsm init", "hsm join"), ("--node", "--az", "--address", "--seal", "--kmip-address", "--s3-url", "--env-file")
    ),
    "region confirm-restore": ("--env-file", "--approvals"),
    **dict.fromkeys(
        ("access-key create", "node create-token", "iam issuer register", "service create"), ("--approvals",)
    ),
    **dict.fromkeys(
        ("region link offer", "region link accept", "region link update", "key readmit-replica"), ("--approvals",)
    ),
    **dict.fromkeys(("region restore", "backup create", "backup verify"), ("--env-file", "--hidden-versions")),
    "hsm restore": ("--env-file", "--member", "--node", "--az", "--address", "--seal", "--kmip-address"),
    "hsm backup verify": ("--env-file", "--member"),
    **dict.fromkeys(("key replicate", "key set-primary"), ("--dry-run",)),
    "setup": (
        "--restore",
        "--region",
        "--shares-file",
        "--until",
        "--lose-later-keys",
        "--partial",
        "--trust-log",
        "--hidden-versions",
    ),
}
"""The same for release 0.5.0. These also give way to `ADDED_FLAGS`, which release 0.4.0 had."""
ADDED_IN_0_6: Final = {"audit query": ("--by-role", "--no-summaries"), "audit usage": ("--no-summaries",)}
"""The same for release 0.6.0."""

NEW_COMMANDS: Final = frozenset(
    {
        "audit summarise",
        "hsm device adopt",
        "hsm device test",
        "key accept-single-copy",
        "key take-back",
        "node list-tokens",
        "node revoke-token",
        "region compare",
        "region archive acknowledge",
        "region check-standby",
        "region switchover",
        "region custody",
        "region quorum new-key",
        "region quorum approve",
        "region quorum set",
        "region quorum off",
        "region quorum show",
        "region quorum collect",
        "region quorum recover",
        "hsm backup enable",
        "hsm backup off",
    }
)
"""The commands that were added after release 0.4.0. They accept no abbreviated flags, so a new flag breaks nothing."""
