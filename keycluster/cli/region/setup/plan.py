"""Collects all that `setup` needs from its options, the terminal and the region. It changes nothing."""

import argparse
import ipaddress
import socket
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import partial
from pathlib import Path
from typing import Any, Final

import trio

from keycluster.cli.common import bucket_options
from keycluster.cli.common.installation import DATA
from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.questions import Dialogue
from keycluster.cli.common.seal_options import FORMS, Seals, read_seals
from keycluster.cli.common.trail_files import ARCHIVE_PREFIX, TRAIL_PREFIX
from keycluster.cli.region.join_tokens import read_token
from keycluster.cli.region.setup.certificates import read_ca_file
from keycluster.cli.region.setup.config_text import config_text
from keycluster.cluster.environment import Bucket, Environment
from keycluster.cluster.region_names import REGION_NAME, REGION_NAME_RULE
from keycluster.cluster.schema.region.public_address import host_and_port
from keycluster.node.common.settings.addresses import join_address, split_address
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.common.settings.values import BUCKET_URL, NAME, NAME_TEXT, check_name
from keycluster.node.kms.config import ARCHIVE_DAYS_DEFAULT, NodeConfig, config_of
from keycluster.node.kms.upkeep.membership.admission import TOKEN_REFUSED, token_mismatch
from keycluster.node.kms.upkeep.membership.join_messages import Preview
from keycluster.node.kms.upkeep.membership.join_token import JoinToken, JoinTokenMalformed, parse_join_token
from keycluster.node.kms.upkeep.membership.joining import JoinFailed, preview_region
from keycluster.node.kms.upkeep.membership.shared_settings import read_shared_settings

PORTS: Final = {"peer": 7801, "native": 7802, "aws": 7803}
METRICS_PORT: Final = 7900
DRAIN_SECONDS: Final = 5
"""Longer than the 2 s in which the generated HAProxy configuration notices a stopping node."""


class Goal(Enum):
    CREATE = "create"
    JOIN = "join"
    PREPARE = "prepare"
    RESTORE = "restore"


@dataclass(frozen=True, slots=True)
class Plan:
    """A node that doesn't exist yet."""

    goal: Goal
    config: NodeConfig
    new_text: str | None = None
    """The configuration to write, or None if it exists."""
    seals: Seals = field(default_factory=Seals)
    variables: dict[str, str] = field(default_factory=dict, repr=False)
    """The service's environment."""
    token: JoinToken | None = None
    peer_addresses: tuple[str, ...] = ()
    public_address: str | None = None
    ca_certificates: str = ""
    """The CAs that verify the public address, in PEM."""
    own_table: dict[str, Any] = field(default_factory=dict)
    """The settings of a new configuration that are this node's alone."""


def make_plan(
    options: argparse.Namespace,
    existing: NodeConfig | None,
    stored: dict[str, str] | None,
    dialogue: Dialogue,
    environment: Environment,
) -> Plan:
    """Raises CommandFailed.

    `existing` and `stored` are the configuration and the variables of an earlier attempt, or the operator's own.
    """
    # Options on the command line show that the operator knows them, so then only required settings are asked for.
    is_guided = dialogue.can_ask and not (options.new_region or options.join or options.prepare or options.restore)
    goal = _goal(options, existing, dialogue)
    options.join = goal is Goal.JOIN
    token = _token(options) if goal is Goal.JOIN else None
    if existing is not None:
        plan, preview = Plan(goal, existing), None
    else:
        if is_guided and options.host is None:
            question = "Name or address at which other machines reach this one"
            options.host = dialogue.ask(question, option="--host", default=socket.getfqdn(), check=_check_host)
        options.host = options.host or socket.getfqdn()
        preview = None if token is None else _preview(options, token, environment)
        plan = _new_plan(options, goal, preview, dialogue, is_guided=is_guided)
    if is_guided and goal is Goal.CREATE and options.public_address is None:
        question = "URL of the load balancer or DNS name for all nodes (empty for none yet)"
        answer = dialogue.ask(question, option="", default="", check=lambda url: host_and_port(_as_url(url)))
        options.public_address = _as_url(answer) or None
    return replace(
        plan,
        variables=_variables(options, plan, stored, preview, dialogue),
        token=token,
        peer_addresses=() if preview is None else preview.peer_addresses,
        public_address=options.public_address,
        ca_certificates="" if options.ca_file is None else read_ca_file(options.ca_file),
    )


