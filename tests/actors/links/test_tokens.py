"""One-time tokens between the real clients and servers, as someone who sees the traffic finds them."""

import asyncio
import itertools
import re
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing, suppress
from types import SimpleNamespace

import aiohttp
import orjson
import pytest
import structlog
from aiohttp import web

from flashblocks.actors.links import tokens
from flashblocks.actors.links.http.fast_path import PostResponse
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import ExecutionPeers
from flashblocks.actors.links.jsonrpc.operator_methods import guard_operator_methods, require_token
from flashblocks.actors.links.jsonrpc.server import Access, ExtraPaths, RpcServer
from flashblocks.actors.links.tokens import Recipient, Tokens
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.actors.links.websocket.transaction_link import ForwardingClient, ForwardingEndpoint
from flashblocks.chaos.faults.operator_actions import post_best_effort
from flashblocks.wire import jwt
from flashblocks.wire.keys import Keys
from flashblocks.wire.open_reads import has_only_open_reads
from flashblocks.wire.transactions import PATH
from tests.actors.links.websocket.helpers import Inbox, start_server
from tests.actors.links.websocket.transaction_receiver import Receiver, outgoing
from tests.support.captured_tokens import Request, find_plain_tokens, find_requests, find_tokens, try_tokens

SECRET = b"s" * 32
OTHER_SECRET = b"o" * 32
ENGINE = Access(jwt_secret=SECRET)
PUBLIC = Access(method_secrets=[SECRET])
SLOW_PATH = {"Content-Encoding": "identity"}  # aiohttp serves such a request


class Tap:
    """Passes connections on to `port`, as NAT does, and records what clients send."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.address = ""
        self.sent = bytearray()
        self.before_passing = None
        """Awaited with each request. It is dropped unless that returns True."""
        self.tasks: list[asyncio.Task] = []

    @property
    def url(self) -> str:
        return f"http://{self.address}"

    @property
    def requests(self) -> list[Request]:
        return find_requests(bytes(self.sent))

    async def serve(self, client_reader: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        server_reader, server = await asyncio.open_connection("127.0.0.1", self.port)
        self.tasks += [asyncio.create_task(self._copy(client_reader, server, True))]
        self.tasks += [asyncio.create_task(self._copy(server_reader, client, False))]

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_request: bool) -> None:
        try:
            while data := await reader.read(65536):
                if is_request:
                    self.sent += data
                    if self.before_passing and not await self.before_passing(self.requests[-1]):
                        return
                writer.write(data)
        finally:
            writer.close()


class Site:
    """Creates servers, taps and clients, and closes them at the end."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self.stack = stack
        self.executed: list[str] = []
        self.receiver = Receiver()

    async def server(self, access: Access = PUBLIC, port: int = 0) -> RpcServer:
        def method(name):
            async def call(*params):
                self.executed.append(name)
                return name

            return call

        async def post(body):
            self.executed.append("post")
            return PostResponse(body)

        names = ("conductor_leader", "conductor_pause", "eth_blockNumber", "flashblocks_story")
        methods = guard_operator_methods({name: method(name) for name in names}, SECRET, ())
        methods |= require_token(SECRET, {name: method(name) for name in ("conductor_rewind", "admin_dropTransaction")})
        paths = ExtraPaths(posts={"/apply": post}, links={PATH: ForwardingEndpoint(self.receiver.on_batch, SECRET)})
        server = RpcServer("127.0.0.1", port, methods, name="a", log=structlog.get_logger(), access=access, paths=paths)
        await server.start()
        self.stack.push_async_callback(server.close)
        return server

    async def upstream(self, rejection: int | None) -> int:
        """Start a server that knows only plain tokens, or needs none, and return its port."""

        async def handle(request):
            header = request.headers.get("Authorization", "")
            await request.read()
            if rejection and (jwt.is_one_time(header) or not jwt.has_valid_token(SECRET, header, time.time())):
                return web.Response(status=rejection, text="invalid token")
            return web.json_response({"result": "upstream"})

        runner = web.ServerRunner(web.Server(handle))
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        self.stack.push_async_callback(runner.cleanup)
        return runner.addresses[0][1]

    async def tap(self, port: int) -> Tap:
        tap = Tap(port)
        listener = await asyncio.start_server(tap.serve, "127.0.0.1", 0)
        tap.address = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"

        async def close():
            listener.close()
            for task in tap.tasks:
                task.cancel()
            await asyncio.gather(*tap.tasks, return_exceptions=True)

        self.stack.push_async_callback(close)
        return tap

    def client(self, url: str, secret: bytes = SECRET, **options) -> RpcClient:
        client = RpcClient(url, jwt_secret=secret, timeout_s=60, **options)
        self.stack.push_async_callback(client.close)
        return client


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    async with AsyncExitStack() as stack:
        yield Site(stack)


