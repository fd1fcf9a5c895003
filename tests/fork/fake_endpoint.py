"""A fake RPC endpoint on loopback that serves a given state, so that tests can fork without a network."""

import asyncio
from collections.abc import Callable
from typing import Any

from aiohttp import web

from flashblocks.execution.block.fees import L1_BLOCK
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.errors import MissingState
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.replay import BlockFixture
from flashblocks.execution.rpc.arguments import parse_log_filter
from flashblocks.execution.rpc.serialization import block_json, header_json, logs_json
from flashblocks.execution.state.world import WorldState
from flashblocks.op_node.deposits import L1_BLOCK_PREDEPLOY, L1Info
from flashblocks.wire.hexadecimal import data, quantity


class EndpointPause:
    """Holds back the endpoint's responses until it is resumed."""

    def __init__(self) -> None:
        self.resumed = asyncio.Event()
        self.waiting = 0

    async def has_blocked_request(self) -> bool:
        return self.waiting > 0

    def resume(self) -> None:
        self.resumed.set()


class FakeEndpoint:
    """An endpoint for one block and its state, with configurable faults. State missing from a fixture is empty."""

    def __init__(
        self,
        chain_id: int,
        header: Header,
        state: WorldState,
        l1: L1Info | None,
        delay_s: float = 0.0,
        address: str = "127.0.0.1",
    ) -> None:
        self.address = address
        self.chain_id = chain_id
        self.header = header
        self.state = state
        self.l1 = l1
        self.delay_s = delay_s
        self.block: ChainBlock | None = None
        """The complete block, if there is more than a header. Other forking tools request it."""
        self.codes: dict[bytes, bytes] = {}
        """Code overrides by address, to simulate accounts delegated by third parties."""
        self.called_methods: list[str] = []
        self.requests = 0
        self.rounds: list[list[dict[str, Any]]] = []
        self.batch_max = 1_000
        self.supports_block_hash = True
        self.error_for: Callable[[str], tuple[int, str] | None] = lambda method: None
        self.url = ""
        self._runner: web.AppRunner | None = None
        self._pause: EndpointPause | None = None

    @staticmethod
    def from_fixture(fixture: BlockFixture, **more: Any) -> FakeEndpoint:
        """Create an endpoint that serves the state before a recorded block."""
        state = WorldState.from_witness(fixture.parent.state_root, fixture.witness)
        return FakeEndpoint(fixture.spec.chain_id, fixture.parent, state, read_l1_info(state), **more)

    def pause(self) -> EndpointPause:
        self._pause = EndpointPause()
        return self._pause

    async def __aenter__(self) -> FakeEndpoint:
        app = web.Application(client_max_size=1 << 26)
        app.router.add_post("/{key:.*}", self._post)
        self._runner = web.AppRunner(app)
        await self._runner.setup()
        site = web.TCPSite(self._runner, self.address, 0)
        await site.start()
        port = self._runner.addresses[0][1]
        self.url = f"http://{self.address}:{port}/v3/secret-key-1234"
        return self

    async def __aexit__(self, *_: Any) -> None:
        assert self._runner is not None
        await self._runner.cleanup()

    async def _post(self, request: web.Request) -> web.Response:
        self.requests += 1
        calls = await request.json()
        self.rounds.append(calls if isinstance(calls, list) else [calls])
        await asyncio.sleep(self.delay_s)
        if self._pause is not None and not self._pause.resumed.is_set():
            self._pause.waiting += 1
            await self._pause.resumed.wait()
        if isinstance(calls, list):
            if len(calls) > self.batch_max:
                return web.json_response({"jsonrpc": "2.0", "id": None, "error": {"code": -32600, "message": "no"}})
            return web.json_response([self._respond(call) for call in calls])
        return web.json_response(self._respond(calls))

    def _respond(self, call: dict[str, Any]) -> dict[str, Any]:
        method = call["method"]
        params = call.get("params", [])
        self.called_methods.append(method)
        response = {"jsonrpc": "2.0", "id": call["id"]}
        if (rpc_error := self.error_for(method)) is not None:
            return response | {"error": {"code": rpc_error[0], "message": rpc_error[1]}}
        if params and isinstance(params[-1], dict) and not self.supports_block_hash:
            return response | {"error": {"code": -32602, "message": "invalid argument: cannot unmarshal object"}}
        known = getattr(self, method, None)
        if known is None:
            text = f"the method {method} does not exist/is not available"
            return response | {"error": {"code": -32601, "message": text}}
        return response | {"result": known(*params)}

    def eth_chainId(self) -> str:
        return quantity(self.chain_id)

    def eth_blockNumber(self) -> str:
        return quantity(self.header.number)

    def eth_getTransactionReceipt(self, _: str) -> None:
        """Return None: this chain has no transactions to look up."""

    def eth_getTransactionByHash(self, _: str) -> None:
        """Return None: this chain has no transactions to look up."""

    def eth_getLogs(self, _: Any) -> Any:
        assert self.block is not None
        return logs_json(self.block, parse_log_filter({}))

    def eth_gasPrice(self) -> str:
        return quantity(self.header.base_fee_per_gas)

    def eth_getBlockByNumber(self, name: str, full: bool) -> Any:
        if name not in ("latest", quantity(self.header.number)):
            return self._ancestor(int(name, 16)) if self.block is None else None
        if self.block is not None:
            return block_json(self.block, full=full)
        first = [] if self.l1 is None else [{"to": data(L1_BLOCK_PREDEPLOY), "input": data(self.l1.to_calldata())}]
        return {**header_json(self.header, self.header.hash), "transactions": first}

    def eth_getBlockByHash(self, name: str, full: bool) -> Any:
        return self.eth_getBlockByNumber("latest", full) if name == data(self.header.hash) else None

    def eth_getBalance(self, address: str, _: Any) -> str:
        return quantity(self._account(address)[1])

    def eth_getTransactionCount(self, address: str, _: Any) -> str:
        return quantity(self._account(address)[0])

    def eth_getCode(self, address: str, _: Any) -> str:
        return data(self.codes.get(bytes.fromhex(address[2:]), self._account(address)[2]))

    def eth_getStorageAt(self, address: str, slot: str, _: Any) -> str:
        try:
            value = self.state.storage(bytes.fromhex(address[2:]), int(slot, 16))
        except MissingState:
            value = 0
        return data(value.to_bytes(32, "big"))

    def _ancestor(self, number: int) -> Any:
        """Return a stub of a block before the recorded one, with only its number and hashes."""
        if number >= self.header.number:
            return None
        found = self.header.parent_hash if number + 1 == self.header.number else fake_block_hash(number)
        return {"number": quantity(number), "hash": data(found), "parentHash": data(fake_block_hash(number - 1))}

    def _account(self, address: str) -> tuple[int, int, bytes]:
        try:
            account = self.state.account(bytes.fromhex(address[2:]))
            return (0, 0, b"") if account is None else (account.nonce, account.balance, account.code.raw)
        except MissingState:
            return 0, 0, b""


def fake_block_hash(number: int) -> bytes:
    """Return a made-up hash for a block that no fixture contains."""
    return keccak256(quantity(number).encode())


def read_l1_info(state: WorldState) -> L1Info:
    """Read the last block's L1 attributes from the L1Block contract's storage (Ecotone layout)."""
    first, base_fee, l1_hash, scalars, batcher, blob_base_fee = (state.storage(L1_BLOCK, n) for n in (0, 1, 2, 3, 4, 7))
    return L1Info(
        number=first & (1 << 64) - 1,
        timestamp=(first >> 64) & (1 << 64) - 1,
        base_fee=base_fee,
        blob_base_fee=blob_base_fee,
        hash=l1_hash.to_bytes(32, "big"),
        sequence_number=scalars & (1 << 64) - 1,
        batcher_hash=batcher.to_bytes(32, "big"),
        base_fee_scalar=(scalars >> 96) & 0xFFFFFFFF,
        blob_base_fee_scalar=(scalars >> 64) & 0xFFFFFFFF,
        ecotone=True,
    )
