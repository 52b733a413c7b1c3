"""Sends every field of every supported KMS, IAM and STS request to a real region with boto3.

A valid value has its documented effect, or gets a specific error if the feature is unavailable. An invalid value,
derived from botocore's model, is rejected as malformed. botocore parses all responses and errors without dropping
anything.

For KMS, each operation's effect is also checked, and each modelled error is provoked or has a reason why it can't
occur. The last test prints the table. The custom key store's tests depend on each other.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

import pytest
from botocore import UNSIGNED, xform_name

from keycluster.cluster.schema.operation import Service
from keycluster.cluster.schema.operations import OPERATIONS
from tests.support.identity_machine import trust_policy
from tests.support.node.kms.serving.api.query_values import VALUES
from tests.support.policy_region import allow
from tests.support.region import errors_in_process
from tests.support.region.botocore_model import check_answer, illegal
from tests.support.region.callers import ROOT, Callers
from tests.support.region.dev_region import DevRegion
from tests.support.region.done_work import LINKED, STORIES, Story
from tests.support.region.legal_calls import KMS, CallScene, Members, answer
from tests.support.region.legal_identity_calls import IDENTITIES
from tests.support.region.legal_kind_calls import KINDS
from tests.support.region.modelled_errors import (
    BY_RULE,
    MODEL,
    PAIRS,
    RULES,
    Pair,
    errors_of_a_store,
    why_not,
)

MALFORMED = {
    Service.KMS: {"ValidationException", "SerializationException"},
    Service.IAM: {"ValidationError", "MalformedInput"},
    Service.STS: {"ValidationError", "MalformedInput"},
}
VALID_IN_FORMS = (("boolean", "perhaps"), ("string", 7))
"""Values of the wrong type that botocore converts to valid ones when it writes a form."""

CALLS = {**KMS, **KINDS, **IDENTITIES}

# Results collected by the tests so far.
members_tried: dict[str, int] = {}
working: set[str] = set()
at_region: set[Pair] = set()
in_process: set[Pair] = set()


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    running = DevRegion(
        tmp_path_factory.mktemp("region") / "region", "--nodes", "1", "--hsm", "2", "--regions", f"us-east-1,{LINKED}"
    )
    try:
        yield running.start()
    finally:
        running.stop()


@pytest.fixture(scope="module")
def scene(region: DevRegion) -> CallScene:
    callers = Callers(region)
    admin = callers.user("admin", allow("*"))
    clients = {service.value: admin.boto3(service, parameter_validation=False) for service in MALFORMED}
    clients["stranger"] = admin.boto3("sts", parameter_validation=False, signature_version=UNSIGNED)
    for client in clients.values():
        client.meta.events.register("after-call", check_answer)
    return CallScene(
        region,
        clients,
        role=callers.make_role("nightly", trust_policy({"AWS": ROOT})),
        web_role=callers.web_role("pod"),
        token=callers.identity_token(),
    )


def test_every_operation_has_its_calls() -> None:
    """Covers every operation that AWS also has."""
    assert set(CALLS) == {name for name, operation in OPERATIONS.items() if operation.service in MALFORMED}
    assert {*KMS, *KINDS} == set(MODEL.operation_names)


@pytest.mark.parametrize("name", CALLS)
def test_each_member_has_a_legal_and_an_illegal_value(scene: CallScene, name: str) -> None:
    """The invalid values are sent first. If they changed anything, the valid ones would fail."""
    operation = OPERATIONS[name]
    client = scene.clients[operation.service if operation.is_signed else "stranger"]
    call = getattr(client, xform_name(operation.title))
    members = client.meta.service_model.operation_model(operation.title).input_shape.members
    calls = CALLS[name](scene)
    not_offered = {member for member in members if xform_name(member) in operation.refused}
    assert set().union(*(given for given, _ in calls)) | not_offered == set(members)
    for member, shape in members.items():
        given = next((given for given, _ in calls if member in given), calls[0][0])
        if operation.service is Service.KMS or (shape.type_name, illegal(shape)) not in VALID_IN_FORMS:
            code = answer(call, {**given, member: illegal(shape)})
            assert code in MALFORMED[operation.service], (member, illegal(shape))
        if member in not_offered:
            assert answer(call, {**given, member: VALUES[shape.name][0]}) == "ValidationError", member
    for given, code in calls:
        assert answer(call, given) == code, given
    members_tried[name] = len(members)


@pytest.mark.parametrize("story", STORIES, ids=lambda story: story.__name__)
def test_operations_do_their_work(scene: CallScene, story: Story) -> None:
    """A story counts only for operations that have succeeded in it."""
    succeeded = set()

    def note(http_response: Any, model: Any, **_: Any) -> None:
        if http_response.status_code == 200:
            succeeded.add(model.name)

    scene.kms.meta.events.register("after-call", note)
    try:
        story(scene)
    finally:
        scene.kms.meta.events.unregister("after-call", note)
    assert set(STORIES[story]) <= succeeded
    working.update(STORIES[story])


@pytest.mark.parametrize(("operation", "code"), BY_RULE)
def test_modelled_error_is_provoked(scene: CallScene, operation: str, code: str) -> None:
    """boto3 raises the class that programs catch."""
    request = RULES[code](scene, operation)
    with pytest.raises(getattr(scene.kms.exceptions, code)):
        scene.ask(operation, **request)
    at_region.add((operation, code))


def modelled(answers: Iterable[Pair]) -> set[Pair]:
    pairs = set(answers)
    assert pairs <= set(PAIRS)
    return pairs


def test_store_refuses_by_modelled_errors_in_each_of_its_states(scene: CallScene) -> None:
    at_region.update(modelled(errors_of_a_store(scene)))


def test_time_and_many_clusters_bring_modelled_errors() -> None:
    in_process.update(modelled(errors_in_process.a_day_later()), modelled(errors_in_process.with_many_clusters()))


def test_failing_node_answers_by_modelled_errors(scene: CallScene) -> None:
    """The requests are valid. Their keys belong to another region, but the node fails before it notices."""
    requests: dict[str, Members] = {name: CALLS[name](scene)[0][0] for name in MODEL.operation_names}
    for failure in (errors_in_process.cut_off, errors_in_process.with_a_bug):
        in_process.update(modelled(failure(requests)))


def test_nothing_is_left_out(request: pytest.FixtureRequest) -> None:
    """The counts match botocore's models, and no error that is listed as impossible was provoked."""
    chosen = {item.originalname for item in request.session.items if item.path == request.path}
    if request.config.option.keyword or chosen != {name for name in globals() if name.startswith("test_")}:
        pytest.skip("counts what all other tests of the file have shown")
    provoked, marked = at_region | in_process, {pair for pair in PAIRS if why_not(*pair)}
    print_table(provoked, marked)
    assert set(members_tried) == set(CALLS)
    assert working == set(MODEL.operation_names)
    assert set(PAIRS) - provoked == marked
    assert len(PAIRS) == 410


def print_table(provoked: set[Pair], marked: set[Pair]) -> None:
    names = MODEL.operation_names
    print(f"\n{'operation':<36} works members errors provoked can't be")
    for name in names:
        errors, seen, not_seen = (sum(of == name for of, _ in pairs) for pairs in (PAIRS, provoked, marked))
        works = "yes" if name in working else "no"
        print(f"{name:<36} {works:>5} {members_tried.get(name, 0):>7} {errors:>6} {seen:>8} {not_seen:>8}")
    for reason, count in Counter(why_not(*pair) for pair in sorted(marked)).most_common():
        print(f"{count:>3} can't be: {reason}")
    answered = [name for name in names if name in members_tried]
    print(
        f"KMS: {len(answered)} of {len(names)} operations answer, {len(working)} do their work\n"
        f"{sum(map(members_tried.get, answered))} members, each with a legal and an illegal value; "
        f"with IAM and STS {sum(members_tried.values())} of {len(members_tried)} operations\n"
        f"{len(PAIRS)} pairs of operation and error: {len(at_region)} provoked at a real region, "
        f"{len(in_process - at_region)} in process, {len(marked)} can't be\n"
        f"{len({code for _, code in provoked})} of {len(MODEL.error_shapes)} errors provoked"
    )
