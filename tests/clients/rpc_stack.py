"""A real-time sequencer, an ingress and an rpc-node on a background thread, for tests with blocking clients."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from flashblocks.actors.ingress.actor import Ingress
from flashblocks.actors.ingress.actor import Settings as IngressSettings
from flashblocks.actors.rpc_node.actor import RpcNode
from tests.actors.op_node.single_sequencer import LOG, SingleSequencer, following_rpc_node
from tests.support.waiting import until

START_S_MAX = 30.0
FLASHBLOCK_S = 0.2


class RpcStack:
    """The running components, their URLs, and access to their event loop from a blocking test."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.url = ""
        self.ws_url = ""
        self.sequencer: SingleSequencer
        self.node: RpcNode
        self.ingress: Ingress
        self._loop: asyncio.AbstractEventLoop | None = None
        self._ready = threading.Event()
        self._stop: asyncio.Event | None = None
        self._error: BaseException | None = None
        self._pause_at = float("inf")
        self._pause_s = 0.0
        self._pause_every_s: float | None = None
        self._thread = threading.Thread(target=self._main, name="rpc stack")

    def start(self) -> None:
        self._thread.start()
        if not self._ready.wait(START_S_MAX) or self._error is not None:
            raise RuntimeError("the RPC stack did not start") from self._error

    def stop(self) -> None:
        assert self._loop is not None and self._stop is not None
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(START_S_MAX)
        if self._error is not None:
            raise RuntimeError("the RPC stack failed") from self._error

    def run_on_loop[T](self, work: Callable[[], T]) -> T:
        """Run `work` on the stack's event loop and wait for its result."""
        assert self._loop is not None

        async def run() -> T:
            return work()

        return asyncio.run_coroutine_threadsafe(run(), self._loop).result(10)

    def pause(self, seconds: float, every_s: float | None = None) -> None:
        """Simulate a leader failure in mid-block by pausing the stream for `seconds`, once or every `every_s`."""
        self._pause_s = seconds
        self._pause_every_s = every_s
        self._pause_at = time.monotonic() if seconds else float("inf")

    def _main(self) -> None:
        try:
            asyncio.run(self._serve())
        except BaseException as error:
            self._error = error
        finally:
            self._ready.set()

    async def _serve(self) -> None:
        self._loop, self._stop = asyncio.get_running_loop(), asyncio.Event()
        self.sequencer = SingleSequencer(self.directory, genesis_time=int(time.time()) - 1)
        await self.sequencer.start()
        ingress = self.ingress = Ingress(
            IngressSettings(
                name="ingress-0",
                port=0,
                target_urls=[self.sequencer.rpc_url],
                stream_urls=[self.sequencer.stream_url],
                execution_urls=[self.sequencer.rpc_url],
            ),
            LOG,
        )
        await ingress.start()
        tasks = [asyncio.create_task(ingress.run()), asyncio.create_task(self._produce_blocks())]
        try:
            async with following_rpc_node(self.sequencer, ingress_urls=[ingress.server.url]) as node:
                self.node = node
                self.url = node.server.url
                self.ws_url = f"ws://127.0.0.1:{node.server.port}"
                await until(lambda: node.driver.pending() is not None, "the node has a pending block")
                self._ready.set()
                await asyncio.wait(
                    [*tasks, asyncio.create_task(self._stop.wait())], return_when=asyncio.FIRST_COMPLETED
                )
        finally:
            for task in tasks:
                task.cancel()
            results = await asyncio.gather(*tasks, return_exceptions=True)
            await ingress.close()
            await self.sequencer.close()
        for result in results:
            if isinstance(result, BaseException) and not isinstance(result, asyncio.CancelledError):
                raise result

    async def _produce_blocks(self) -> None:
        while True:
            started_at = time.monotonic()
            self.sequencer.start_block()
            for turn in range(10):
                await asyncio.sleep(max(0.0, started_at + FLASHBLOCK_S * (turn + 1) - time.monotonic()))
                self.sequencer.publish_flashblock()
                if time.monotonic() >= self._pause_at and turn == 4:
                    every_s = self._pause_every_s
                    self._pause_at = float("inf") if every_s is None else time.monotonic() + every_s
                    await asyncio.sleep(self._pause_s)
                    self.sequencer.epoch += 1  # the next leader continues the same block
            await self.sequencer.seal()


@contextmanager
def running_rpc_stack(directory: Path) -> Iterator[RpcStack]:
    """Start an `RpcStack`, and stop it when the context exits."""
    stack = RpcStack(directory)
    stack.start()
    try:
        yield stack
    finally:
        stack.stop()
