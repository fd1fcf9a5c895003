"""Engine API types with their OP Stack fields (execution-apis engine spec; OP specs, protocol/exec-engine).

Hashes, roots and addresses are raw bytes and amounts are ints. Hex appears only in `to_json` and `from_json`.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import msgpack
import msgspec

from flashblocks.wire.base_time import block_timestamp_ms, is_muted_empty_block, read_millis_part
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int, to_object
from flashblocks.wire.seal_request import ON_DEMAND_PREFIX

PAYLOAD_ID_BYTES = 8
ENVELOPE_VERSION = 1
DEPOSIT_PREFIX = b"\x7e"
POST_EXEC_PREFIX = b"\x7d"
TRANSACTIONS_PER_BLOCK_MAX = 1_048_576
ENGINE_SYNC_GAP_BLOCKS = 32
"""An engine that lacks more blocks than this is given only the head, and fetches the rest from its peers."""

VALID = "VALID"
INVALID = "INVALID"
SYNCING = "SYNCING"
ACCEPTED = "ACCEPTED"

UNKNOWN_PAYLOAD = -38001
INVALID_FORKCHOICE_STATE = -38002
INVALID_PAYLOAD_ATTRIBUTES = -38003
UNSUPPORTED_FORK = -38005


class PayloadAttributes(msgspec.Struct, frozen=True, kw_only=True):
    """PayloadAttributesV3 with the OP fields: the block that op-node asks the execution client to build.

    Attributes:
        transactions: The forced transactions, starting with the L1-attributes deposit.
        eip1559_params: Denominator (u32) followed by elasticity (u32), since Holocene.
        min_base_fee: Minimum base fee in wei; None before Jovian.
        era: The rewind counter that goes into the payload id. Our extension; other clients ignore it.
        due_ms: The Unix time at which the block is due, if a development chain's clock is shifted; else 0. Our
            extension, which is not part of the payload id.
        required_tx: The hash of a pool transaction without which a block on demand is abandoned, or empty. Our
            extension, which is not part of the payload id either.
        is_on_demand: Whether this is a development chain's block that is to be built and sealed at once.
    """

    timestamp: int
    prev_randao: bytes
    fee_recipient: bytes
    parent_beacon_block_root: bytes
    transactions: tuple[bytes, ...] = ()
    no_tx_pool: bool = False
    gas_limit: int
    eip1559_params: bytes = b"\0" * 8
    min_base_fee: int | None = None
    era: int = 0
    due_ms: int = 0
    required_tx: bytes = b""
    is_on_demand: bool = False

    @property
    def time_s(self) -> float:
        """The block's Unix time in seconds, including the milliseconds from its timestamp deposit."""
        return block_timestamp_ms(self.timestamp, self.transactions) / 1000

    @property
    def due_s(self) -> float:
        """The Unix time on the wall clock at which the block is due."""
        return self.due_ms / 1000 if self.due_ms else self.time_s

    @property
    def is_single_flashblock(self) -> bool:
        """Whether the block is built as a single flashblock: a 200 ms block, or one on demand."""
        return self.is_on_demand or read_millis_part(self.transactions) is not None

    @property
    def is_derived(self) -> bool:
        """Whether the block is derived from L1: the pool is excluded and not all forced transactions are deposits."""
        return self.no_tx_pool and not has_only_deposits(self.transactions)

    def to_json(self) -> dict[str, Any]:
        """Serialize the attributes for engine_forkchoiceUpdatedV3."""
        obj: dict[str, Any] = {
            "timestamp": quantity(self.timestamp),
            "prevRandao": data(self.prev_randao),
            "suggestedFeeRecipient": data(self.fee_recipient),
            "withdrawals": [],
            "parentBeaconBlockRoot": data(self.parent_beacon_block_root),
            "transactions": [data(tx) for tx in self.transactions],
            "noTxPool": self.no_tx_pool,
            "gasLimit": quantity(self.gas_limit),
            "eip1559Params": data(self.eip1559_params),
        }
        if self.min_base_fee is not None:
            # A plain JSON number: op-geth and op-reth do not accept a QUANTITY here.
            obj["minBaseFee"] = self.min_base_fee
        if self.era:
            obj["era"] = quantity(self.era)
        if self.due_ms:
            obj["dueMs"] = quantity(self.due_ms)
        if self.required_tx:
            obj["requiredTx"] = data(self.required_tx)
        return obj

    @classmethod
    def from_json(cls, obj: Any, *, is_dev_chain: bool = False) -> PayloadAttributes:
        """Parse payload attributes. `withdrawals` must be empty, as on every OP chain.

        Raises:
            WireError: If a field is missing or invalid. The message names the field.
        """
        fields = to_object(obj, "payloadAttributes")
        if fields.get("withdrawals"):
            raise WireError("withdrawals: must be empty on an OP chain")
        no_tx_pool = fields.get("noTxPool", False)
        if not isinstance(no_tx_pool, bool | None):
            raise WireError("noTxPool: expected a boolean")
        min_base_fee = fields.get("minBaseFee")
        beacon_root = to_bytes(_required_field(fields, "parentBeaconBlockRoot"), 32, "parentBeaconBlockRoot")
        return cls(
            timestamp=to_int(_required_field(fields, "timestamp"), "timestamp", 64),
            prev_randao=to_bytes(_required_field(fields, "prevRandao"), 32, "prevRandao"),
            fee_recipient=to_bytes(_required_field(fields, "suggestedFeeRecipient"), 20, "suggestedFeeRecipient"),
            parent_beacon_block_root=beacon_root,
            transactions=_parse_transactions(fields.get("transactions")),
            no_tx_pool=bool(no_tx_pool),
            gas_limit=to_int(_required_field(fields, "gasLimit"), "gasLimit", 64),
            eip1559_params=to_bytes(fields.get("eip1559Params", "0x" + "00" * 8), 8, "eip1559Params"),
            min_base_fee=None if min_base_fee is None else to_int(min_base_fee, "minBaseFee", 64),
            era=to_int(fields.get("era", 0), "era", 5),
            due_ms=to_int(fields.get("dueMs", 0), "dueMs", 64),
            required_tx=to_bytes(fields["requiredTx"], 32, "requiredTx") if "requiredTx" in fields else b"",
            is_on_demand=is_dev_chain and beacon_root.startswith(ON_DEMAND_PREFIX),
        )