def contradictions(options: argparse.Namespace, config: NodeConfig, seal_tables: object) -> Iterator[str]:
    """Yields the options that ask for something else than an existing configuration has.

    `seal_tables` is the value of `seal` in its file.
    """
    stores = _stores(options)
    archive = None if config.archive is None else config.archive.objects
    certificate = config.balancing.certificate
    for option, wanted, found in (
        ("--new-region", options.new_region, config.region),
        ("--prepare", options.prepare, config.region),
        ("--region", options.region, config.region),
        ("--node", options.node, config.node),
        ("--az", options.az, config.az),
        ("--host", options.host, split_address(config.peer.advertised)[0]),
        ("--listen", options.listen, split_address(config.peer.listen)[0]),
        ("--data", options.data and options.data.absolute(), config.data),
        ("--bucket", stores.get("audit"), str(config.audit.objects)),
        ("--archive" if options.archive else "--bucket", stores.get("archive"), str(archive)),
        ("--proxy", tuple(options.proxies), config.balancing.proxies),
        (
            "--certificate",
            options.certificate and options.certificate.absolute(),
            certificate and certificate.certificate,
        ),
        (
            "--private-key",
            options.private_key and options.private_key.absolute(),
            certificate and certificate.private_key,
        ),
    ):
        if wanted and wanted != found:
            yield option
    if options.no_bucket and isinstance(config.audit.objects, Bucket):
        yield "--no-bucket"
    tables = seal_tables if isinstance(seal_tables, list) else [seal_tables]
    if options.seals and _seals(options.seals).tables != tables:
        yield "--seal"


def given_key_files(options: argparse.Namespace) -> list[Path]:
    """Returns the key files to which --seal gives an absolute path."""
    paths = [Path(str(table.get("path"))) for table in _seals(options.seals).tables if table.get("kind") == "key-file"]
    return [path for path in paths if path.is_absolute()]


def join_failure(error: JoinFailed) -> CommandFailed:
    hint = "a join token admits one node, within an hour: issue another with `keycluster node create-token`"
    return CommandFailed(str(error), hint=hint if TOKEN_REFUSED in str(error) else None)


def _goal(options: argparse.Namespace, existing: NodeConfig | None, dialogue: Dialogue) -> Goal:
    """A region is never created by default: a second one of the same name would split its users."""
    if options.restore:
        return Goal.RESTORE
    if options.new_region or options.prepare or options.join:
        return Goal.CREATE if options.new_region else Goal.PREPARE if options.prepare else Goal.JOIN
    region = "a region" if existing is None else f"region {existing.region}"

    def check(answer: str) -> None:
        if answer not in (Goal.CREATE.value, Goal.JOIN.value):
            raise ValueError("type create or join")

    return Goal(
        dialogue.ask(f"Create {region}, or join it? (create/join)", option="--new-region or --join", check=check)
    )


def _token(options: argparse.Namespace) -> JoinToken:
    try:
        return parse_join_token(read_token(options.token_file))
    except JoinTokenMalformed as error:
        raise CommandFailed(str(error)) from None


