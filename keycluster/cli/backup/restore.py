"""`keycluster region restore`, and the report that `setup --restore` shares with it."""

import argparse
import sys
from collections.abc import Iterator
from typing import Any

from keycluster.cli.backup.sources import open_source
from keycluster.cli.common.bootstrap import begin_region
from keycluster.cli.common.environment_file import use_bucket_variables
from keycluster.cli.common.installation import start_command
from keycluster.cli.common.node_setup import config_and_environment
from keycluster.cli.common.output import Output, printable, when
from keycluster.cli.common.recovery_shares import ask_for_recovery_key
from keycluster.cli.common.secret_places import check_new_node
from keycluster.cli.common.trail_files import parse_source
from keycluster.cluster.environment import Bucket
from keycluster.cluster.types import SECOND, AccountId
from keycluster.node.common.daemon.service_variables import default_file
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from keycluster.node.kms.upkeep.membership.restoring import RestoredRegion, restore_region
from keycluster.node.kms.upkeep.membership.shared_settings import FormerSettings


def restore(options: argparse.Namespace, output: Output) -> None:
    config, environment = config_and_environment(options)
    check_new_node(config)
    place, account = parse_source(options.backup), AccountId(options.account)
    if isinstance(place, Bucket):
        use_bucket_variables(default_file(options.config))
    restored: list[RestoredRegion] = []  # Empty if an interrupted run has already created the node.

    def make(key: AccessKeySecret) -> RestoredRegion:
        with source.opened(ask_for_recovery_key(options.shares_file, source.recovery_key)) as backup:
            restored.append(restore_region(config, backup, account=account, access_key=key, environment=environment))
        return restored[0]

    with open_source(place, options, output, region=config.region, environment=environment) as source:
        begin_region(config, make, account=account, endpoints=options.endpoints, environment=environment)
    result: dict[str, Any] = {"Region": config.region, "Node": config.node, "Endpoints": str(options.endpoints)}
    lines, warnings = [f"region {config.region} is restored; its first node is {config.node}"], list[str]()
    for region in restored:
        result |= point_fields(region)
        lines += point_lines(region)
        warnings += settings_warnings(region.former, config)
        if (address := region.former.public_address) is not None:
            warnings.append(f"the region had the public address {address.url}: `region address set` sets it again")
    lines += [
        f"addresses and the operator's access key: {options.endpoints} (keep it safe: it is shown nowhere else)",
        f"start the node: {start_command(options.config)}",
        "all other access keys are rejected until you run `keycluster region confirm-restore --trail PLACE --replay`: "
        "see docs/incidents/restore.md",
    ]
    output.result(result | {"Warnings": warnings}, lines=lines)
    for warning in () if output.json else warnings:
        print(f"warning: {printable(warning)}", file=sys.stderr)


def point_fields(region: RestoredRegion) -> dict[str, Any]:
    """Returns the recovery point for --json."""
    change, digest = region.last_change / SECOND, region.last_digest / SECOND or None
    return {"LastChange": change, "LastIndex": region.last_index, "LastDigest": digest}


def point_lines(region: RestoredRegion) -> Iterator[str]:
    yield f"it contains no writes after {when(region.last_change / SECOND)}"
    if region.last_digest:
        yield f"its newest audit digest ended at {when(region.last_digest / SECOND)}"


def settings_warnings(former: FormerSettings, config: NodeConfig) -> Iterator[str]:
    """Names the former region's settings that the restored node doesn't have."""
    if missing := list(former.missing_from(config)):
        yield f"the region had settings that this node's configuration lacks: {'; '.join(missing)}"
    if not former.is_complete:
        yield "the region didn't record its [aws], [audit] and [timing] settings, such as its proxies: check them"
