"""The leader's rotation steps against `apply`, with real secrets: their timing, and the effect of stale commands."""

import pytest
from msgspec.structs import replace

from keycluster.cluster.consensus.peer_messages import DomainKeysAsk
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.crypto.token import TokenInvalid, generation_of, open_backing_key
from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.audit.digests import CreateDigestKey
from keycluster.cluster.schema.records import Record, Table
from keycluster.cluster.schema.region.access_keys import CreateAccessKey
from keycluster.cluster.schema.region.backups import load_recovery_key
from keycluster.cluster.schema.region.members import AdmitMember, BeginRemoveMember, MemberRole, RegisterHybridKey
from keycluster.cluster.schema.region.rotation import (
    FORMER_AUTHORITIES_MAX,
    GENERATIONS_MAX,
    RenewAuthorities,
    RetireDomainKey,
    RotateDomainKey,
    load_authority,
    load_generations,
    load_rotation,
    load_wrap,
)
from keycluster.cluster.state_machine.sealed_rows import SEALED_FIELDS, STEP_ROWS, token_meta
from keycluster.cluster.types import SECOND
from keycluster.cluster.versions import KNOWN
from keycluster.node.common.identity import pki
from keycluster.node.common.identity.recovery_key import derive_recovery_key
from keycluster.node.common.seals.sealing import wrap_info
from keycluster.node.common.system.environment import RealEntropy
from keycluster.node.kms.upkeep.identity.backing_keys import new_backing_key
from keycluster.node.kms.upkeep.identity.certificates import seal_authority
from keycluster.node.kms.upkeep.identity.recovery_wraps import (
    open_authentication_key,
    open_generations,
    seal_recovery_key,
)
from keycluster.node.kms.upkeep.membership.token_issue import new_join_token
from keycluster.node.kms.upkeep.rotation.exchange import DomainKeyExchange
from keycluster.node.kms.upkeep.rotation.steps import next_command
from tests.support.context_on_memory import ACCOUNT, REGION
from tests.support.key_machine import FOUNDING, KeyMachine, key_id_of, new_access_key, new_member
from tests.support.key_material import material_of
from tests.support.kinds_region import KindsRegion

ENTROPY = RealEntropy()
PAIR = ENTROPY.new_wrap_key_pair(hybrid=True)
RECOVERY = derive_recovery_key(b"\1" * 32)
DAY_S = 24 * 3600


class Leader(KeyMachine):
    def __init__(self) -> None:
        super().__init__(founded=False)
        self.keyring = Keyring(REGION, {1: b"\7" * 32}, 1)
        made = (pki.new_authority(name, REGION, entropy=ENTROPY, now=self.time) for name in pki.AuthorityName)
        self.own(replace(FOUNDING, authorities=tuple(seal_authority(one, self.keyring, ENTROPY) for one in made)))
        self.apply_payload(encode_version(KNOWN.newest), EntryKind.VERSION)

    def own(self, body) -> None:
        self.ok(body, caller=self.region_speaks)
        number = self.region.generation
        if number not in self.keyring:
            wrapped = load_wrap(self.state, number, "node-a").wrapped
            self.keyring.add(number, ENTROPY.unwrap(wrapped, key_pair=PAIR, info=wrap_info(REGION, number, "node-a")))
            self.keyring.newest = number

    def next(self):
        return next_command(self.state, now=self.time, keyring=self.keyring, entropy=ENTROPY)

    def work(self) -> None:
        while (command := self.next()) is not None:
            self.own(command)

    def new_key(self, number):
        key_id = key_id_of(number)
        backing = new_backing_key(
            keyring=self.keyring, generation=self.keyring.newest, entropy=ENTROPY, account=ACCOUNT, key_id=key_id
        )
        return self.new_create_key(key_id=key_id, backing=backing)

    def material(self, number):
        key = self.key(key_id_of(number))
        return open_backing_key(self.keyring, key.current.token, token_meta(key, key.current.id))

    def token(self):
        return new_join_token(role=MemberRole.LEARNER, az="b", keyring=self.keyring, entropy=ENTROPY)

    def admit(self, node) -> None:
        self.ok(token := self.token())
        self.own(AdmitMember(token.token_id, new_member(node, "b", MemberRole.LEARNER), KNOWN.newest))
        self.own(RegisterHybridKey(node, PAIR.public, self.region.generation))

    def set_recovery_key(self) -> None:
        self.ok(
            seal_recovery_key(
                RECOVERY.for_nodes, self.keyring.export(), replaces=b"", keyring=self.keyring, entropy=ENTROPY
            )
        )

    @property
    def in_use(self):
        return [generation.number for generation in load_generations(self.state)]


