"""The receiving end of a transaction forwarding link, and a transaction to send to it."""

import secrets
from collections.abc import Callable, Sequence

import structlog

from flashblocks.actors.links.jsonrpc.server import Access, ExtraPaths, RpcServer
from flashblocks.actors.links.websocket.transaction_link import ForwardingEndpoint
from flashblocks.wire.transactions import PATH, ForwardedTransaction, ForwardResult

LOG = structlog.get_logger()
SECRET = secrets.token_bytes(32)


def outgoing(raw: bytes = b"raw") -> ForwardedTransaction:
    return ForwardedTransaction(0, raw, b"\x11" * 20)


class Receiver:
    """Records forwarded batches, and reports their outcomes immediately or when the test triggers it."""

    def __init__(self, *, at_once: bool = True) -> None:
        self.messages: list[tuple[ForwardedTransaction, ...]] = []
        self.trusted: list[bool] = []
        self.deferred: list[Callable[[], None]] = []
        self._at_once = at_once

    async def on_batch(
        self, batch: tuple[ForwardedTransaction, ...], trusted: bool, answer: Callable[[Sequence[ForwardResult]], None]
    ) -> None:
        self.messages.append(batch)
        self.trusted.append(trusted)
        outcomes = [
            ForwardResult(each.number, -32000, "bad") if each.raw == b"bad" else ForwardResult(each.number)
            for each in batch
        ]
        if self._at_once:
            answer(outcomes)
        else:
            self.deferred.append(lambda: answer(outcomes))

    def count(self) -> int:
        return sum(len(message) for message in self.messages)


async def start_server(taker: Receiver, secret: bytes | None = SECRET, port: int = 0) -> RpcServer:
    server = RpcServer(
        "127.0.0.1",
        port,
        {},
        name="taker",
        log=LOG,
        access=Access(method_secrets=[secret]),
        paths=ExtraPaths(links={PATH: ForwardingEndpoint(taker.on_batch, secret)}),
    )
    await server.start()
    return server