async def resend(request: Request, port: int, **changes) -> int:
    """Send a captured request, and return the status."""
    request = request._replace(**changes)
    url = f"http://127.0.0.1:{port}{request.path}"
    async with (
        aiohttp.ClientSession() as session,
        session.request(request.verb, url, headers=request.headers, data=request.body or None) as response,
    ):
        return response.status


async def accepted_tokens(tap: Tap, *operator_ports: int) -> list[str]:
    sent = bytes(tap.sent)
    ports = [f"127.0.0.1:{port}" for port in operator_ports]
    return await asyncio.to_thread(try_tokens, find_tokens(sent), find_requests(sent), ports)


@pytest.mark.parametrize("access", [ENGINE, PUBLIC], ids=["engine", "public"])
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_captured_calls_are_refused_at_their_server_and_at_another(site, access, host):
    server, other = await site.server(access), await site.server(access)
    tap = await site.tap(server.port)
    client = site.client(tap.url.replace("127.0.0.1", host))
    methods = ["conductor_rewind", "conductor_pause", "flashblocks_story"]  # a local caller needs no token for two
    assert [await client.call(method) for method in methods] == methods
    assert await client.post_binary("/apply", b'"method":"x"') == b'"method":"x"'
    assert find_plain_tokens(tap.sent) == set()
    assert await accepted_tokens(tap, server.port, other.port) == []
    for request in tap.requests:
        assert await resend(request, other.port) == 428
        assert await resend(request, server.port, headers=request.headers | SLOW_PATH) == 428
    assert site.executed == [*methods, "post"]


async def test_the_check_finds_a_plain_token_and_a_server_that_forgets(site):
    server = await site.server(Access())
    tap = await site.tap(server.port)
    await site.client(tap.url).call("conductor_rewind")
    (found,) = await accepted_tokens(tap, server.port)
    assert found.startswith("the same request again")

    tap = await site.tap((await site.server()).port)
    plain = jwt.bearer_header(SECRET, time.time())
    assert await site.client(tap.url, None).call("conductor_rewind", headers=plain) == "conductor_rewind"
    assert find_plain_tokens(tap.sent) == set(plain.values())
    assert f"an operator call at 127.0.0.1:{server.port}" in await accepted_tokens(tap, server.port)


async def test_restarted_server_refuses_a_captured_call_and_serves_the_client(site):
    server = await site.server()
    tap = await site.tap(server.port)
    client = site.client(tap.url)
    await client.call("conductor_rewind")
    await client.close()
    await server.close()
    await site.server(port=server.port)
    assert await resend(tap.requests[-1], server.port) == 428
    await client.call("conductor_rewind")
    assert site.executed == ["conductor_rewind"] * 2