class ExecutionPayload(msgspec.Struct, frozen=True, kw_only=True):
    """ExecutionPayloadV3 plus OP's withdrawalsRoot. The withdrawals list is always empty."""

    parent_hash: bytes
    fee_recipient: bytes
    state_root: bytes
    receipts_root: bytes
    logs_bloom: bytes
    prev_randao: bytes
    block_number: int
    gas_limit: int
    gas_used: int
    timestamp: int
    extra_data: bytes
    base_fee_per_gas: int
    block_hash: bytes
    transactions: tuple[bytes, ...]
    blob_gas_used: int = 0
    excess_blob_gas: int = 0
    withdrawals_root: bytes | None = None

    def to_json(self) -> dict[str, Any]:
        """Serialize the payload as used by engine_newPayload and engine_getPayload."""
        obj: dict[str, Any] = {
            "parentHash": data(self.parent_hash),
            "feeRecipient": data(self.fee_recipient),
            "stateRoot": data(self.state_root),
            "receiptsRoot": data(self.receipts_root),
            "logsBloom": data(self.logs_bloom),
            "prevRandao": data(self.prev_randao),
            "blockNumber": quantity(self.block_number),
            "gasLimit": quantity(self.gas_limit),
            "gasUsed": quantity(self.gas_used),
            "timestamp": quantity(self.timestamp),
            "extraData": data(self.extra_data),
            "baseFeePerGas": quantity(self.base_fee_per_gas),
            "blockHash": data(self.block_hash),
            "transactions": [data(tx) for tx in self.transactions],
            "withdrawals": [],
            "blobGasUsed": quantity(self.blob_gas_used),
            "excessBlobGas": quantity(self.excess_blob_gas),
        }
        if self.withdrawals_root is not None:
            obj["withdrawalsRoot"] = data(self.withdrawals_root)
        return obj

    @classmethod
    def from_json(cls, obj: Any) -> ExecutionPayload:
        """Parse a payload without verifying its block hash, which the executor does.

        Raises:
            WireError: If a field is missing or invalid. The message names the field.
        """
        fields = to_object(obj, "executionPayload")
        if fields.get("withdrawals"):
            raise WireError("withdrawals: must be empty on an OP chain")

        def fixed(name: str, length: int) -> bytes:
            return to_bytes(_required_field(fields, name), length, name)

        def number(name: str) -> int:
            return to_int(_required_field(fields, name), name, 64)

        root = fields.get("withdrawalsRoot")
        return cls(
            parent_hash=fixed("parentHash", 32),
            fee_recipient=fixed("feeRecipient", 20),
            state_root=fixed("stateRoot", 32),
            receipts_root=fixed("receiptsRoot", 32),
            logs_bloom=fixed("logsBloom", 256),
            prev_randao=fixed("prevRandao", 32),
            block_number=number("blockNumber"),
            gas_limit=number("gasLimit"),
            gas_used=number("gasUsed"),
            timestamp=number("timestamp"),
            extra_data=to_bytes(_required_field(fields, "extraData"), None, "extraData"),
            base_fee_per_gas=to_int(_required_field(fields, "baseFeePerGas"), "baseFeePerGas"),
            block_hash=fixed("blockHash", 32),
            transactions=_parse_transactions(_required_field(fields, "transactions")),
            blob_gas_used=to_int(fields.get("blobGasUsed", 0), "blobGasUsed", 64),
            excess_blob_gas=to_int(fields.get("excessBlobGas", 0), "excessBlobGas", 64),
            withdrawals_root=None if root is None else to_bytes(root, 32, "withdrawalsRoot"),
        )


