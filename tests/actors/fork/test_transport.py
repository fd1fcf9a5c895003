"""HTTP to a fork's endpoint: proxy variables, Retry-After and connection errors."""

import time
from contextlib import aclosing
from email.utils import formatdate

import pytest

from flashblocks.actors.fork.transport import HttpTransport, _parse_retry_after
from flashblocks.fork.failures import FailureKind
from tests.actors.fork.mock_provider import MockProvider
from tests.support.names import PUBLIC_NAME
from tests.support.ports import free_ports

pytestmark = pytest.mark.usefixtures("own_names")

CALL = b'{"id": 0, "method": "eth_chainId", "params": []}'


class Transport(HttpTransport):
    aclose = HttpTransport.close


@pytest.mark.parametrize(
    ("variable", "no_proxy", "is_used"),
    [
        ("http_proxy", "", True),
        ("HTTP_PROXY", "localhost", True),
        ("HTTP_PROXY", f"localhost,{PUBLIC_NAME}", False),
        ("HTTPS_PROXY", "", False),
    ],
)
async def test_proxy_variables_are_honoured(variable, no_proxy, is_used, monkeypatch):
    proxy = MockProvider()
    async with proxy.serving() as proxy_url, aclosing(Transport()) as transport:
        monkeypatch.setenv(variable, proxy_url)
        monkeypatch.setenv("NO_PROXY", no_proxy)
        response = await transport.post(f"http://{PUBLIC_NAME}", CALL)
    assert (response.status == 200) if is_used else (response.text == f"cannot resolve {PUBLIC_NAME}")
    assert proxy.calls == is_used


async def test_connection_error_names_the_proxy_and_no_secret(monkeypatch):
    (port,) = free_ports(1)
    async with aclosing(Transport()) as transport:
        monkeypatch.setenv("HTTPS_PROXY", f"user:secret@127.0.0.1:{port}")
        failure = await transport.post(f"https://{PUBLIC_NAME}/secret", CALL)
    assert (failure.kind, failure.text) == (FailureKind.UNREACHABLE, f"proxy 127.0.0.1:{port}: Connection refused")


def test_retry_after_is_seconds_or_a_date():
    assert [_parse_retry_after(text) for text in ("3", "0.5", "", "soon", "-1", "nan")] == [3, 0.5, 0, 0, 0, 0]
    assert 3000 < _parse_retry_after(formatdate(time.time() + 3600, usegmt=True)) <= 3600