async def test_token_of_a_lost_request_only_delivers_that_request(site):
    server = await site.server()
    tap = await site.tap(server.port)
    client = site.client(tap.url)
    await client.call("conductor_pause")
    tap.before_passing = lambda _: asyncio.sleep(0, False)
    for _ in range(2):
        with pytest.raises(RpcNoResponse):
            await client.call("conductor_rewind", 5)
    lost, later = tap.requests[-2:]
    assert await resend(later, server.port) == 428, "a silent server is sent no further valid token"
    assert await resend(lost, server.port, body=lost.body.replace(b"[5]", b"[1]")) == 428
    assert await resend(lost, server.port, verb="GET", path=PATH, body=b"") == 428
    assert [await resend(lost, server.port) for _ in range(2)] == [200, 428]
    assert site.executed == ["conductor_pause", "conductor_rewind"]


async def test_call_whose_copy_arrives_first_is_executed_once(site):
    server = await site.server()
    tap = await site.tap(server.port)
    tap.before_passing = lambda request: resend(request, server.port)
    with pytest.raises(RpcNoResponse, match="token refused"):
        await site.client(tap.url).call("conductor_rewind")
    assert site.executed == ["conductor_rewind"]


async def test_open_reads_carry_a_token_only_where_the_port_needs_one(site):
    public, engine = await site.tap((await site.server()).port), await site.tap((await site.server(ENGINE)).port)
    for tap in (public, engine):
        client = site.client(tap.url)
        assert await client.call("conductor_leader") == "conductor_leader"
        assert await client.call("eth_blockNumber") == "eth_blockNumber"
        assert (await client.get("/livez"))[0] == 200
    assert find_tokens(public.sent) == set()
    assert find_tokens(engine.sent) and not find_plain_tokens(engine.sent)


@pytest.mark.parametrize(
    ("methods", "is_open"),
    [
        (["flashblocks_status", "eth_getBlockByNumber", "optimism_syncStatus", "opp2p_peerStats"], True),
        (["flashblocks_status", "admin_queuedTransactions"], False),
        *(([name], False) for name in ("eth_accounts", "eth_requestAccounts", "eth_sendTransaction", "eth_sign")),
        *(([name], False) for name in ("evm_mine", "page_press")),
    ],
)
def test_only_known_reads_are_open(methods, is_open):
    assert has_only_open_reads(orjson.dumps([{"id": 1, "method": name} for name in methods])) is is_open


async def test_server_with_another_secret_gets_no_plain_token(site):
    public, engine = await site.tap((await site.server()).port), await site.tap((await site.server(ENGINE)).port)
    for tap in (public, engine):
        with pytest.raises(RpcRejected, match="signed with this server's JWT secret"):
            await site.client(tap.url, OTHER_SECRET).call("conductor_rewind")
        assert find_plain_tokens(tap.sent) == set()
    assert await site.client(public.url, OTHER_SECRET).call("conductor_pause"), "a local caller needs no token"


@pytest.mark.parametrize("rejection", [401, 403, None])
async def test_upstream_program_gets_plain_tokens_only_if_it_needs_them(site, rejection):
    tap = await site.tap(await site.upstream(rejection))
    client = site.client(tap.url, signs_reads=rejection == 403)
    for method in ("eth_blockNumber", "engine_getPayloadV4", "admin_startSequencer"):
        assert await client.call(method) == "upstream"
    assert bool(find_plain_tokens(tap.sent)) is bool(rejection)
    assert len(tap.requests) == {401: 5, 403: 4, None: 3}[rejection]


async def test_port_that_forbids_the_caller_gets_no_plain_token(site):
    tap = await site.tap((await site.server()).port)
    client = site.client(tap.url)
    for method in ("eth_blockNumber", "conductor_rewind"):
        with pytest.raises(RpcRejected, match="invalid host"):
            await client.call(method, headers={"Host": "el.example"})
    assert len(tap.requests) == 2
    assert find_plain_tokens(tap.sent) == set()


