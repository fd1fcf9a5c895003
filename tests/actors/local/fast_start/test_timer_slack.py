"""Only the threads that a worker starts while it connects to Ray get the timer slack."""

import ctypes
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

from flashblocks.actors.local.fast_start.timer_slack import PR_GET_TIMERSLACK, SLACK_NS, add_slack_to_ray_threads


def slack_of_a_new_thread_ns() -> int:
    with ThreadPoolExecutor(1) as threads:
        return threads.submit(ctypes.CDLL(None).prctl, PR_GET_TIMERSLACK, 0, 0, 0, 0).result()


def test_threads_of_ray_get_the_slack_and_later_threads_do_not() -> None:
    usual_ns = slack_of_a_new_thread_ns()
    worker = SimpleNamespace(connect=slack_of_a_new_thread_ns)
    add_slack_to_ray_threads(SimpleNamespace(_private=SimpleNamespace(worker=worker)))
    assert worker.connect() == SLACK_NS
    assert slack_of_a_new_thread_ns() == usual_ns < SLACK_NS
