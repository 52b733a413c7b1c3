"""The officer's commands: members, users, keys and zeroisation."""

import argparse
import sys
from typing import Final

from keycluster.cli.common.hsm_setup import new_password
from keycluster.cli.common.hsm_tenant import (
    NOT_REACHED,
    REGIONS_TEXT,
    Details,
    OfficerSession,
    missing_members,
    report_change,
    report_outcome,
    require_all_members,
    unless_at,
    with_officer,
)
from keycluster.cli.common.output import CommandFailed, Output, printable, when
from keycluster.cli.common.secret_delivery import check_stdout, revoked_unless_delivered, uninterrupted
from keycluster.cli.common.secret_input import read_secret
from keycluster.cli.hsm.expiries import expiry_text
from keycluster.cli.hsm.kmip import client_details, shut_out
from keycluster.cluster.environment import Environment
from keycluster.cluster.types import SECOND, NodeId
from keycluster.cluster.wire.hsm import KEY_NAME_BYTES, DeleteKey, Spread
from keycluster.cluster.wire.hsm_facts import FactKind
from keycluster.cluster.wire.hsm_officer import DeleteUser, HsmStatus, KeyDescribed, SetPassword, UserStatus
from keycluster.node.hsm.tenant import KMIP_CLIENT, KnownCluster
from keycluster.officer import Officer, Outcome, Responses, read_status

REMOVED_DISK_TEXT: Final = (
    "its disk, or a copy of it, may still have the masking keys. If that may be in the wrong hands, run "
    "`keycluster hsm rotate`"
)
UNCONFIRMED_TEXT: Final = (
    "it may still be serving: run this again when it can be reached, or with --forget if it is gone"
)


def remove(options: argparse.Namespace, output: Output) -> int:
    """Removes a member from the HSM cluster. Returns exit status 1 if a member hasn't acknowledged that."""
    forget, lacking = getattr(options, "forget", False), list[str]()

    async def act(officer: Officer, _known: KnownCluster, _environment: Environment) -> Spread:
        force = getattr(options, "force", False)
        if forget and (officer.tenant.proposed is not None or officer.tenant.is_rotating):
            raise CommandFailed(
                "an unfinished rotation could give a forgotten member its keys: nothing was removed",
                hint="leave out --forget until `keycluster hsm rotate` has completed",
            )
        keeps_keys = getattr(options, "keep_keys", False)
        spread = await officer.remove(
            NodeId(options.node), force=force, keeps_keys=keeps_keys, progress=progress, report=report
        )
        if forget:
            officer.unconfirmed.pop(NodeId(options.node), None)
        return spread

    def progress(text: str) -> None:
        if not output.json:
            print(printable(text), file=sys.stderr, flush=True)

    def report(text: str) -> None:
        lacking.append(text)
        progress(text)

    spread = OfficerSession(options).run(act, settles=False)  # The member may be the only one with a rotation's CA.
    lines = [f"{options.node} is removed from the cluster", REGIONS_TEXT, REMOVED_DISK_TEXT]
    if options.node in spread.missing:
        lines.insert(1, "it didn't respond, so the cluster lacks anything that only it had")
        if not forget:
            lines.insert(2, UNCONFIRMED_TEXT)
    value = {"Node": options.node} | ({"Lacking": lacking} if lacking else {})
    return report_change(output, value, lines, spread.missing)


def zeroise(options: argparse.Namespace, output: Output) -> int:
    """Destroys all keys in the HSM cluster. Returns exit status 1 if a member may still have its keys."""

    async def act(officer: Officer, _known: KnownCluster, _environment: Environment) -> dict[NodeId, bool]:
        if officer.tenant.cluster_id != options.cluster:
            raise CommandFailed(f"this is {officer.tenant.cluster_id}, not {options.cluster}: nothing was done")
        return await officer.zeroise()

    ended = with_officer(options, act)
    left = [node for node, is_done in ended.items() if not is_done]
    lines = [f"{node}: {'still has its keys' if node in left else 'all keys are destroyed'}" for node in ended]
    if left:
        lines.append("run this again once those members are reachable, or destroy their disks and tokens")
    output.result({"Zeroised": [node for node in ended if node not in left], "Left": left}, lines=lines)
    return NOT_REACHED if left else 0


