from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio
import structlog

from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient, EngineNoResponse, EngineRejected
from flashblocks.actors.links.jsonrpc.server import Access, RpcServer
from flashblocks.op_node.attributes import next_attributes
from flashblocks.op_node.origin import select_origin
from flashblocks.wire.engine import ForkchoiceState
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import RpcError
from tests.op_node.chain import CONFIG, GENESIS, GENESIS_TIME, L1, envelope

ATTRIBUTES = next_attributes(CONFIG, L1, GENESIS, select_origin(CONFIG, L1, GENESIS, GENESIS_TIME))
ENVELOPE = envelope(GENESIS, ATTRIBUTES)
STATE = ForkchoiceState(GENESIS.hash, GENESIS.hash, GENESIS.hash)
SECRET = b"\x01" * 32


class FakeEngine:
    """An Engine API server that returns a preset response and records its calls."""

    def __init__(self) -> None:
        self.response: Any = None
        self.calls: list[tuple[Any, ...]] = []
        methods = ("engine_forkchoiceUpdatedV3", "engine_newPayloadV4", "engine_getPayloadV4", "engine_getPayloadV5")
        self.server = RpcServer(
            "127.0.0.1",
            0,
            {name: self._method(name) for name in methods},
            name="engine",
            log=structlog.get_logger(),
            access=Access(jwt_secret=SECRET),
        )

    def _method(self, name: str) -> Any:
        async def method(*params: Any) -> Any:
            self.calls.append((name, *params))
            if isinstance(self.response, RpcError):
                raise self.response
            return self.response

        return method


@pytest_asyncio.fixture
async def engine() -> AsyncIterator[FakeEngine]:
    instance = FakeEngine()
    await instance.server.start()
    yield instance
    await instance.server.close()


@pytest_asyncio.fixture
async def client(engine: FakeEngine) -> AsyncIterator[EngineClient]:
    instance = EngineClient(RpcClient(engine.server.url, jwt_secret=SECRET))
    yield instance
    await instance.close()


def status(text: str, **more: Any) -> dict[str, Any]:
    return {"status": text, "latestValidHash": None, "validationError": None} | more


async def test_start_build_sends_forkchoice_updated_with_attributes(engine: FakeEngine, client: EngineClient) -> None:
    engine.response = {"payloadStatus": status("VALID"), "payloadId": "0x0401020304050607"}
    assert await client.start_build(STATE, ATTRIBUTES) == bytes.fromhex("0401020304050607")
    assert engine.calls == [("engine_forkchoiceUpdatedV3", STATE.to_json(), ATTRIBUTES.to_json())]


async def test_new_payload_sends_beacon_root_and_no_execution_requests(
    engine: FakeEngine, client: EngineClient
) -> None:
    engine.response = status("VALID")
    await client.new_payload(ENVELOPE)
    root = data(ENVELOPE.parent_beacon_block_root)
    assert engine.calls == [("engine_newPayloadV4", ENVELOPE.payload.to_json(), [], root, [])]


async def test_get_payload_decodes_the_envelope(engine: FakeEngine, client: EngineClient) -> None:
    engine.response = ENVELOPE.to_json() | {"blockValue": "0x0"}
    assert await client.get_payload(b"\4" * 8) == ENVELOPE
    assert await client.get_payload(b"\4" * 8, version=5) == ENVELOPE
    assert [method for method, _ in engine.calls] == ["engine_getPayloadV4", "engine_getPayloadV5"]


@pytest.mark.parametrize(
    ("answer", "syncing", "text"),
    [
        (status("SYNCING"), True, "SYNCING"),
        (status("ACCEPTED"), True, "ACCEPTED"),
        (status("INVALID", validationError="blockhash mismatch"), False, "INVALID blockhash mismatch"),
        (status("PERHAPS"), False, "unknown payload status"),
        (None, False, "expected an object"),
        (RpcError(-38005, "Unsupported fork"), False, "Unsupported fork"),
    ],
)
async def test_any_status_but_valid_raises_rejected(
    engine: FakeEngine, client: EngineClient, answer: Any, syncing: bool, text: str
) -> None:
    engine.response = answer
    with pytest.raises(EngineRejected, match=text) as rejected:
        await client.new_payload(ENVELOPE)
    assert rejected.value.syncing is syncing


async def test_unreachable_engine_raises_no_response(engine: FakeEngine, client: EngineClient) -> None:
    await engine.server.close()
    with pytest.raises(EngineNoResponse):
        await client.set_head(STATE)


@pytest.mark.parametrize("answer", [{"payloadStatus": status("VALID"), "payloadId": None}, {}, []])
async def test_missing_payload_id_raises_rejected(engine: FakeEngine, client: EngineClient, answer: Any) -> None:
    engine.response = answer
    with pytest.raises(EngineRejected):
        await client.start_build(STATE, ATTRIBUTES)


async def test_wrong_jwt_secret_raises_rejected(engine: FakeEngine) -> None:
    unauthorized = EngineClient(RpcClient(engine.server.url, jwt_secret=b"\x02" * 32))
    with pytest.raises(EngineRejected):
        await unauthorized.set_head(STATE)
    await unauthorized.close()
