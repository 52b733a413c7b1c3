"""A message's hash is that of its portions in order, whichever threads compute it."""

import hashlib
import subprocess
import sys
import threading

from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.client.envelope.hashing import PARALLEL_BYTES_MIN, MessageHash

AT_EXIT = f"""
import atexit
from keycluster.client.envelope.hashing import MessageHash

@atexit.register
def late():
    made = MessageHash()
    made.update(bytes({PARALLEL_BYTES_MIN}))
    print(made.digest().hex())
"""


@settings(max_examples=20)
@given(st.lists(st.sampled_from([0, 1, PARALLEL_BYTES_MIN, 4 * PARALLEL_BYTES_MIN]), max_size=8))
def test_portions_are_hashed_in_order(sizes):
    portions, made = [bytes([number]) * size for number, size in enumerate(sizes)], MessageHash()
    for portion in portions:
        made.update(portion)
    assert made.digest() == hashlib.sha384(b"".join(portions)).digest()


def hash_threads():
    return {thread for thread in threading.enumerate() if thread.name == "keycluster-hash"}


def test_the_thread_of_a_stalled_message_ends_and_another_takes_over():
    made, portion = MessageHash(), bytes(PARALLEL_BYTES_MIN)
    made.update(portion)
    for thread in hash_threads():
        thread.join(60)
    assert hash_threads() == set()
    made.update(portion)
    assert made.digest() == hashlib.sha384(2 * portion).digest()
    assert hash_threads() == set()


def test_a_large_message_is_hashed_at_exit():
    printed = subprocess.check_output([sys.executable, "-c", AT_EXIT], text=True, timeout=60)
    assert printed.strip() == hashlib.sha384(bytes(PARALLEL_BYTES_MIN)).hexdigest()