class Envelope(msgspec.Struct, frozen=True):
    """ExecutionPayloadEnvelope of op-node and op-conductor: the payload and its parent beacon block root.

    Attributes:
        is_sealed: Whether a quorum has sealed the block and the engine has executed it, so that only a forkchoice
            update remains. Our extension of engine_getPayload, for blocks on demand.
    """

    parent_beacon_block_root: bytes
    payload: ExecutionPayload
    block_value: int = 0  # priority fees in wei; only engine_getPayload reports it
    is_sealed: bool = False

    @property
    def is_muted(self) -> bool:
        """Whether logs and traces skip this block, because it is one of many empty ones."""
        return is_muted_empty_block(self.payload.block_number, self.payload.transactions, self.parent_beacon_block_root)

    def to_json(self) -> dict[str, Any]:
        """Serialize the envelope for conductor_commitUnsafePayload and admin_postUnsafePayload."""
        return {
            "parentBeaconBlockRoot": data(self.parent_beacon_block_root),
            "executionPayload": self.payload.to_json(),
        }

    def to_get_payload_response(self, version: int) -> dict[str, Any]:
        """Serialize the response of engine_getPayload in `version`. Blobs and requests are always empty on OP."""
        response: dict[str, Any] = {
            **self.to_json(),
            "blockValue": quantity(self.block_value),
            "blobsBundle": {"commitments": [], "proofs": [], "blobs": []},
            "shouldOverrideBuilder": False,
        }
        if version >= 4:
            response["executionRequests"] = []
        if self.is_sealed:
            response["sealed"] = True
        return response

    @classmethod
    def from_json(cls, obj: Any) -> Envelope:
        """Parse an envelope; a missing parentBeaconBlockRoot becomes the zero hash. Raises WireError if invalid."""
        fields = to_object(obj, "envelope")
        root = fields.get("parentBeaconBlockRoot")
        return cls(
            parent_beacon_block_root=b"\0" * 32 if root is None else to_bytes(root, 32, "parentBeaconBlockRoot"),
            payload=ExecutionPayload.from_json(_required_field(fields, "executionPayload")),
        )