def _preview(options: argparse.Namespace, token: JoinToken, environment: Environment) -> Preview:
    node = _node_name(options)
    try:
        check_name("--node", node, NAME, NAME_TEXT)
        preview = trio.run(partial(preview_region, token, node=node, environment=environment))
    except ConfigError as error:
        raise CommandFailed(str(error), status=2) from None
    except JoinFailed as error:
        raise join_failure(error) from None
    if options.node not in (None, preview.node):
        raise CommandFailed(f"a node {node} is or was a member, and names are never reused", hint="omit --node")
    az = options.az or preview.az
    if mismatch := token_mismatch(token_az=preview.az, token_role=preview.role, az=az, role=preview.role):
        raise CommandFailed(mismatch)
    return preview


def _new_plan(
    options: argparse.Namespace, goal: Goal, preview: Preview | None, dialogue: Dialogue, *, is_guided: bool
) -> Plan:
    if preview is None:
        table = _first_node(options, dialogue, is_guided=is_guided)
    else:
        dialogue.tell(f"the join token admits a {preview.role.value} to region {preview.region}, in AZ {preview.az}")
        table = {"region": preview.region, "node": preview.node, "az": preview.az, "role": preview.role.value}
    if not options.seals:
        question = f"Seals, separated by spaces ({FORMS})"
        options.seals = dialogue.ask(question, option="--seal", check=lambda text: read_seals(text.split())).split()
    seals = _seals(options.seals)
    table |= {"data": str((options.data or DATA).absolute()), "seal": seals.tables, **_listeners(options)}
    try:
        inherited = {} if preview is None else read_shared_settings(preview.settings)
    except ValueError as error:
        raise CommandFailed(str(error), status=2) from None
    _check_archive(options, inherited.get("archive", {}).get("objects"))
    return Plan(goal, *merged_config(table, inherited, options), seals, own_table=table)


def merged_config(
    own: dict[str, Any], inherited: dict[str, Any], options: argparse.Namespace
) -> tuple[NodeConfig, str]:
    """Returns a configuration and its text: the node's own settings, the region's, and above both the options."""
    table = dict(own)
    for settings in (inherited, _chosen_settings(options)):
        for name, value in settings.items():
            table[name] = table.get(name, {}) | value if isinstance(value, dict) else value
    if options.no_bucket:
        table.pop("audit", None)
    elif options.bucket:  # Retention is only for a directory.
        table["audit"] = {name: value for name, value in table["audit"].items() if not name.startswith("keep_")}
    try:
        return config_of(table, folder=options.config.absolute().parent), config_text(table)
    except (ConfigError, ValueError) as error:
        raise CommandFailed(str(error), status=2) from None


def _check_archive(options: argparse.Namespace, archive: str | None) -> None:
    """Compares a joining node's options with the region's archive. Raises CommandFailed."""
    if archive is None:
        return
    if options.no_bucket and BUCKET_URL.fullmatch(archive):
        raise CommandFailed(f"--no-bucket: the region's archive is in {archive}, and every node needs it", status=2)
    if _stores(options).get("archive", archive) != archive:
        # Whenever this node led, it would move the archive, and a restore from the usual place would lack later keys.
        raise CommandFailed(f"--archive differs from the region's archive {archive}", hint="omit --archive", status=2)


def _first_node(options: argparse.Namespace, dialogue: Dialogue, *, is_guided: bool) -> dict[str, Any]:
    """Asks for the settings that later nodes copy, and returns the top-level ones."""
    region = options.new_region or options.prepare or options.region
    region = region or dialogue.ask(
        "Name of the region, as in on-prem-1",
        option="--new-region",
        check=lambda name: check_name("region", name, REGION_NAME, REGION_NAME_RULE),
    )
    az = options.az or dialogue.ask(
        "This machine's AZ (its room or building)",
        option="--az",
        check=lambda name: check_name("az", name, NAME, NAME_TEXT),
    )
    if options.bucket is None and not options.no_bucket and not options.restore:
        question = "Bucket for the audit trail and the archive, as s3://BUCKET"
        options.bucket = dialogue.ask(question, option="--bucket or --no-bucket", check=_check_bucket)
    if is_guided and options.bucket and options.s3_url is None:
        options.s3_url = dialogue.ask("URL of the bucket's server (empty for AWS)", option="", default="") or None
    if is_guided and not options.proxies:
        question = "IP addresses of load balancers that send the PROXY protocol, separated by spaces (empty for none)"
        answer = dialogue.ask(
            question, option="", default="", check=lambda text: [*map(ipaddress.ip_network, text.split())]
        )
        options.proxies = answer.split()
    return {"region": region, "node": _node_name(options), "az": az, "role": "voter"}


