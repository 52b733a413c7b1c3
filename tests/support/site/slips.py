"""The drill's catalogue: operators' slips that leave a running site apparently well.

A model proposed the slips in `BLIND`. It had read only the installation guide and the unit, and not the checks.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass

from tests.support.site.site import CONFIG, ISSUE, Site, typed_shares

ENVIRONMENT = "/etc/keycluster/environment"
DROP_INS = "/etc/systemd/system/keycluster.service.d"
CERTIFICATE, KEY = "/etc/keycluster/fullchain.pem", "/etc/keycluster/privkey.pem"

Action = Callable[[Site], object]


@dataclass(frozen=True)
class Slip:
    apply: Action
    named: str = ""
    """A pattern for `CHECK: PROBLEM`. A finding that doesn't match it names something else."""
    unchecked: str = ""
    """The words with which the manual lists it as unchecked."""
    prepare: Action | None = None
    """A sound change of the site that the slip presupposes."""


def on_nodes(script: str) -> Action:
    return lambda site: site.on_nodes(script)


def on(host: str, script: str) -> Action:
    return lambda site: site[host].run(script)


def drop_in(line: str) -> str:
    return f"mkdir -p {DROP_INS}; echo '[Service]\n{line}' > {DROP_INS}/own.conf; systemctl daemon-reload"


def own_certificates(site: Site) -> None:
    site.on_nodes(
        f"""
        {ISSUE} -subj /CN=kms -addext subjectAltName=DNS:kms.example.net -keyout {KEY} -out {CERTIFICATE}
        chown keycluster {KEY}
        sed -i '/^\\[aws]/a certificate = "{CERTIFICATE}"\\nprivate_key = "{KEY}"' {CONFIG}
        systemctl restart keycluster
        """
    )
    site.desk.run("keycluster region address set https://kms.example.net --ca-file ca.crt")


def key_without(action: str, prefix: str = "") -> Action:
    """Gives the nodes an access key that is denied one action."""

    def apply(site: Site) -> None:
        allow = {"Effect": "Allow", "Action": "s3:*", "Resource": "arn:aws:s3:::*"}
        deny = {"Effect": "Deny", "Action": action, "Resource": f"arn:aws:s3:::kms/{prefix}*"}
        policy = json.dumps({"Version": "2012-10-17", "Statement": [allow, deny]})
        role = "--role-arn arn:aws:iam::123456789012:role/ignored --role-session-name nodes"
        key = json.loads(site.aws(f"sts assume-role {role} --policy '{policy}'"))["Credentials"]
        for machine in site.nodes:
            with machine.file(ENVIRONMENT).open("a") as file:
                file.write("AWS_ACCESS_KEY_ID={AccessKeyId}\nAWS_SECRET_ACCESS_KEY={SecretAccessKey}\n".format_map(key))
                file.write("AWS_SESSION_TOKEN={SessionToken}\n".format_map(key))

    return apply


