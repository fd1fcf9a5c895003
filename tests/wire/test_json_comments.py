"""Comments in genesis and alloc files."""

import signal

import pytest

from flashblocks.wire.files import FileError, parse_json

CPU_TIME_S_MAX = 2


@pytest.fixture
def cpu_time_limit():
    """Raise TimeoutError in a test that uses far more processor time than parsing in linear time needs."""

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


@pytest.mark.parametrize("unit", ["/* ", '\\"', '"\\', ", ", ",/**/", "/ ", "[]", " ", "*"])
@pytest.mark.parametrize("start", ["[,", '[/**/,]"'])
def test_malformed_text_is_rejected_in_linear_time(start, unit, cpu_time_limit):
    with pytest.raises(FileError):
        parse_json((start + unit * 50_000).encode(), "file")
