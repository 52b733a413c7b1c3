"""`keycluster hsm init`, `join` and `renew`: create members of an HSM cluster, and renew their certificates."""

import argparse

from keycluster.cli.common.hsm_setup import new_password
from keycluster.cli.common.hsm_tenant import (
    PASSPHRASE_QUESTION,
    REGIONS_TEXT,
    report_change,
    run_officer,
    unlock_tenant,
    with_officer,
)
from keycluster.cli.common.installation import start_command
from keycluster.cli.common.output import CommandFailed, Output, failing_on, when
from keycluster.cli.common.secret_delivery import check_stdout, revoked_unless_delivered, uninterrupted
from keycluster.cli.common.secret_input import read_secret, read_secret_variants
from keycluster.cli.common.secret_places import check_new_node
from keycluster.cli.hsm.member_files import generate_files
from keycluster.cluster.environment import Environment
from keycluster.cluster.wire.hsm import KMS_USER
from keycluster.node.common.hsm_protocol.link_client import HsmMember
from keycluster.node.common.identity.pki import expiry_of
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.common.system.environment import real_environment
from keycluster.node.hsm.config import HsmConfig, load_hsm_config
from keycluster.node.hsm.state.secrets import TokenPins
from keycluster.node.hsm.tenant import (
    KnownCluster,
    Tenant,
    has_tenant,
    new_tenant,
    read_known,
    write_ca,
    write_known,
    write_tenant,
)
from keycluster.officer import Officer
from keycluster.officer.ceremony import Renewal, found_cluster, join_cluster, renew_member


def member_config(options: argparse.Namespace) -> HsmConfig:
    with failing_on(ConfigError):
        return load_hsm_config(options.config)


def new_member_config(options: argparse.Namespace) -> HsmConfig:
    """Like `member_config`, for a command that may enrol the member's seals."""
    check_new_node(config := member_config(options))
    return config


def token_pins(options: argparse.Namespace) -> TokenPins | None:
    files = getattr(options, "so_pin_file", None), getattr(options, "user_pin_file", None)
    if files == (None, None):
        return None
    if None in files:
        raise CommandFailed("--so-pin-file and --user-pin-file are needed together", status=2)
    return TokenPins(*(read_secret(file, "PIN").encode() for file in files))


def init(options: argparse.Namespace, output: Output) -> None:
    """Creates an HSM cluster's first member. Raises CommandFailed.

    Also creates the cluster's CA in the directory given by --tenant, unless one is already there.
    """
    check_stdout()
    generate_files(options, output)
    config, pins, environment = new_member_config(options), token_pins(options), real_environment()
    folder, disk = options.tenant, environment.disk
    is_new = not has_tenant(folder, disk=disk)
    passphrases = read_secret_variants(options.passphrase_file, PASSPHRASE_QUESTION, confirm=is_new)
    password = new_password(environment.entropy)

    async def act() -> tuple[Tenant, HsmMember]:
        if is_new:
            tenant = new_tenant(entropy=environment.entropy, now=environment.clock.wall())
            write_tenant(folder, tenant, passphrases[0].encode(), disk=disk, entropy=environment.entropy)
        tenant = unlock_tenant(folder, passphrases, disk=disk)
        if read_known(folder, disk=disk).members:
            raise CommandFailed(f"{folder} has a cluster already", hint="`keycluster hsm join` adds a member")
        write_ca(folder, tenant, disk=disk)
        return tenant, await found_cluster(config, tenant, password=password, environment=environment, pins=pins)

    tenant, member = run_officer(act)

    async def revoke() -> None:
        await found_cluster(config, tenant, password=new_password(environment.entropy), environment=environment)

    with uninterrupted():
        what, again = f"the password of {KMS_USER}", "run `keycluster hsm init` again: it sets a new password"
        with revoked_unless_delivered(what, lambda: run_officer(revoke), by_hand=again):
            output.result(
                {"ClusterId": tenant.cluster_id, "Node": member.node, "User": KMS_USER, "Password": password},
                lines=[
                    f"cluster {tenant.cluster_id} is created; its first member is {member.node}",
                    f"password of {KMS_USER}: {password} (it is shown nowhere else)",
                    f"start the node: {start_command(options.config, 'hsm')}",
                    "then add a member in another AZ: keys can't be created until there is one",
                ],
            )
        # Last, because until then `init` can be repeated and sets a new password.
        write_known(folder, KnownCluster(tenant.cluster_id, (member,)), disk=disk)


def join(options: argparse.Namespace, output: Output) -> None:
    """Adds the HSM node that --config describes to the cluster. Raises CommandFailed."""
    generate_files(options, output)
    config, pins = new_member_config(options), token_pins(options)

    async def act(officer: Officer, _known: KnownCluster, environment: Environment) -> HsmMember:
        await officer.learn_members()
        return await join_cluster(config, officer, environment=environment, pins=pins)

    member = with_officer(options, act)
    output.result(
        {"Node": member.node, "Az": member.az},
        lines=[
            f"{member.node} is a member",
            f"start the node: {start_command(options.config, 'hsm')}",
            REGIONS_TEXT,
        ],
    )


def renew(options: argparse.Namespace, output: Output) -> int:
    """Renews an HSM node's certificate, and announces its address if that has changed. Raises CommandFailed.

    Returns exit status 1 if another member hasn't acknowledged the node's new address.
    """
    config, pins = member_config(options), token_pins(options)

    async def act(officer: Officer, _known: KnownCluster, environment: Environment) -> Renewal:
        return await renew_member(config, officer, environment=environment, pins=pins)

    renewal = with_officer(options, act)
    expires = expiry_of(renewal.certificate)
    lines = [
        f"{config.node} has a new certificate, valid until {when(expires)}",
        f"start the node: {start_command(options.config, 'hsm')}",
        f"if its link's address has changed: {REGIONS_TEXT}",
    ]
    return report_change(output, {"Node": config.node, "Expires": expires}, lines, renewal.missing)
