"""The pauses of retry loops."""

from keycluster.cluster.backoff import Backoff


def test_pause_doubles_up_to_the_limit_until_it_is_reset():
    backoff = Backoff(first_s=0.5, longest_s=3)
    assert [backoff.take() for _ in range(5)] == [0.5, 1, 2, 3, 3]
    backoff.reset()
    assert [backoff.take() for _ in range(2)] == [0.5, 1]


def test_progress_resets_the_pause():
    backoff = Backoff(first_s=1, longest_s=60)
    for made_progress, pause_s in ((False, 2), (False, 4), (True, 1), (False, 2)):
        backoff.advance(made_progress=made_progress)
        assert backoff.pause_s == pause_s