class ForkchoiceState(msgspec.Struct, frozen=True):
    """ForkchoiceStateV1: the head, safe and finalized block hashes.

    Attributes:
        era: The rewind counter that begins with this update, or 0. Our extension; other clients ignore it.
    """

    head: bytes
    safe: bytes
    finalized: bytes
    era: int = 0

    def to_json(self) -> dict[str, Any]:
        """Serialize the state for engine_forkchoiceUpdated."""
        return {
            "headBlockHash": data(self.head),
            "safeBlockHash": data(self.safe),
            "finalizedBlockHash": data(self.finalized),
            **({"era": quantity(self.era)} if self.era else {}),
        }

    @classmethod
    def from_json(cls, obj: Any) -> ForkchoiceState:
        """Parse a forkchoice state. Raises WireError naming the invalid field."""
        fields = to_object(obj, "forkchoiceState")
        return cls(
            head=to_bytes(_required_field(fields, "headBlockHash"), 32, "headBlockHash"),
            safe=to_bytes(_required_field(fields, "safeBlockHash"), 32, "safeBlockHash"),
            finalized=to_bytes(_required_field(fields, "finalizedBlockHash"), 32, "finalizedBlockHash"),
            era=to_int(fields.get("era", 0), "era", 5),
        )


class PayloadStatus(msgspec.Struct, frozen=True):
    """PayloadStatusV1; `status` is one of VALID, INVALID, SYNCING, ACCEPTED."""

    status: str
    latest_valid_hash: bytes | None = None
    validation_error: str | None = None

    def to_json(self) -> dict[str, Any]:
        """Serialize the status for an Engine API response."""
        return {
            "status": self.status,
            "latestValidHash": None if self.latest_valid_hash is None else data(self.latest_valid_hash),
            "validationError": self.validation_error,
        }

    @classmethod
    def from_json(cls, obj: Any) -> PayloadStatus:
        """Parse a payload status. Raises WireError if invalid."""
        fields = to_object(obj, "payloadStatus")
        status = _required_field(fields, "status")
        if status not in (VALID, INVALID, SYNCING, ACCEPTED, "INVALID_BLOCK_HASH"):
            raise WireError(f"status: unknown payload status {status!r}")
        latest = fields.get("latestValidHash")
        error = fields.get("validationError")
        return cls(
            status=status,
            latest_valid_hash=None if latest is None else to_bytes(latest, 32, "latestValidHash"),
            validation_error=None if error is None else str(error),
        )


def has_only_deposits(transactions: Sequence[bytes]) -> bool:
    """Return whether all transactions are deposits. Such a block, like a fork's first, is not streamed."""
    return all(raw[:1] == DEPOSIT_PREFIX for raw in transactions)


def envelope_to_bytes(envelope: Envelope) -> bytes:
    """Encode an envelope for the Raft log as a MessagePack array that starts with the format version."""
    values = msgspec.structs.asdict(envelope.payload)
    values["base_fee_per_gas"] = envelope.payload.base_fee_per_gas.to_bytes(
        32, "big"
    )  # a u256 does not fit in a MessagePack integer
    fields = list(values.values())
    packed: bytes = msgpack.packb([ENVELOPE_VERSION, envelope.parent_beacon_block_root, fields])
    return packed


def envelope_from_bytes(raw: bytes) -> Envelope:
    """Decode the output of `envelope_to_bytes`. Raises WireError for any other input."""
    try:
        version, root, fields = msgpack.unpackb(raw, use_list=True)
        if version != ENVELOPE_VERSION:
            raise WireError(f"envelope: unknown version {version!r}")
        names = ExecutionPayload.__struct_fields__
        values = dict(zip(names, fields, strict=True))
        values["base_fee_per_gas"] = int.from_bytes(values["base_fee_per_gas"], "big")
        payload = msgspec.convert(values, ExecutionPayload)
        return Envelope(msgspec.convert(root, bytes), payload)
    except WireError:
        raise
    except Exception as error:  # any msgpack or msgspec error means that the peer sent invalid bytes
        raise WireError(f"envelope: {error}") from error


def _required_field(fields: Mapping[str, Any], name: str) -> Any:
    if name not in fields:
        raise WireError(f"missing field {name}")
    return fields[name]


def _parse_transactions(value: Any) -> tuple[bytes, ...]:
    if value is None:
        return ()
    if not isinstance(value, list) or len(value) > TRANSACTIONS_PER_BLOCK_MAX:
        raise WireError("transactions: expected an array of hex data")
    return tuple(to_bytes(tx, None, "transactions") for tx in value)
