"""The minimal HTTP client parses all common response formats, however they are split into packets."""

import asyncio
import gzip
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import pytest

from flashblocks.actors.links.http.client import BadResponse, ConnectionPool, ResponseTooLarge, direct_address

pytestmark = pytest.mark.usefixtures("idle_clock")

PLAIN = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello"
SIZE_BYTES_MAX = 100


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("http://127.0.0.1:8551", ("127.0.0.1", 8551)),
        ("http://10.0.0.7/rpc", ("10.0.0.7", 80)),
        ("http://[::1]:1", ("::1", 1)),
        ("https://127.0.0.1:8551", None),
        ("http://user:word@127.0.0.1", None),
        ("http://localhost:8545", None),
        ("http://rpc.example", None),
        ("http://127.0.0.1:x", None),
    ],
)
def test_only_plain_http_ip_urls_use_the_direct_client(url: str, expected: tuple[str, int] | None) -> None:
    assert direct_address(url) == expected


@asynccontextmanager
async def server(responses: Sequence[bytes], piece_bytes: int = 1 << 20, *, ends: bool = False) -> AsyncIterator[tuple]:
    """Serve `responses` in order across all connections; yield a client, the requests and the connections."""
    left = iter(responses)
    requests = []
    connections = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.append(writer)
        try:
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                length = int(head.lower().partition(b"content-length:")[2].split()[0])
                requests.append((head, await reader.readexactly(length)))
                response = next(left)
                for begin in range(0, len(response), piece_bytes):
                    writer.write(response[begin : begin + piece_bytes])
                    await asyncio.sleep(0)
                if ends:
                    break
        except asyncio.IncompleteReadError, ConnectionError, StopIteration:
            pass
        finally:
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as listening:
        client = ConnectionPool("127.0.0.1", listening.sockets[0].getsockname()[1], 4)
        yield client, requests, connections
        client.close()


def gzip_response(body: bytes) -> bytes:
    return b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)


async def post(client: ConnectionPool, timeout_s: float = 10.0) -> tuple[int, bytes]:
    return await client.request("POST", "/a?b", {"X": "y"}, b"body", timeout_s, SIZE_BYTES_MAX)


@pytest.mark.parametrize("piece_bytes", [1, 7, 1 << 20])
@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (PLAIN, (200, b"hello")),
        (b"HTTP/1.1 100 Continue\r\n\r\n" + PLAIN, (200, b"hello")),
        (gzip_response(gzip.compress(b"hello", mtime=0)), (200, b"hello")),
        (b"HTTP/1.1 204 No Content\r\n\r\n", (204, b"")),
        (b"HTTP/1.1 503\r\ncontent-length:0\r\n\r\n", (503, b"")),
        (
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
            b"3;x=y\r\nhel\r\nA\r\nlo\r\n\r\n1234\r\n0\r\nT: x\r\n\r\n",
            (200, b"hello\r\n\r\n1234"),
        ),
    ],
)
async def test_parses_responses_and_reuses_the_connection(
    answer: bytes, expected: tuple[int, bytes], piece_bytes: int
) -> None:
    async with server([answer] * 3, piece_bytes) as (client, requests, connections):
        assert [await post(client) for _ in range(3)] == [expected] * 3
    assert len(connections) == 1
    assert {body for _, body in requests} == {b"body"}
    assert requests[0][0].startswith(b"POST /a?b HTTP/1.1\r\nHost: 127.0.0.1:")


async def test_response_body_may_end_at_eof() -> None:
    async with server([b"HTTP/1.1 200 OK\r\n\r\nhello"] * 2, ends=True) as (client, _, connections):
        assert [await post(client) for _ in range(2)] == [(200, b"hello")] * 2
    assert len(connections) == 2


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (b"SSH-2.0\r\n\r\n", BadResponse),
        (b"HTTP/1.1 OK\r\n\r\n", BadResponse),
        (b"HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n", BadResponse),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n-3\r\nabc", BadResponse),
        (PLAIN[:-1], BadResponse),
        (gzip_response(b"hello"), BadResponse),
        (gzip_response(gzip.compress(b"hello", mtime=0)[:-1]), BadResponse),
        (gzip_response(gzip.compress(bytes(101), mtime=0)), ResponseTooLarge),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 101\r\n\r\n", ResponseTooLarge),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n65\r\n" + bytes(101) + b"\r\n", ResponseTooLarge),
    ],
)
async def test_malformed_or_oversized_response_raises(answer: bytes, error: type[Exception]) -> None:
    async with server([answer], ends=True) as (client, _, _):
        with pytest.raises(error):
            await post(client)


@pytest.mark.parametrize("answer", [b"", PLAIN[:-1]])
async def test_connection_is_discarded_after_a_timeout(answer: bytes) -> None:
    async with server([answer, PLAIN]) as (client, _, connections):
        with pytest.raises(TimeoutError):
            await post(client, 0.05)
        assert await post(client) == (200, b"hello")
    assert len(connections) == 2


async def test_connection_with_unsolicited_data_is_discarded() -> None:
    async with server([PLAIN + PLAIN, PLAIN]) as (client, _, connections):
        assert await post(client) == (200, b"hello")
        assert await post(client) == (200, b"hello")
    assert len(connections) == 2


async def test_concurrent_requests_respect_the_connection_limit() -> None:
    async with server([PLAIN] * 20) as (client, _, connections):
        assert await asyncio.gather(*(post(client) for _ in range(20))) == [(200, b"hello")] * 20
    assert len(connections) == 4


async def test_rejects_header_with_line_break() -> None:
    async with server([PLAIN]) as (client, requests, _):
        with pytest.raises(ValueError, match="line break"):
            await client.request("GET", "/", {"a": "b\r\nc: d"}, b"", 1.0, 1)
    assert not requests


async def test_connection_past_idle_limit_is_not_reused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flashblocks.actors.links.http.client.IDLE_S_MAX", 0.0)
    async with server([PLAIN, PLAIN]) as (client, _, connections):
        for _ in range(2):
            assert await client.request("GET", "/", {}, b"", 30, SIZE_BYTES_MAX) == (200, b"hello")
        assert len(connections) == 2
