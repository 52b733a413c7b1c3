"""The examples in the help of the most used commands."""

from typing import Final

_OFFICER: Final = "--tenant tenant/"
_CRYPTO_USER: Final = "--credentials web.toml"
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
    "hsm init": [f"--config hsm.toml {_OFFICER} --node hsm-a --az a --address hsm-a.example.net:7400 --seal key-file"],
    "hsm join": [f"--config hsm.toml {_OFFICER} --node hsm-b --az b --address hsm-b.example.net:7400 --seal key-file"],
    "hsm run": ["--config hsm.toml"],
    "hsm renew": [f"--config hsm.toml {_OFFICER}"],
    "hsm status": [_OFFICER],
    "hsm remove": [f"hsm-a {_OFFICER}"],
    "hsm register": [f"{_OFFICER} --endpoints account.json"],
    "hsm log": [f"hsm-a {_OFFICER}"],
    "hsm probe": ["--module /usr/lib/softhsm/libsofthsm2.so"],
    "hsm device adopt": [f"payments-1 {_OFFICER}"],
    "hsm device test": ["payments-1 --config hsm.toml"],
    "hsm rotate": [f"{_OFFICER} --backup rotated.backup --shares 3/5"],
    "hsm restore": [f"hsm.backup --config hsm.toml {_OFFICER}"],
    "hsm backup new-key": [f"{_OFFICER} --shares 3/5"],
    "hsm backup create": [f"hsm.backup {_OFFICER}"],
    "hsm backup enable": [f"s3://vault/hsm {_OFFICER}"],
    "hsm backup verify": ["hsm.backup --decrypt"],
    "hsm user create": [f"web {_OFFICER}"],
    "hsm user credentials": [f"web {_OFFICER} --out web.toml"],
    "hsm key generate": [f"tls --type p-256 {_CRYPTO_USER}"],
    "hsm key list": [_CRYPTO_USER],
    "hsm key csr": [f"tls --subject-name CN=www.example.com --san www.example.com {_CRYPTO_USER}"],
    "hsm key sign": [f"releases --in app.tar --out app.sig {_CRYPTO_USER}"],
    "hsm key share": [f"releases ci {_CRYPTO_USER}"],
    "hsm pkcs11 setup": [_CRYPTO_USER],
    "hsm kmip-cert issue": [f"payments/db1 {_OFFICER} --out db1/"],
    "hsm kmip-key create": ["orders-1 --client db1/ --address hsm-a.example.net:5696"],
    "hsm quorum set": [
        f"{_OFFICER} --approvals inbox/ --threshold 2 --officer a=a.pub --officer b=b.pub --officer c=c.pub"
    ],
    "hsm quorum approve": ["inbox/5f0c2a9be417.request --key-file alice.key"],
    "key-store create": ["payments --cluster cluster-abcdefghijk --trust-anchor tenant/ca.pem"],
}


def examples_of(command: str) -> list[str]:
    """Returns whole command lines for a command such as `key create`."""
    return [f"keycluster {command} {arguments}" for arguments in _ARGUMENTS.get(command, ())]