# Users.


def list_users(options: argparse.Namespace, output: Output) -> None:
    async def act(officer: Officer, _known: KnownCluster, _environment: Environment) -> Responses[HsmStatus]:
        return await officer.ask_living(read_status)

    responses = with_officer(options, act)
    found: dict[str, list[UserStatus]] = {}
    for answer in responses.received.values():
        for user in answer.users:
            found.setdefault(user.name, []).append(user)
    rows, values = [], []
    for name, of in sorted(found.items()):
        is_locked, clients = any(user.is_locked for user in of), sorted({user.client for user in of if user.client})
        expires_s = min((user.expires_s for user in of if user.expires_s is not None), default=None)
        expiry = "" if expires_s is None else expiry_text(expires_s)
        rows.append([name, "locked" if is_locked else "active", ", ".join(clients), expiry])
        values.append({"Name": name, "Locked": is_locked, "LoggedIn": clients, "Expires": expires_s})
    value = {"Users": values, "Missing": list(responses.missing)}
    output.table(["USER", "STATE", "LOGGED IN", "CERTIFICATE"], rows, value=value)
    require_all_members(responses.missing)


def set_user(options: argparse.Namespace, output: Output) -> int:
    """Sets an HSM user's password. Returns exit status 1 if a member hasn't acknowledged it."""
    given = None if options.password_file is None else read_secret(options.password_file, "Password")
    if given is None:
        check_stdout()
    session = OfficerSession(options)

    async def act(officer: Officer, _known: KnownCluster, environment: Environment) -> tuple[str, Outcome]:
        password = given or new_password(environment.entropy)
        return password, await officer.update(SetPassword(options.user, password))

    value, line = {"User": options.user}, f"{options.user} has a new password"
    notes = ["its revoked certificates stay revoked"] if options.user.startswith(KMIP_CLIENT) else []
    if given is not None:
        return report_outcome(output, value, [line, *notes], session.run(act)[1])
    with uninterrupted():
        password, outcome = session.run(act)
        again = f"run `keycluster hsm service-user set {options.user}` again"
        # Setting another password that nobody sees revokes this one.
        with revoked_unless_delivered(f"the new password of {options.user}", lambda: session.run(act), by_hand=again):
            lines = [f"{line}: {password} (it is shown nowhere else)", *notes]
            return report_outcome(output, {**value, "Password": password}, lines, outcome)


def delete_user(options: argparse.Namespace, output: Output) -> int:
    """Deletes an HSM user or KMIP client. Returns exit status 1 if a member hasn't acknowledged that."""
    if options.user.startswith(KMIP_CLIENT):
        return shut_out(options, output)

    async def act(officer: Officer, _known: KnownCluster, _environment: Environment) -> Outcome:
        return await officer.update(DeleteUser(options.user))

    return report_outcome(output, {"User": options.user}, [f"{options.user} is deleted"], with_officer(options, act))


# Keys.


def list_keys(options: argparse.Namespace, output: Output) -> None:
    """Lists the HSM cluster's keys, and how often each was used.

    The counts help to spot orphans: an abandoned KMS CreateKey call can leave a key in the HSMs that is never used.
    """

    async def act(officer: Officer, _known: KnownCluster, _environment: Environment) -> Responses[list[KeyDescribed]]:
        return await officer.ask_living(officer.keys)

    responses = with_officer(options, act)
    found: dict[bytes, list[KeyDescribed]] = {}
    for keys in responses.received.values():
        for key in keys:
            found.setdefault(key.key, []).append(key)
    rows, values = [], []
    for name, of in sorted(found.items()):
        made, encryptions = min(key.made_at for key in of) / SECOND, sum(key.encryptions for key in of)
        request_id = next((key.request_id.hex() for key in of if key.request_id), "")
        rows.append([name.hex(), when(made), request_id, f"{encryptions:,}" if encryptions else "never", str(len(of))])
        values.append(
            {"Key": name.hex(), "Made": made, "RequestId": request_id, "Encryptions": encryptions, "Members": len(of)}
        )
    output.table(
        ["KEY", "MADE", "FOR REQUEST", "ENCRYPTIONS, AT MOST", "MEMBERS"],
        rows,
        value={"Keys": values, "Missing": list(responses.missing)},
    )
    require_all_members(responses.missing)