async def test_client_stops_sending_plain_tokens_if_they_are_refused_too(site):
    tap = await site.tap(await site.upstream(401))
    client = site.client(tap.url, OTHER_SECRET)
    with pytest.raises(RpcRejected):
        await client.call("conductor_pause")
    tap.port = (await site.server()).port
    tap.sent.clear()
    assert await client.call("conductor_pause") == "conductor_pause"
    assert find_plain_tokens(tap.sent) == set()


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_call_succeeds_at_a_server_that_closes_the_connection_of_a_refused_token(site, host):
    async def serve(reader, writer):
        with closing(writer), suppress(asyncio.IncompleteReadError):
            head = await reader.readuntil(b"\r\n\r\n")
            await reader.readexactly(int(re.search(rb"Content-Length: (\d+)", head)[1]))
            if find_plain_tokens(head):
                writer.write(b'HTTP/1.1 200 OK\r\nContent-Length: 12\r\n\r\n{"result":1}')
            else:
                writer.write(b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n")
                await reader.read(1)

    server = await site.stack.enter_async_context(await asyncio.start_server(serve, "127.0.0.1", 0))
    client = site.client(f"http://{host}:{server.sockets[0].getsockname()[1]}")
    if host == "localhost":  # aiohttp's client tries that connection once more
        with suppress(RpcNoResponse):
            await client.call("engine_newPayloadV4")
    assert await client.call("engine_newPayloadV4") == 1


async def test_only_the_signing_clients_of_execution_peers_send_tokens(site):
    tap = await site.tap((await site.server()).port)
    peers = ExecutionPeers([tap.url])
    site.stack.push_async_callback(peers.close)
    assert await peers.signing_client(tap.url, SECRET).call("conductor_rewind") == "conductor_rewind"
    with pytest.raises(RpcRejected, match="missing token"):
        await peers.call_hedged([("conductor_rewind", [])], "read")


async def test_client_with_a_secret_subscribes_through_a_round_robin_balancer(site):
    servers = [FrameServer("127.0.0.1", 0, own_secret=SECRET) for _ in range(2)]
    for server in servers:
        await start_server(server)
        site.stack.push_async_callback(server.close)
    ports = itertools.cycle(server.port for server in servers)
    tap = await site.tap(next(ports))

    async def choose_next_server(_):
        tap.port = next(ports)
        return True

    tap.before_passing = choose_next_server
    changes = Inbox()
    client = FrameClient(f"ws://{tap.address}/ws", Inbox(), changes, secret=SECRET)
    site.stack.push_async_callback(client.close)
    await client.start()
    await changes.wait_for(1)
    assert client.counters.attempts == 1


async def test_replacement_of_an_upstream_program_gets_one_time_tokens(site):
    tap = await site.tap(await site.upstream(401))
    client = site.client(tap.url)
    await client.call("conductor_rewind")
    tap.before_passing = lambda _: asyncio.sleep(0, False)
    with pytest.raises(RpcNoResponse):
        await client.call("conductor_rewind")
    tap.before_passing = None
    tap.port = (await site.server(ENGINE)).port
    tap.sent.clear()
    assert await client.call("conductor_rewind") == "conductor_rewind"
    assert find_plain_tokens(tap.sent) == set()


async def test_concurrent_calls_outlast_changes_of_the_name(site, monkeypatch):
    monkeypatch.setattr(tokens, "ACCEPTED_TOKENS_MAX", 8)
    client = site.client((await site.server(ENGINE)).url)
    for _ in range(10):
        await asyncio.gather(*(client.call("conductor_rewind") for _ in range(5)))
    assert len(site.executed) == 50


async def test_blocking_call_sends_a_one_time_token(site):
    server = await site.server()
    tap = await site.tap(server.port)
    body = orjson.dumps({"jsonrpc": "2.0", "id": 1, "method": "conductor_rewind", "params": []})
    assert await asyncio.to_thread(post_best_effort, SECRET, tap.url, body)
    assert await accepted_tokens(tap, server.port) == []
    assert site.executed == ["conductor_rewind"]


async def test_token_of_a_transaction_link_opens_one_link_and_nothing_else(site):
    server = await site.server()
    tap = await site.tap(server.port)
    changes = Inbox()
    link = ForwardingClient(tap.url, changes, secret=SECRET)
    site.stack.push_async_callback(link.close)
    link.start()
    await changes.wait_for(1)
    await link.forward([outgoing()])
    assert site.receiver.trusted == [True]
    assert await accepted_tokens(tap, server.port) == []

    unused = Tokens(SECRET)
    async with aiohttp.ClientSession() as session, session.get(server.url, headers=unused.headers()) as response:
        unused.recipient = await response.read()
    handshake = tap.requests[-1]
    headers = handshake.headers | unused.headers(PATH.encode())
    assert await resend(handshake, server.port, headers=headers, path="/") == 428, "a session could call any method"


@pytest.mark.parametrize("role", ["secret", "own_secret"])
async def test_token_of_a_stream_opens_one_connection(site, role):
    server = FrameServer("127.0.0.1", 0, **{role: SECRET})
    await start_server(server)
    site.stack.push_async_callback(server.close)
    tap = await site.tap(server.port)
    changes = Inbox()
    client = FrameClient(f"ws://{tap.address}/ws", Inbox(), changes, secret=SECRET)
    site.stack.push_async_callback(client.close)
    await client.start()
    await changes.wait_for(1)
    assert client.counters.attempts == 1
    assert await accepted_tokens(tap, (await site.server()).port) == []


def test_renewal_is_no_token_and_fits_only_its_connection():
    keys = Keys(SECRET, (SECRET,))
    ours, theirs = Tokens(lambda: keys), Tokens(SECRET)
    connections = [jwt.authenticate(lambda: keys, each.headers()["Authorization"], 0) for each in (ours, theirs)]
    keys = Keys(OTHER_SECRET, (OTHER_SECRET,))
    renewal = ours.take_renewal()
    for connection in connections:
        connection.renew(renewal)
    assert [connection.revoked for connection in connections] == [False, True]
    for header in (renewal, f"Bearer {renewal}", f"{jwt.ONE_TIME_PREFIX}{renewal}"):
        assert not jwt.has_valid_token(OTHER_SECRET, header, 0)


def signed_for(recipient: Recipient, secret: bytes = SECRET) -> str:
    sender = Tokens(secret)
    sender.recipient = recipient.name.encode()
    return sender.headers(b"call")["Authorization"]


def test_only_valid_tokens_fill_a_recipient_and_a_full_one_accepts_no_old_token(monkeypatch):
    monkeypatch.setattr(tokens, "ACCEPTED_TOKENS_MAX", 3)
    monkeypatch.setattr(tokens, "NAME_S_MAX", float("inf"))
    recipient = Recipient(None, SECRET)
    valid = [signed_for(recipient) for _ in range(3)]
    assert all(recipient.admits(signed_for(recipient, OTHER_SECRET), b"call") for _ in range(10))
    assert all(recipient.admits(header, b"call") for header in valid)
    assert not any(recipient.admits(header, b"call") for header in valid)
    assert recipient.admits(signed_for(recipient), b"call")


def test_token_that_has_not_arrived_expires(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 0.0, time=time.time)
    monkeypatch.setattr(tokens, "time", clock)
    recipient = Recipient(SECRET)
    header = signed_for(recipient)
    clock.monotonic = lambda: tokens.NAME_S_MAX + 1
    assert not recipient.admits(header, b"call")


@pytest.mark.parametrize("change", ["{} ", "{}.", "{}\xff", "{}\udcff", "{0}, {0}", " {}"])
def test_used_token_has_no_other_valid_spelling(change):
    header = signed_for(Recipient())
    assert jwt.has_valid_token(SECRET, header, 0)
    for other in (change.format(header), header.replace(" ", "  "), header[:-64] + header[-64:].upper()):
        assert not jwt.has_valid_token(SECRET, other, 0)


def test_format_of_a_one_time_token():
    assert jwt.one_time_header(SECRET, b"name", b"body", "00") == (
        "Bearer once.02cb557910675c476ed4ce238c9a781397691a37beff501b0c3fd3ae9dcca02f.00."
        "be3c4ba14b39482df15941eaf6f5003acee92ea53da4f29882fbc5719f748fc3"
    )
