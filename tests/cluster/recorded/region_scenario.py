"""Generates a log of random archive, rollback, clock, settings and key commands, in the newest region version.

Some commands are void. The release's own tests apply most of these in whole nodes, which `short_logs.py` doesn't see.
"""

import random
from typing import Any, Final

from keycluster.cluster.raft.decisions import encode_decision
from keycluster.cluster.raft.messages import Entry, EntryKind, encode_version
from keycluster.cluster.schema.audit.spools import ReportDelivery
from keycluster.cluster.schema.commands import CommandBody, encode_command, stamp
from keycluster.cluster.schema.declaration import SentBy
from keycluster.cluster.schema.keys.rotation import RotateKeyOnDemand
from keycluster.cluster.schema.operations import COMMANDS
from keycluster.cluster.schema.region import archive
from keycluster.cluster.schema.region.clock import ConfirmTime, CorrectTime, Tick
from keycluster.cluster.schema.region.public_address import DeletePublicAddress, SetPublicAddress
from keycluster.cluster.schema.region.restore import NoteRollback
from keycluster.cluster.schema.region.settings import RecordSettings, SettingsRecord
from keycluster.cluster.versions import FIRST, KNOWN
from tests.cluster.recorded.recording import Step
from tests.cluster.recorded.scenario import DAY_S, HASH, Story, found, on_a_key
from tests.support.key_machine import FOUNDING

COMMAND_COUNT: Final = 1_000
URLS: Final = ("https://kms.example.net", "https://[2001:db8::1]:8443", "http://kms.example.net", "https://a/b", "")


class RegionStory(Story):
    def __init__(self) -> None:
        super().__init__()
        self.random = random.Random(1)
        found(self)
        self.keys = [self.create_key().key_id]

    def pick(self, *values: Any) -> Any:
        return self.random.choice(values)

    def archive_command(self) -> CommandBody:
        """Returns a command that usually continues the archive's chain, and is sometimes outdated."""
        stored, index = archive.load_archive(self.state), len(self.entries)
        epoch = self.pick(0, *[stored.epoch if stored else 0] * 5)
        end_id, end = (stored.chain.end_id, stored.chain.end) if stored and stored.chain else ("", 0)
        name, last = f"{index:016x}", max(end + 1, index - self.pick(0, 3, 20))
        snapshot = archive.ArchivedSnapshot(name, self.pick(last, last, 1), self.time, self.pick(0, end))
        segment = archive.ArchivedSegment(name, end_id, end + self.pick(1, 1, 1, 2), last)
        configure = archive.ConfigureArchive(
            epoch,
            place=f"s3://{self.pick(*'aaaaab')}/archive",
            is_strict=self.pick(True, False),
            keep_days=self.pick(14, 14, 7),
            timeline=self.pick(*"aaaaab"),
            discards_chain=self.random.random() < 0.1,
        )
        usual = (configure, archive.RecordArchivedSnapshot(epoch, snapshot), archive.RecordArchivedSegment(segment))
        return self.pick(*usual * 5, archive.ReleaseKeyMaterial(), archive.StopArchive())

    def key_command(self) -> CommandBody:
        key = self.pick(*self.keys[-3:])
        return self.pick(RotateKeyOnDemand(key, self.next_backing_key()), self.pick(*on_a_key(self, key)))

    def clock_command(self) -> CommandBody:
        jump_s = self.pick(0, 0, 0, 0, 40 * DAY_S, -40 * DAY_S)
        self.pass_time(jump_s or self.pick(1, 600, DAY_S), running=not jump_s)
        return self.pick(Tick(), Tick(), ConfirmTime(), CorrectTime(self.time))

    def address_command(self) -> CommandBody:
        address = SetPublicAddress(self.pick(*URLS), self.pick("", "", "not PEM"), self.pick(True, False))
        return self.pick(address, address, DeletePublicAddress())

    def fork_command(self) -> CommandBody:
        fork = archive.NoteFork(self.pick(*"aab"), self.pick(0, len(self.entries)))
        return self.pick(fork, fork, archive.AcknowledgeFork())

    def report_command(self) -> CommandBody:
        node, until = self.pick(*[FOUNDING.member.node] * 3, "absent"), self.pick(self.time, self.time * 2, 1, -1)
        settings = SettingsRecord("{}", (("AWS_ENDPOINT_URL_S3", self.pick(*URLS)),))
        return self.pick(ReportDelivery(node, until, 0, 300, self.pick(True, False)), RecordSettings(settings))

    def append(self, kind: EntryKind, payload: bytes) -> int:
        """Appends an entry without applying it, and returns its index."""
        self.entries.append(Entry(self.term, len(self.entries) + 1, kind, payload))
        return len(self.entries)

    def step(self) -> None:
        if self.random.random() < 0.04:
            self.keys.append(self.create_key().key_id)
        rarer = self.clock_command, self.address_command, self.fork_command, self.report_command
        body = self.pick(*[self.archive_command, self.key_command] * 3, *rarer)()
        is_internal = COMMANDS[type(body)].sent_by is SentBy.REGION
        caller = self.pick(*[self.region_speaks if is_internal else self.caller] * 15, self.other)
        if self.region.version < KNOWN.newest or self.random.random() < 0.97:
            self.apply(body, caller=caller)
            return
        command = encode_command(body, caller, params_hash=HASH)
        void = self.append(EntryKind.COMMAND, stamp(command, self.time, self.running_ns))
        self.regions(Tick())
        self.append(EntryKind.DECISION, encode_decision(void, is_void=True))
        self.append(EntryKind.DECISION, encode_decision(void + 1, is_void=False))


def write_region_log() -> list[Step]:
    """The log begins in the first version, so that it also has the refusals of commands that are too new."""
    story = RegionStory()
    for version in range(FIRST, KNOWN.newest):
        for _ in range(COMMAND_COUNT // 10):
            story.step()
        story.apply_payload(encode_version(version + 1), EntryKind.VERSION)
    for _ in range(COMMAND_COUNT):
        story.step()
    for _ in range(COMMAND_COUNT // 20):  # These come last, because a rollback locks the story's callers out.
        index = len(story.entries)
        rollback = NoteRollback(story.pick(*"aab"), index - 1, story.time, index + 5)
        for body in (story.archive_command(), rollback, story.fork_command()):
            story.apply(body, caller=story.region_speaks)
        story.apply(story.key_command())
    return story.steps()
