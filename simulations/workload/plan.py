"""The mix of steps for one seed's clients. Each seed omits some steps and makes others far more frequent.

This is swarm testing (Groce et al., ISSTA 2012). A uniform mix never fills a queue with one kind of call, and so misses
the bugs that need that.
"""

import random
from dataclasses import dataclass
from typing import Final

CLIENTS_MIN, CLIENTS_MAX = 3, 12
RATES_PER_S: Final = (5.0, 10.0, 20.0, 20.0, 40.0)
HIGH_RATES_PER_S: Final = (80.0, 120.0)
HIGH_RATE_CHANCE: Final = 0.02
"""Chance that a run uses a high call rate. It is low because such a run takes as long as several others."""
IN_FLIGHT_AT_HIGH_RATES: Final = 64
"""The most concurrent steps per client at a high call rate: enough for many calls to wait together while there is no
leader."""
ACCOUNTS: Final = (1, 2, 2, 2, 3)
CROWD_CHANCE: Final = 0.1
WITHOUT_IDS: Final = (0.0, 0.5, 1.0)
GREED_CHANCE: Final = 0.3
LEFT_OUT_CHANCE: Final = 0.25
STRENGTHS: Final = (0.3, 1.0, 1.0, 3.0)

STEPS: Final[dict[str, float]] = {
    # The data plane: half of all calls
    "encrypt": 8.0,
    "generate_data_key": 4.0,
    "generate_data_key_without_plaintext": 1.0,
    "decrypt": 10.0,
    "decrypt_wrongly": 2.0,
    "re_encrypt": 2.0,
    "envelope": 1.0,
    "generate_random": 0.2,
    # Writes
    "create_key": 1.0,
    "disable_key": 3.0,
    "enable_key": 5.0,
    "schedule_deletion": 0.7,
    "cancel_deletion": 1.5,
    "update_description": 1.5,
    "create_alias": 2.0,
    "update_alias": 2.0,
    "delete_alias": 1.0,
    "tag": 1.5,
    "untag": 1.0,
    "put_policy": 0.7,
    "enable_rotation": 0.8,
    "disable_rotation": 0.5,
    "rotate_on_demand": 1.0,
    # Control-plane reads
    "describe": 5.0,
    "list_keys": 0.7,
    "list_aliases": 1.0,
    "list_tags": 1.5,
    "get_policy": 1.0,
    "get_rotation_status": 1.0,
    "list_rotations": 1.0,
    # Steps with several calls
    "change_and_look": 6.0,
    "repeat": 2.0,
    "twins": 1.0,
    "misuse_id": 0.5,
    "access_key": 0.6,
    "trespass": 2.0,
    "crowd": 0.1,
    "key_store": 3.0,
    "right": 4.0,
    "service": 3.0,
    "key_kind": 3.0,
}
"""The default weight of each step."""

KEY_STORE: Final = "key_store"
"""The step for accounts with a custom key store. It isn't part of the random mix of steps, so it doesn't affect other
seeds' draws."""

RIGHT: Final = "right"
"""The step that creates users, roles, policies and grants. It isn't part of the random mix of steps."""

SERVICE: Final = "service"
"""The step that grants and revokes services' access. It isn't part of the random mix of steps."""

KEY_KIND: Final = "key_kind"
"""The step that creates key pairs and HMAC keys, and imports material. It isn't part of the random mix of steps."""

ALWAYS: Final = ("encrypt", "decrypt", "create_key", "enable_key", "describe")
"""Steps that no seed omits, because the others depend on them."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of a workload. `draw_plan` draws them, and tests may build their own."""

    clients: int
    aws_clients: int
    """The number of clients that use the AWS API."""
    clients_without_ids: int
    """The number of AWS API clients that, unlike AWS's SDKs, send no request ids."""
    accounts: int
    """The number of accounts. Client n belongs to account n modulo this."""
    rate_per_s: float
    """The total calls per second of all clients."""
    weights: dict[str, float]
    keys_max: int
    """The number of keys that the clients of each account try to create."""
    quota: int | None
    """If set, the last account is limited to this many keys, but keeps trying to create `keys_max`."""
    aliases: int
    pin_chance: float
    """Chance that a call is sent to one chosen node only."""
    context_chance: float
    seconds: tuple[float, ...]
    """Call timeouts. One is drawn for each call."""
    in_flight_max: int
    """The most steps that a client runs concurrently."""


def draw_plan(
    seed: int,
    *,
    clients: int | None = None,
    rate_per_s: float | None = None,
    has_key_store: bool = False,
    has_rights: bool = False,
    has_services: bool = False,
    has_key_kinds: bool = False,
) -> Plan:
    """Draws a seed's plan. Arguments that are given replace drawn values and don't affect the other draws."""
    rng, people = random.Random(f"workload/{seed}"), random.Random(f"people/{seed}")
    drawn_clients, drawn_rate = rng.randint(CLIENTS_MIN, CLIENTS_MAX), rng.choice(RATES_PER_S)
    high_rate, is_high = people.choice(HIGH_RATES_PER_S), people.random() < HIGH_RATE_CHANCE
    aws_share = rng.choice((0.0, 0.2, 0.4))
    weights = {}
    for step, weight in STEPS.items():
        if step in (KEY_STORE, RIGHT, SERVICE, KEY_KIND):
            continue
        strength, is_left_out = rng.choice(STRENGTHS), rng.random() < LEFT_OUT_CHANCE
        weights[step] = weight * strength if step in ALWAYS or not is_left_out else 0.0
    # Otherwise a run could have only unusable keys, and then find nothing.
    weights["enable_key"] = max(weights["enable_key"], 1.5 * weights["disable_key"])
    weights["cancel_deletion"] = max(weights["cancel_deletion"], 2.0 * weights["schedule_deletion"])
    if not weights["create_alias"]:
        weights["update_alias"] = weights["delete_alias"] = 0.0
    if people.random() >= CROWD_CHANCE:
        weights["crowd"] = 0.0
    weights[KEY_STORE] = STEPS[KEY_STORE] if has_key_store else 0.0
    weights[RIGHT] = STEPS[RIGHT] if has_rights else 0.0
    weights[SERVICE] = STEPS[SERVICE] if has_services else 0.0
    weights[KEY_KIND] = STEPS[KEY_KIND] if has_key_kinds else 0.0
    count = drawn_clients if clients is None else clients
    aws_clients = min(round(count * aws_share), count - 1) if count else 0
    accounts = min(people.choice(ACCOUNTS), max(count, 1))
    keys_max = max(2, rng.choice((2, 4, 8, 16)) // accounts)
    is_greedy = accounts > 1 and random.Random(f"greed/{seed}").random() < GREED_CHANCE
    return Plan(
        clients=count,
        aws_clients=aws_clients,
        clients_without_ids=round(aws_clients * people.choice(WITHOUT_IDS)),
        accounts=accounts,
        rate_per_s=rate_per_s or (high_rate if is_high else drawn_rate),
        weights=weights,
        keys_max=keys_max,
        quota=keys_max // 2 if is_greedy else None,
        aliases=rng.choice((2, 4, 8)),
        pin_chance=rng.choice((0.1, 0.3, 0.6)),
        context_chance=rng.choice((0.2, 0.5)),
        seconds=rng.choice(((3.0,), (1.0, 3.0, 10.0), (0.5, 2.0))),
        in_flight_max=IN_FLIGHT_AT_HIGH_RATES if is_high else rng.choice((1, 4, 16)),
    )
