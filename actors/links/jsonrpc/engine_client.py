"""Engine API client for op-node and conductor, which treats every status but VALID as an error."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import msgspec

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.wire.engine import VALID, Envelope, ForkchoiceState, PayloadAttributes, PayloadStatus
from flashblocks.wire.hexadecimal import WireError, data, to_bytes

FORKCHOICE_S_MAX = 5.0
NEW_PAYLOAD_S_MAX = 8.0
GET_PAYLOAD_S_MAX = 3.0
READ_S_MAX = 2.0
PARTS_S_MAX = 30.0  # a forked chain reads its state from a remote endpoint
ROLLUP_BOOST_ERROR = 13
ROLLUP_BOOST_INVALID = "Invalid payload"
"""How upstream's rollup-boost reports the status INVALID. It uses the same code for timeouts."""


class EngineRejected(Exception):
    """The engine responded with an error or a status other than VALID.

    Attributes:
        syncing: Whether it lacks a parent.
        invalid: Whether it has executed the payload and found it invalid.
        code: The JSON-RPC error code, or 0 for a status.
    """

    def __init__(self, text: str, syncing: bool = False, *, invalid: bool = False, code: int = 0) -> None:
        super().__init__(text)
        self.syncing = syncing
        self.invalid = invalid
        self.code = code


class EngineNoResponse(Exception):
    """The engine did not respond, so the call may or may not have taken effect."""


class EngineClient:
    """Client for the Engine API of Isthmus and later. Every call may raise EngineRejected or EngineNoResponse."""

    def __init__(self, client: RpcClient) -> None:
        self._client = client

    async def close(self) -> None:
        """Close the connections."""
        await self._client.close()

    async def start_build(
        self, state: ForkchoiceState, attributes: PayloadAttributes, headers: dict[str, str] | None = None
    ) -> bytes:
        """Call engine_forkchoiceUpdatedV3 with payload attributes, and return the payload id."""
        params = (state.to_json(), attributes.to_json())
        response = await self._call("engine_forkchoiceUpdatedV3", *params, timeout_s=FORKCHOICE_S_MAX, headers=headers)
        self._expect_valid("forkchoiceUpdated", _get_field(response, "payloadStatus"))
        payload_id = _get_field(response, "payloadId")
        if payload_id is None:
            raise EngineRejected("forkchoiceUpdated: no payload id for valid attributes")
        return to_bytes(payload_id, 8, "payloadId")

    async def set_head(self, state: ForkchoiceState, headers: dict[str, str] | None = None) -> None:
        """Call engine_forkchoiceUpdatedV3 without payload attributes."""
        params: tuple[Any, ...] = (state.to_json(), None)
        response = await self._call("engine_forkchoiceUpdatedV3", *params, timeout_s=FORKCHOICE_S_MAX, headers=headers)
        self._expect_valid("forkchoiceUpdated", _get_field(response, "payloadStatus"))

    async def get_payload(
        self, payload_id: bytes, headers: dict[str, str] | None = None, *, version: int = 4
    ) -> Envelope:
        """Call engine_getPayloadV<version>, and return the sealed payload with its parent beacon block root."""
        method = f"engine_getPayloadV{version}"
        response = await self._call(method, data(payload_id), timeout_s=GET_PAYLOAD_S_MAX, headers=headers)
        try:
            return msgspec.structs.replace(Envelope.from_json(response), is_sealed=response.get("sealed") is True)
        except WireError as error:
            raise EngineRejected(f"getPayload: {error}") from error

    async def new_payload(self, envelope: Envelope, headers: dict[str, str] | None = None) -> None:
        """Call engine_newPayloadV4."""
        params: tuple[Any, ...] = (envelope.payload.to_json(), [], data(envelope.parent_beacon_block_root), [])
        response = await self._call("engine_newPayloadV4", *params, timeout_s=NEW_PAYLOAD_S_MAX, headers=headers)
        self._expect_valid("newPayload", response)

    async def sync_to(self, envelope: Envelope, state: ForkchoiceState, headers: dict[str, str] | None = None) -> bool:
        """Make a payload the head although the engine may lack its ancestors. Return False if it is fetching them."""
        with _ignore_syncing():
            await self.new_payload(envelope, headers)
        with _ignore_syncing():
            await self.set_head(state, headers)
            return True
        return False

    async def sync_progress(self) -> str:
        """Call eth_syncing, and return a string that changes whenever the engine makes progress."""
        response = await self._call("eth_syncing")
        return repr({**response, "highestBlock": None}) if isinstance(response, dict) else ""

    async def block(self, tag: str) -> dict[str, Any] | None:
        """Call eth_getBlockByNumber with full transactions; return None if the block does not exist."""
        response = await self._call("eth_getBlockByNumber", tag, True)
        return response if isinstance(response, dict) else None

    async def parts_for(self, transactions: list[str]) -> list[str]:
        """Return the deposits that import the remote state which a forked chain needs to execute `transactions`."""
        parts: list[str] = await self._call("flashblocks_partsFor", transactions, timeout_s=PARTS_S_MAX)
        return parts

    async def _call(
        self, method: str, *params: Any, timeout_s: float = READ_S_MAX, headers: dict[str, str] | None = None
    ) -> Any:
        try:
            return await self._client.call(method, *params, timeout_s=timeout_s, headers=headers)
        except RpcRejected as error:
            invalid = error.code == ROLLUP_BOOST_ERROR and error.message.startswith(ROLLUP_BOOST_INVALID)
            raise EngineRejected(
                f"{method}: {error.message} ({error.code})", invalid=invalid, code=error.code
            ) from None
        except RpcNoResponse as error:
            raise EngineNoResponse(f"{method}: {error}") from None

    @staticmethod
    def _expect_valid(method: str, obj: Any) -> None:
        try:
            status = PayloadStatus.from_json(obj)
        except WireError as error:
            raise EngineRejected(f"{method}: {error}") from error
        if status.status != VALID:
            text = f"{method}: {status.status} {status.validation_error or ''}".rstrip()
            is_syncing = status.status in ("SYNCING", "ACCEPTED")
            raise EngineRejected(text, syncing=is_syncing, invalid=not is_syncing)


@contextmanager
def _ignore_syncing() -> Iterator[None]:
    try:
        yield
    except EngineRejected as error:
        if not error.syncing:
            raise


def _get_field(response: Any, name: str) -> Any:
    if not isinstance(response, dict):
        raise EngineRejected(f"response is not a JSON object: {response!r}"[:200])
    return response.get(name)
