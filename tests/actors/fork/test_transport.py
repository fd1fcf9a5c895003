"""HTTP to a fork's endpoint: proxy variables, Retry-After and connection errors."""

import time
from contextlib import aclosing
from email.utils import formatdate
from urllib.parse import urlsplit

import pytest

from flashblocks.actors.fork.transport import HttpTransport, _parse_retry_after
from flashblocks.fork.failures import FailureKind
from tests.actors.fork.mock_provider import MockProvider
from tests.support.ports import free_ports

CALL = b'{"id": 0, "method": "eth_chainId", "params": []}'


@pytest.fixture(autouse=True)
def _no_proxy_variables(monkeypatch):
    for name in ("http_proxy", "https_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)


class Transport(HttpTransport):
    aclose = HttpTransport.close


@pytest.mark.parametrize(
    ("variable", "no_proxy", "is_used"),
    [
        ("http_proxy", "", True),
        ("HTTP_PROXY", "localhost", True),
        ("HTTP_PROXY", "localhost,127.0.0.1", False),
        ("HTTPS_PROXY", "", False),
    ],
)
async def test_proxy_variables_are_honoured(variable, no_proxy, is_used, monkeypatch):
    proxy = MockProvider()
    direct = MockProvider()
    async with proxy.serving() as proxy_url, direct.serving() as url, aclosing(Transport()) as transport:
        monkeypatch.setenv(variable, proxy_url)
        monkeypatch.setenv("NO_PROXY", no_proxy)
        assert (await transport.post(url, CALL)).status == 200
    assert (proxy.calls, direct.calls) == ((1, 0) if is_used else (0, 1))


async def test_connection_error_names_the_proxy_and_no_secret(monkeypatch):
    (port,) = free_ports(1)
    async with MockProvider().serving() as url, aclosing(Transport()) as transport:
        monkeypatch.setenv("HTTPS_PROXY", f"user:secret@127.0.0.1:{port}")
        failure = await transport.post(f"https://{urlsplit(url).netloc}/secret", CALL)
    assert (failure.kind, failure.text) == (FailureKind.UNREACHABLE, f"proxy 127.0.0.1:{port}: Connection refused")


def test_retry_after_is_seconds_or_a_date():
    assert [_parse_retry_after(text) for text in ("3", "0.5", "", "soon", "-1", "nan")] == [3, 0.5, 0, 0, 0, 0]
    assert 3000 < _parse_retry_after(formatdate(time.time() + 3600, usegmt=True)) <= 3600