def expire_bucket(site: Site) -> None:
    rules = {"Rules": [{"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 30}}]}
    site.aws(f"s3api put-bucket-lifecycle-configuration --bucket kms --lifecycle-configuration '{json.dumps(rules)}'")


def overwrite_snapshot(site: Site) -> None:
    name = next(word for word in site.aws("s3 ls --recursive s3://kms/archive").split() if word.endswith(".kcpart"))
    site.aws(f"s3 cp ca.crt s3://kms/{name}")


def rot_segment(site: Site) -> None:
    """MinIO keeps a small object at the end of its metadata file."""
    file = max(site["s3"].file("data/kms/archive").rglob("*.kcchanges/xl.meta"))
    file.write_bytes(file.read_bytes()[:-8] + bytes(8))


def encrypt_with_own_key(site: Site) -> None:
    """MinIO's built-in key gets the name of one of the region's, so the headers are those of a store that asks it."""
    key = site.desk.run("keycluster key create").strip()
    site["s3"].run(
        f"systemctl set-environment MINIO_KMS_SECRET_KEY={key}:$(openssl rand -base64 32); systemctl restart minio"
    )
    site.until_fit()
    rules = {"Rules": [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms", "KMSMasterKeyID": key}}]}
    site.aws(f"s3api put-bucket-encryption --bucket kms --server-side-encryption-configuration '{json.dumps(rules)}'")


def delete_wals(site: Site) -> None:
    site.on_nodes("find /var/lib/keycluster -name '*-wal' -delete")
    site.make_keys(5)


def keep_versions(site: Site) -> None:
    site.aws("s3api put-bucket-versioning --bucket kms --versioning-configuration Status=Enabled")


def file_other_shares(site: Site) -> None:
    rehearsal = "keycluster setup --new-region on-prem-1 --az room-a --seal key-file --no-bucket"
    rehearsal += " --accept-risk seal-on-data-disk"
    site.shares = typed_shares(site.add("d").run(rehearsal, typed=[("written down: ", "yes")]))
    site.lose("d")


def track_connections(site: Site) -> None:
    """A stateful firewall that allows everything, so that the open connections survive a stricter one."""
    site.on_nodes("nft 'table inet old { chain input { type filter hook input priority 1; ct state new accept; }; }'")


FIREWALL = """
echo 'table inet filter {
    chain input {
        type filter hook input priority 0; policy drop;
        iif lo accept
        ct state established,related accept
        tcp dport {22, 7802, 7803, 7900} accept
    }
}' > /etc/nftables.conf
systemctl enable nftables
"""
DISK_BY_HAND = """
systemctl stop keycluster; cp -a /var/lib/keycluster moved
mount -t tmpfs -o size=8G disk /var/lib/keycluster; cp -a moved/. /var/lib/keycluster; systemctl start keycluster
"""
NO_SEAL = "restart: THE REGION COULD NOT RESTART: no seal works"

BLIND = {
    "service disabled": Slip(on_nodes("systemctl disable keycluster"), "restart: .*isn't enabled"),
    "old Tang keys deleted": Slip(
        on("kms", "/usr/libexec/tangd-rotate-keys -d /var/lib/tang; rm /var/lib/tang/.*.jwk"), NO_SEAL
    ),
    "Tang disabled": Slip(on("kms", "systemctl disable tangd.socket"), unchecked="whether Tang, DNS"),
    "curl removed": Slip(on_nodes("apt-get purge --yes curl"), NO_SEAL),
    "credentials owned by root": Slip(
        on_nodes(f"umask 077; cp {ENVIRONMENT} new; mv new {ENVIRONMENT}"), "restart: .*belongs to root"
    ),
    "private key overwritten": Slip(
        on_nodes(f"openssl req -new -newkey rsa:2048 -nodes -keyout {KEY} -out kms.csr -subj /CN=kms.example.net"),
        "certificates: .*is not the key of",
        prepare=own_certificates,
    ),
    "certificate in a home directory": Slip(
        on_nodes(f"install -D -m 644 {CERTIFICATE} /home/deploy/kms.pem; ln -sf /home/deploy/kms.pem {CERTIFICATE}"),
        f"certificates: .*{CERTIFICATE}",
        prepare=own_certificates,
    ),
    "stale fstab entry": Slip(
        on_nodes("mkdir /srv/new; echo '/srv/new /var/lib/keycluster none bind 0 0' >> /etc/fstab"),
        "restart: .*/etc/fstab",
    ),
    "drop-in names a deleted directory": Slip(
        on_nodes(drop_in("ReadWritePaths=/srv/kms-audit")), "restart: .*can't start without /srv/kms-audit"
    ),
    "saved firewall rules": Slip(on_nodes(FIREWALL), unchecked="firewall rules"),
    "Tang renamed": Slip(on_nodes("sed -i s/tang.example/nbde.example/ /etc/hosts"), NO_SEAL),
    "expiry rule": Slip(expire_bucket, unchecked="a lifecycle rule that expires the archive"),
    "bucket key can't read": Slip(key_without("s3:GetObject"), "backups: .*AccessDenied"),
    "wrong shares in the safe": Slip(file_other_shares, unchecked="whether the custodians have the right shares"),
}
INFORMED = {
    "credentials with export and comments": Slip(on_nodes(f"sed -i -E 's/^AWS.*/export & # rotated/' {ENVIRONMENT}")),
    "bucket key can't delete": Slip(key_without("s3:DeleteObject")),
    "bucket key can't write the archive": Slip(key_without("s3:PutObject", "archive/"), "backups: .*s3:PutObject"),
    "mistyped secret": Slip(on("b", f"echo AWS_SECRET_ACCESS_KEY=typo >> {ENVIRONMENT}"), "trail: .*SignatureDoesNot"),
    "environment file deleted": Slip(on_nodes(f"rm {ENVIRONMENT}"), "restart: .*needs AWS_ACCESS_KEY_ID"),
    "TLS debugging left on": Slip(on_nodes(f"echo SSLKEYLOGFILE=/tmp/k >> {ENVIRONMENT}"), "restart: .*SSLKEYLOGFILE"),
    "company CA removed": Slip(
        on_nodes("rm /usr/local/share/ca-certificates/ca.crt; update-ca-certificates --fresh"), "backups: .*unknown CA"
    ),
    "log deleted to free space": Slip(
        on("b", "rm /var/lib/keycluster/data/log/log.db"), "restart: .*log.db is missing"
    ),
    "write-ahead logs deleted": Slip(delete_wals),
    "launcher not executable": Slip(
        on("b", "chmod o-rx /usr/bin/keycluster"), "restart: .*/usr/bin/keycluster could not be started"
    ),
    "user deleted": Slip(on("b", "userdel --force keycluster || true"), unchecked="users, units or mounts"),
    "memory limit added": Slip(on_nodes(drop_in("MemoryMax=10M")), "restart: .*keycluster.service, which was edited"),
    "timing edited on one node": Slip(
        on("b", f"sed -i 's/^lease_ms.*/lease_ms = 2000/' {CONFIG}"), "restart: .*timing"
    ),
    "data disk mounted by hand": Slip(
        on("b", "rm /run/systemd/container" + DISK_BY_HAND), "restart: .*whether /var/lib/keycluster is mounted"
    ),
    "proxy misses a node": Slip(
        on("kms", "sed -i '/server c /d' /etc/haproxy/haproxy.cfg; systemctl restart haproxy"), "address: none of"
    ),
    "snapshot expired": Slip(
        lambda site: site.aws("s3 rm --recursive s3://kms/archive --exclude '*.kcchanges'"), "backups: .*are missing"
    ),
    "snapshot overwritten": Slip(overwrite_snapshot, "backups: .*are damaged"),
    "store's address overwritten": Slip(on_nodes(f"sed -i /ENDPOINT/d {ENVIRONMENT}"), "restart: .*lost AWS_ENDPOINT"),
    "databases replaced by copies": Slip(
        on("b", "cd /var/lib/keycluster/data; cp -a log new; mv log old; mv new log"), "restart: .*log.db is a copy"
    ),
    "segment rots": Slip(rot_segment, "backups: .*are damaged"),
    "bucket encrypted with the region's key": Slip(encrypt_with_own_key, "backups: .*own key"),
    "firewall rules loaded": Slip(
        on_nodes(FIREWALL + "nft -f /etc/nftables.conf"), "restart: .*a new connection to", prepare=track_connections
    ),
    "library removed": Slip(
        on("b", "rm -r /usr/lib/keycluster/current/lib/*/site-packages/cryptography"),
        "restart: .*installed program fails",
    ),
    "versioning turned on": Slip(keep_versions),
    "archive hidden by delete markers": Slip(
        lambda site: site.aws("s3 rm --recursive s3://kms/archive"), "backups: .*are missing", prepare=keep_versions
    ),
}
SLIPS = BLIND | INFORMED
