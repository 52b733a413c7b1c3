"""Officers with their own keys, and backups, for an in-process HSM cluster."""

from functools import cache, partial

from cryptography.hazmat.primitives.asymmetric import ec

from keycluster.cluster.crypto.approvals import public_der, sign_approval
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.approvals import Approver, Quorum
from keycluster.cluster.wire.hsm import Spread
from keycluster.cluster.wire.hsm_custody import RECORD_NAME, SetQuorum, SetRecoveryKey
from keycluster.cluster.wire.hsm_facts import FactKind
from keycluster.cluster.wire.hsm_officer import ALL_ANSWERS
from keycluster.node.common.identity.recovery_key import derive_recovery_key
from keycluster.node.hsm.custody.backup_format import open_backup, read_backup
from keycluster.node.hsm.custody.recovery_key import generate_recovery_key
from keycluster.officer import Officer
from keycluster.officer.backup_client import confirm_backup, fetch_backup
from keycluster.officer.link import OfficerHooks
from keycluster.officer.restore import RestorePlan, restore_cluster
from keycluster.officer.rotation import begin_rotation, continue_rotation, plan_rotation

SHARED_KEY = derive_recovery_key(bytes(range(32)))
"""The key that the custodians' shares reconstruct."""
NEXT_SHARED_KEY = derive_recovery_key(bytes(range(1, 33)))
"""The same after a rotation."""


@cache
def key_of(name):
    return ec.generate_private_key(ec.SECP256R1())


def quorum_of(threshold, *names, **settings):
    return Quorum(threshold, tuple(Approver(name, public_der(key_of(name).public_key())) for name in names), **settings)


def approvals_by(request, *names):
    return tuple(sign_approval(request, key_of(name)) for name in names)


def officer_with(cluster, *names, asked=None):
    """Returns an officer's client whose requests these officers approve. They are appended to `asked`."""

    async def collect(request):
        if asked is not None:
            asked.append(request)
        return approvals_by(request, *names)

    return Officer(cluster.tenant, cluster.members, environment=cluster.environment, hooks=OfficerHooks(collect))


async def send(officer, request):
    async with officer.any_link() as link:
        return await link.ask(request, ALL_ANSWERS[type(request)])


async def require_two_of_three(cluster, **settings):
    request = SetQuorum(quorum_of(2, "alice", "bob", "carol", **settings))
    assert await send(officer_with(cluster, "alice", "bob"), request) == Spread()


async def set_recovery_key(officer, cluster, version=1):
    entropy = cluster.environment.entropy
    key = generate_recovery_key(cluster.tenant, SHARED_KEY.for_nodes, threshold=2, shares=3, entropy=entropy)
    await send(
        officer, SetRecoveryKey(cluster.tenant.signer.say(FactKind.RECOVERY_KEY, RECORD_NAME, key, version=version))
    )


async def begin(cluster, *, officer=None, remove=(), renewal_s=86_400, save=lambda _tenant: None):
    """Replaces the CA and the recovery key. The cluster's later clients get the new CA. Returns the officer."""
    officer, environment = officer or cluster.officer, cluster.environment
    plan = await plan_rotation(officer, remove=remove, now_s=environment.clock.wall() // SECOND)
    await begin_rotation(
        officer,
        plan,
        renewal_s=renewal_s,
        new_recovery_key=partial(
            generate_recovery_key, shared=NEXT_SHARED_KEY.for_nodes, threshold=2, shares=3, entropy=environment.entropy
        ),
        hand_out_shares=lambda: None,
        save=save,
        environment=environment,
    )
    cluster.tenant = officer.tenant
    return officer


async def rotate(cluster, patience_s=20, **how):
    """Runs a whole rotation, without its backup. Returns the members that missed it."""
    progress = await continue_rotation(
        await begin(cluster, **how), environment=cluster.environment, patience_s=patience_s
    )
    assert progress.is_complete, progress.waiting
    return list(progress.waiting)


async def back_up(cluster):
    """Takes and confirms a backup, as `hsm backup create` does. Returns the file's content."""
    content = (await fetch_backup(cluster.officer)).content
    assert not await confirm_backup(cluster.officer, read_backup(content).header)
    return content


def opened_backup(cluster, content):
    file = read_backup(content)
    key = SHARED_KEY if file.recovery_key.file_public_key == SHARED_KEY.for_nodes.public_key else NEXT_SHARED_KEY
    return open_backup(file, key, entropy=cluster.environment.entropy)


async def lose_and_restore(cluster, content, name="restored", **plan):
    """Stops all members, and starts a restored one as member 0."""
    for place in list(cluster.running):
        await cluster.stop(place)
    backup = opened_backup(cluster, content)
    config = cluster.config("a", name)
    report = await restore_cluster(config, RestorePlan(backup, **plan), environment=cluster.environment)
    cluster.members[:], cluster.configs[:] = [report.member], [config]
    await cluster.start(0)
    await cluster.until_all_serve()
    return report
