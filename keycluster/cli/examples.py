"""The examples in the help of the most used commands."""

from typing import Final

_ARGUMENTS: Final = {
    "dev": ["--dir demo"],
    "setup": [
        "--new-region on-prem-1 --az room-a --seal tang:http://tang.example.net --bucket s3://kms",
        "--join --seal tang:http://tang.example.net",
        "--restore s3://kms --az room-a --seal tang:http://tang.example.net",
    ],
    "status": ["--dir demo", "--endpoints operator.json --json"],
    "doctor": ["--endpoints operator.json", "--ignore zones --json"],
    "env": ["--dir demo"],
    "console": ["--endpoints operator.json --login-link"],
    "config check": ["node.toml"],
    "node run": ["--config node.toml"],
    "node create-token": ["--az room-b"],
    "node join": ["--config node.toml --token-file token.txt"],
    "node remove": ["n3"],
    "region init": ["--config node.toml --endpoints operator.json"],
    "region restore": ["region.backup --config node.toml --endpoints operator.json"],
    "backup create": ["region.backup", "--to s3://backups --every 24 --keep 14"],
    "backup verify": ["region.backup --decrypt"],
    "key create": ["--alias alias/app", "--alias alias/releases --spec ECC_NIST_P256"],
    "key list": ["--tag team=billing --long"],
    "key describe": ["alias/app"],
    "key put-policy": ["alias/app policy.json --preview"],
    "key rotate": ["alias/app"],
    "key schedule-deletion": ["alias/app --days 7"],
    "key take-back": ["s3://kms", "s3://kms 1234abcd-12ab-34cd-56ef-1234567890ab"],
    "alias create": ["alias/app 1234abcd-12ab-34cd-56ef-1234567890ab"],
    "data encrypt": ["--key alias/app --context tenant=acme --in secret.txt"],
    "data decrypt": ["--context tenant=acme --in secret.b64"],
    "data encrypt-file": ["--key alias/app dump.sql dump.sql.enc"],
    "data decrypt-file": ["dump.sql.enc dump.sql"],
    "data sign": ["--key alias/releases --in app.tar --out app.sig"],
    "data verify": ["--key alias/releases --in app.tar --signature app.sig"],
    "iam user create": ["alice"],
    "iam policy put": ["use-app --user alice --allow kms:Encrypt,kms:Decrypt --on alias/app"],
    "iam access-key create": ["--user alice --save alice.json"],
    "grant create": ["alias/app user/alice --allow Decrypt"],
    "audit query": [
        "--key alias/orders --operation Decrypt --since 7d --by-caller",
        "demo/objects --since 24h --refused",
    ],
    "audit verify": ["s3://trail --head head.json"],
}


def examples_of(command: str) -> list[str]:
    """Returns whole command lines for a command such as `key create`."""
    return [f"keycluster {command} {arguments}" for arguments in _ARGUMENTS.get(command, ())]