def delete_key(options: argparse.Namespace, output: Output) -> int:
    """Deletes a key from the HSM cluster. Returns exit status 1 if a member hasn't acknowledged that."""
    try:
        name = bytes.fromhex(options.key)
    except ValueError:
        name = b""
    if len(name) != KEY_NAME_BYTES:
        raise CommandFailed(f"{options.key!r} is not a key name", hint="`keycluster hsm cluster-key list` shows them")

    async def act(officer: Officer, _known: KnownCluster, _environment: Environment) -> Outcome:
        # Check here that the key exists. Members accept any name, because a region may retry a deletion.
        responses = await officer.ask_living(officer.keys)
        if not any(key.key == name for keys in responses.received.values() for key in keys):
            records, _ = await officer.records()
            if records.get(FactKind.OBJECT_ATTRIBUTES, name) is not None:
                message = f"{options.key} is an application key or certificate"
                raise CommandFailed(message, hint="`keycluster hsm user delete-key` deletes it")
            if records.get(FactKind.KEY_DELETED, name) is None:  # A deletion that wasn't durable can be repeated.
                message = f"there is no key {options.key}{unless_at(responses.missing)}"
                raise CommandFailed(message, hint="`keycluster hsm cluster-key list` shows the keys")
        return await officer.update(DeleteKey(name))

    return report_outcome(output, {"Key": options.key}, [f"{options.key} is deleted"], with_officer(options, act))


# Details for dry runs.


def cluster_details(options: argparse.Namespace) -> Details:
    async def act(officer: Officer, _known: KnownCluster, _environment: Environment) -> str:
        if officer.tenant.cluster_id != options.cluster:
            raise CommandFailed(f"this is {officer.tenant.cluster_id}, not {options.cluster}")
        responses = await officer.ask_each(read_status)
        return f"members that respond: {', '.join(responses.received) or 'none'}; others: {len(responses.missing)}"

    return Details(with_officer(options, act))


def member_details(options: argparse.Namespace) -> Details:
    async def act(officer: Officer, _known: KnownCluster, _environment: Environment) -> str:
        silent = await officer.learn_members()
        states = {
            each.node: f"AZ {each.az}, {'no response' if each.node in silent else 'responds'}"
            for each in officer.members
        }
        if options.node not in (*states, *officer.member_records, *officer.unconfirmed):
            raise CommandFailed(f"{options.node} is not a member")
        own = states.pop(options.node, "removed already")
        return f"{own}; others: " + ("; ".join(f"{node} in {state}" for node, state in states.items()) or "none")

    return Details(with_officer(options, act))


def key_details(options: argparse.Namespace) -> Details:
    responses = with_officer(options, lambda officer, _known, _environment: officer.ask_living(officer.keys))
    found = [key for keys in responses.received.values() for key in keys if key.key.hex() == options.key.lower()]
    if not found:
        raise CommandFailed(f"there is no key {options.key}{unless_at(responses.missing)}")
    text = f"created {when(found[0].made_at / SECOND)}, at most {sum(key.encryptions for key in found):,} encryptions"
    return Details(text, missing_members(responses.missing))


def user_details(options: argparse.Namespace) -> Details:
    if options.user.startswith(KMIP_CLIENT):
        return client_details(options)
    responses = with_officer(options, lambda officer, _known, _environment: officer.ask_living(read_status))
    found = [user for status in responses.received.values() for user in status.users if user.name == options.user]
    if not found:
        raise CommandFailed(f"there is no user {options.user}{unless_at(responses.missing)}")
    text = f"logged in from: {', '.join(sorted({user.client for user in found if user.client})) or 'nowhere'}"
    return Details(text, missing_members(responses.missing))