@pytest.fixture
def leader() -> Leader:
    made = Leader()
    made.own(RegisterHybridKey("node-a", PAIR.public))
    return made


def test_every_sealed_field_of_any_record_is_sealed_anew() -> None:
    """A new secret in the state must be listed, or it is lost when its generation is retired."""
    records = [of for of in Record.__subclasses__() if of.__module__.startswith("keycluster.cluster")]
    sealed = {(of, name) for of in records for name in of.__struct_fields__ if name.endswith("_sealed")}
    assert sealed == {(fields.record, name) for fields in SEALED_FIELDS.values() for name in fields.names}


def test_after_90_days_all_moves_to_a_generation_that_the_recovery_key_opens(leader) -> None:
    leader.set_recovery_key()
    numbers = range(2 * STEP_ROWS + 1)
    for number in numbers:
        leader.ok(leader.new_key(number))
    before = [leader.material(number) for number in numbers]
    for seconds, in_use in ((90 * DAY_S - 1, [1]), (1, [1, 2]), (599, [1, 2]), (1, [2])):
        leader.pass_time(seconds)
        leader.work()
        assert leader.in_use == in_use
    record = load_recovery_key(leader.state)
    leader.keyring = Keyring(REGION, dict(open_generations(record, RECOVERY, region=REGION, entropy=ENTROPY)), 2)
    assert leader.keyring.generations == (2,)
    assert [leader.material(number) for number in numbers] == before
    assert open_authentication_key(record, leader.keyring) == RECOVERY.authentication_key


def test_private_keys_and_import_tokens_outlive_their_generation(leader) -> None:
    region = KindsRegion(leader)
    region.context.keyring = leader.keyring
    made, imported = region.key("RSA_2048"), region.key("ECC_NIST_P256", origin="EXTERNAL")
    parameters = region.parameters(imported)
    leader.ok(RotateDomainKey())
    leader.work()
    leader.keyring.drop_below(2)
    region.context.clear()
    region.put(imported, material_of("ECC_NIST_P256"), parameters)
    for key, algorithm in ((made, "RSASSA_PSS_SHA_256"), (imported, "ECDSA_SHA_256")):
        asked = {"key_id": key, "message": b"x", "signing_algorithm": algorithm}
        assert region.ask("Verify", signature=region.ask("Sign", **asked).signature, **asked).signature_valid


def test_nothing_new_is_taken_under_the_old_generation(leader) -> None:
    old = leader.token().secret_sealed
    access_key = replace(new_access_key("AKIALATE000000000000", ACCOUNT), secret_sealed=old)
    late = [leader.new_key(1), leader.token(), CreateAccessKey(access_key)]
    leader.ok(RotateDomainKey())
    leader.work()
    assert {leader.code(body) for body in late} == {"KMSInternalException"}
    for body in (CreateDigestKey(b"public", old), RegisterHybridKey("node-a", PAIR.public, 1)):
        assert leader.code(body, caller=leader.region_speaks) == "KMSInternalException"


