"""The parts of `setup --restore`: opens the source, takes over the lost region's settings, and lists the next steps."""

import argparse
import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

from keycluster.cli.backup.archive_access import scratch_directory
from keycluster.cli.backup.destinations import SUFFIX
from keycluster.cli.backup.sources import Source, open_source
from keycluster.cli.common import bucket_options
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.common.questions import Dialogue
from keycluster.cli.common.trail_files import ARCHIVE_PREFIX, BUCKET_SCHEME, TRAIL_PREFIX, parse_source
from keycluster.cli.region.setup.plan import Plan, merged_config
from keycluster.cli.region.setup.service import Users
from keycluster.cluster.environment import Environment
from keycluster.cluster.schema.records import StateReader
from keycluster.node.common.daemon.users import as_editor
from keycluster.node.common.settings.values import BUCKET_URL
from keycluster.node.common.system.variables import FILE_NAME, has_credentials, overridden
from keycluster.node.kms.startup.files import check_certificate
from keycluster.node.kms.startup.findings import NextStart
from keycluster.node.kms.startup.stores import check_stores
from keycluster.node.kms.upkeep.backup.own_keys import cycle_text, find_key
from keycluster.node.kms.upkeep.membership.shared_settings import FormerSettings


@contextmanager
def source_of(options: argparse.Namespace, users: Users, output: Output, environment: Environment) -> Iterator[Source]:
    """Opens the source as the node's user, who gets a copy of a backup file. Use the result within `users.as_node`."""
    place, opened = parse_source(options.restore), ExitStack()
    try:
        if isinstance(place, Path):
            place = place.absolute()
            if users.node != users.operator and not place.is_dir():
                place = _copy_for_node(place, users, opened)
        with users.as_node():
            source = opened.enter_context(
                open_source(place, options, output, region=options.region, environment=environment)
            )
        yield source
    finally:
        with users.as_node():
            opened.close()


def _copy_for_node(path: Path, users: Users, opened: ExitStack) -> Path:
    with as_editor(path):  # That user could replace it with a link to one of root's files.
        original = path.open("rb")
    with original, users.as_node():
        copy = opened.enter_context(scratch_directory()) / path.name
        with copy.open("xb") as file:
            shutil.copyfileobj(original, file)
    return copy


def with_former_settings(plan: Plan, former: FormerSettings, options: argparse.Namespace, dialogue: Dialogue) -> Plan:
    """Gives a new configuration the lost region's settings, except those that options give. Raises CommandFailed."""
    if plan.new_text is None:
        return plan
    tables = dict(former.tables)
    archive = tables.get("archive", {}).get("objects", "")
    if options.no_bucket:
        tables.pop("archive", None)
    elif not former.is_complete and BUCKET_URL.fullmatch(archive) and archive.endswith(f"/{ARCHIVE_PREFIX}"):
        tables["audit"] = {"objects": archive.removesuffix(ARCHIVE_PREFIX) + TRAIL_PREFIX}  # As `setup` lays it out.
    config, text = merged_config(plan.own_table, tables, options)
    variables = plan.variables
    # The address at which an archive was just read stays, even if that is AWS's, which needs no variable.
    if config.has_bucket and not options.restore.startswith(BUCKET_SCHEME):
        variables = overridden(former.variables, variables)
    if config.has_bucket and not has_credentials(variables):
        variables = bucket_options.collect_variables(variables, options, dialogue, region={})
    return replace(plan, config=config, new_text=text, variables=variables)


def store_problems(plan: Plan, config_file: Path, state: StateReader) -> list[str]:
    """Tests the stores and the certificate. Raises CommandFailed only if a key in `state` would encrypt the archive."""

    def refuse_own(key: str) -> bool:
        if find_key(state, key) is not None:
            raise CommandFailed(cycle_text("the new archive", key), hint="or restore with --no-bucket")
        return False

    start = NextStart(
        config=plan.config, config_file=config_file, variables=plan.variables, writes_probe=True, is_own_key=refuse_own
    )
    stores = (
        f"{finding.text}. Repair the store, or correct {config_file} and restart the node"
        for finding in check_stores(start)
    )
    return [*stores, *(finding.text for finding in check_certificate(start))]


def former_trail(source: str, former: FormerSettings | None) -> str:
    """Returns the place of the lost region's trail, or a placeholder. `former` is unknown to a repeated command."""
    tables = {} if former is None else former.tables
    trail, archive = (tables.get(name, {}).get("objects", "") for name in ("audit", "archive"))
    is_beside_archive = trail.removesuffix(TRAIL_PREFIX) == archive.removesuffix(ARCHIVE_PREFIX) or not trail
    if source.startswith(BUCKET_SCHEME) and not source.endswith(SUFFIX) and is_beside_archive:
        bucket = re.sub(rf"(?<!/)/{ARCHIVE_PREFIX}(/.*)?$", "", source)  # It may be a copy of the former bucket.
        return bucket.rstrip("/")
    return str(trail or "PLACE")


def remaining_steps(config_file: Path, endpoints: Path, trail: str) -> list[str]:
    confirm = ["keycluster", "region", "confirm-restore", "--trail", trail]
    if BUCKET_URL.fullmatch(trail):
        confirm += ["--env-file", str(file) if (file := config_file.with_name(FILE_NAME)).exists() else "FILE"]
    return [
        f"export KEYCLUSTER_ENDPOINTS={shlex.quote(str(endpoints))}",
        f"list the writes after the recovery point: {shlex.join(confirm)}",
        "if they are genuine, add --replay --accept-unsigned. Until then, applications' access keys are rejected",
        "if the clock is right, let deletions resume: keycluster region confirm-time",
        "for each further machine: `keycluster node create-token --az AZ`, and there `keycluster setup --join`",
        "keycluster endpoints update. If the nodes' addresses are new, also update the load balancer and the clients",
        "keycluster doctor",
        f"move {endpoints} and {endpoints.with_suffix('.ca.pem').name} off this machine",
    ]
