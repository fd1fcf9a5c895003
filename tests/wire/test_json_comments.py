"""Comments in genesis and alloc files."""

import signal

import pytest

from flashblocks.wire.files import FileError, parse_json

CPU_TIME_S_MAX = 2

pytestmark = pytest.mark.xfail(
    raises=(FileError, TimeoutError), strict=True, reason="the comment pattern mismatches and backtracks exponentially"
)


@pytest.fixture
def cpu_time_limit():
    """Raise TimeoutError in a test that uses far more processor time than parsing 100 bytes needs."""

    def expire(*_):
        raise TimeoutError

    previous = signal.signal(signal.SIGVTALRM, expire)
    signal.setitimer(signal.ITIMER_VIRTUAL, CPU_TIME_S_MAX)
    yield
    signal.setitimer(signal.ITIMER_VIRTUAL, 0)
    signal.signal(signal.SIGVTALRM, previous)


@pytest.mark.parametrize(
    "text",
    [
        pytest.param('{"a": 1,\n// "old": {"balance": "0x3"},\n"b": 2}', id="entry commented out"),
        pytest.param('{"a": 1, // accounts[1]\n"b": 2}', id="bracket in a comment"),
        pytest.param('{"a": 1, /* first */ "b": 2 /* second */}', id="two block comments"),
        pytest.param('{"a": 1,\n' + "/" * 60 + '\n"b": 2}', id="line of 60 slashes"),
    ],
)
def test_comments_are_ignored(text, cpu_time_limit):
    assert parse_json(text.encode(), "file") == {"a": 1, "b": 2}