def test_generation_is_not_retired_while_a_secret_was_left_out(leader) -> None:
    leader.ok(leader.new_key(1))
    leader.ok(RotateDomainKey())
    leader.own(leader.next())
    whole = leader.next()
    leader.own(replace(whole, secrets=whole.secrets[1:]))
    assert leader.code(RetireDomainKey(1), caller=leader.region_speaks) == "ConflictException"
    leader.own(whole)
    leader.own(RetireDomainKey(1))
    assert leader.code(RetireDomainKey(2), caller=leader.region_speaks) == "ConflictException"


def test_secret_that_does_not_open_is_not_skipped(leader) -> None:
    leader.create_key()
    leader.ok(RotateDomainKey())
    with pytest.raises(TokenInvalid):
        leader.work()
    assert load_rotation(leader.state).resealed is not None


@pytest.mark.parametrize(
    "meanwhile",
    [
        lambda one: one.ok(BeginRemoveMember("b")),
        lambda one: one.admit("c"),
        Leader.set_recovery_key,
        Leader.work,
    ],
    ids=["removal", "admission", "recovery key", "another leader's generation"],
)
def test_generation_for_other_recipients_is_refused(leader, meanwhile) -> None:
    leader.admit("b")
    leader.ok(RotateDomainKey())
    outdated = leader.next()
    meanwhile(leader)
    assert leader.code(outdated, caller=leader.region_speaks) == "ConflictException"


def test_generation_waits_for_a_voter_that_could_not_receive_it() -> None:
    leader = Leader()
    leader.ok(RotateDomainKey())
    assert leader.next() is None


def test_rotations_in_a_row_keep_generations_and_authorities_bounded(leader) -> None:
    for _ in range(FORMER_AUTHORITIES_MAX + 1):
        leader.ok(RotateDomainKey())
        leader.ok(RenewAuthorities(new_keys=True))
        leader.work()
    assert leader.in_use == [7, 8, 9, 10]
    assert len(leader.rows()[Table.WRAPS]) == GENERATIONS_MAX
    assert len(load_authority(leader.state, "peer").former) == FORMER_AUTHORITIES_MAX


@pytest.mark.parametrize("removed_before", [False, True])
def test_authorities_after_a_theft_are_under_a_generation_that_the_thief_lacks(leader, removed_before) -> None:
    leader.admit("b")
    leader.ok(RenewAuthorities(new_keys=True))
    too_early = leader.next()
    if removed_before:
        leader.ok(BeginRemoveMember("b"))
    leader.ok(BeginRemoveMember("b", stolen=True))
    assert Table.JOIN_TOKENS not in leader.rows()
    assert leader.code(too_early, caller=leader.region_speaks) == "ConflictException"
    leader.own(leader.next())
    assert load_wrap(leader.state, 2, "b") is None
    assert [generation_of(new.private_key_sealed) for new in leader.next().authorities] == [2, 2]


def test_authorities_are_extended_after_ten_years_and_keep_their_keys(leader) -> None:
    old = load_authority(leader.state, "client").certificate
    leader.pass_time(3649 * DAY_S)
    leader.work()
    assert load_authority(leader.state, "client").certificate == old
    leader.pass_time(2 * DAY_S)
    leader.work()
    new = load_authority(leader.state, "client").certificate
    assert pki.public_key_of(new) == pki.public_key_of(old)
    assert pki.expiry_of(new) == leader.time // SECOND + 7300 * DAY_S


def test_only_members_are_given_domain_keys_and_none_beyond_the_own_state(leader) -> None:
    given = {}
    exchange = DomainKeyExchange(
        keyring=leader.keyring, view=leader.state, sealed_file=None, entropy=ENTROPY, send=given.__setitem__
    )
    leader.admit("member")
    leader.admit("removed")
    leader.ok(BeginRemoveMember("removed"))
    leader.keyring.add(2, bytes(32))
    for node in ("member", "removed", "unknown"):
        exchange.answer(node, DomainKeysAsk((), PAIR.public))
    assert [list(dict(answer.wraps)) for answer in given.values()] == [[1], [], []]