def _listeners(options: argparse.Namespace) -> dict[str, Any]:
    listen = options.listen or ("::" if ":" in options.host else "0.0.0.0")  # noqa: S104  # Every port has TLS.
    tables: dict[str, Any] = {
        name: {"listen": join_address(listen, port), "advertised": join_address(options.host, port)}
        for name, port in PORTS.items()
    }
    tables["aws"] |= {"tls": True, "drain_seconds": DRAIN_SECONDS}
    return tables | {"metrics": {"listen": join_address(listen, METRICS_PORT), "tls": True}}


def _chosen_settings(options: argparse.Namespace) -> dict[str, Any]:
    """Returns the shared settings that options give. They override those of the region that the node joins."""
    aws: dict[str, Any] = {"proxies": options.proxies} if options.proxies else {}
    if options.certificate is not None:
        aws |= {"certificate": str(options.certificate.absolute()), "private_key": str(options.private_key.absolute())}
    tables: dict[str, Any] = {name: {"objects": url} for name, url in _stores(options).items()}
    if "archive" in tables and not options.join and not options.restore:
        tables["archive"]["keep_days"] = ARCHIVE_DAYS_DEFAULT
    return {"aws": aws} | tables


def _stores(options: argparse.Namespace) -> dict[str, str]:
    """Returns the URLs that options give for `audit` and `archive`."""
    for option, url in (("--bucket", options.bucket), ("--archive", options.archive)):
        if url is not None and not BUCKET_URL.fullmatch(url):
            raise CommandFailed(f"{option}: write s3://BUCKET or s3://BUCKET/PREFIX", status=2)
    if options.archive and options.no_bucket:
        raise CommandFailed("--archive contradicts --no-bucket", status=2)
    bucket = options.bucket and options.bucket.rstrip("/")
    stores = {"audit": f"{bucket}/{TRAIL_PREFIX}"} if bucket else {}
    if bucket and not options.join:  # A joining node takes the region's archive, which may be in another bucket.
        stores["archive"] = f"{bucket}/{ARCHIVE_PREFIX}"
    return stores | ({"archive": options.archive.rstrip("/")} if options.archive else {})


def _variables(
    options: argparse.Namespace, plan: Plan, stored: dict[str, str] | None, preview: Preview | None, dialogue: Dialogue
) -> dict[str, str]:
    if not plan.config.has_bucket:
        return bucket_options.with_options(stored or {}, options)
    if plan.new_text is None and stored is not None:
        return bucket_options.resume_variables(stored, options, dialogue)
    region = {} if preview is None else dict(preview.variables)
    return bucket_options.collect_variables(stored or {}, options, dialogue, region=region)


def _seals(specifications: list[str]) -> Seals:
    try:
        return read_seals(specifications)
    except ValueError as error:
        raise CommandFailed(f"--seal: {error}", status=2) from None


def _node_name(options: argparse.Namespace) -> str:
    host: str = options.host
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return options.node or host.partition(".")[0]
    return options.node or socket.gethostname().partition(".")[0]


def _as_url(text: str) -> str:
    return text.lower().removesuffix("/")


def _check_host(host: str) -> None:
    split_address(join_address(host, 1))


def _check_bucket(url: str) -> None:
    if not BUCKET_URL.fullmatch(url):
        raise ValueError("write s3://BUCKET or s3://BUCKET/PREFIX")
