"""Replay real blocks from a witness: parent header, payload attributes, trie nodes and the expected block hash.

The format is that of kona's executor fixtures (JSON, optionally gzipped): `chain`, `parent_header`,
`payload_attributes`, `witness` (hash → bytes), `rollup_config`, `expected_block_hash`.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import MissingState
from flashblocks.execution.evm import backend, precompiles
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.transaction import decode_transaction, recover_sender
from flashblocks.execution.state.world import WorldState
from flashblocks.wire.engine import PayloadAttributes
from flashblocks.wire.files import read_json


class BlockFixture(msgspec.Struct, frozen=True):
    """The inputs and expected hash of one real block to rebuild."""

    name: str
    spec: ChainSpec
    parent: Header
    attributes: PayloadAttributes
    witness: dict[bytes, bytes]
    expected_hash: bytes


class ReplayResult(msgspec.Struct, frozen=True):
    """The result of replaying one fixture file. `cpu_ms` is 0 if no clock was given."""

    file: str
    hash_match: bool
    gas: int
    cpu_ms: float
    mgas_per_s: float
    block_hash: bytes
    expected_hash: bytes
    error: str | None = None  # why the block could not be rebuilt

    @staticmethod
    def failed(file: str, error: str) -> ReplayResult:
        """Return the result for a file that could not be replayed."""
        return ReplayResult(file, False, 0, 0.0, 0.0, b"", b"", error)


def load_fixture(path: str | Path) -> BlockFixture:
    """Read a fixture file. Raises OSError, or ValueError if the file is malformed."""
    try:
        return parse_fixture(read_json(path), Path(path).name)
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"not a block fixture: {type(error).__name__}: {error}") from error


def parse_fixture(vector: dict[str, Any], name: str) -> BlockFixture:
    """Parse a fixture's JSON object. Fork times missing from `rollup_config` default to the chain's known times."""
    rollup = vector["rollup_config"]
    op_config = rollup.get("chain_op_config") or {}
    spec = ChainSpec.with_times(
        rollup["l2_chain_id"],
        rollup,
        eip1559_denominator=op_config.get("eip1559DenominatorCanyon", 250),
        eip1559_elasticity=op_config.get("eip1559Elasticity", 6),
    )
    attributes = vector["payload_attributes"]
    minimum, params, gas_limit = (attributes.get(name) for name in ("minBaseFee", "eip1559Params", "gasLimit"))
    return BlockFixture(
        name=name,
        spec=spec,
        parent=_parse_header(vector["parent_header"]),
        attributes=PayloadAttributes(
            timestamp=_parse_int(attributes["timestamp"]),
            prev_randao=_parse_hex(attributes["prevRandao"]),
            fee_recipient=_parse_hex(attributes["suggestedFeeRecipient"]),
            parent_beacon_block_root=_parse_hex(attributes["parentBeaconBlockRoot"]),
            transactions=tuple(_parse_hex(raw) for raw in attributes.get("transactions") or ()),
            no_tx_pool=True,
            gas_limit=_parse_int(vector["parent_header"]["gasLimit"] if gas_limit is None else gas_limit),
            eip1559_params=bytes(8) if params is None else _parse_hex(params),
            min_base_fee=None if minimum is None else _parse_int(minimum),
        ),
        witness={bytes.fromhex(key.removeprefix("0x")): _parse_hex(value) for key, value in vector["witness"].items()},
        expected_hash=_parse_hex(vector["expected_block_hash"]),
    )


def rebuild_block(fixture: BlockFixture, sub_blocks: int = 1) -> Header:
    """Rebuild the block in `sub_blocks` pieces, sealing after each, and return the final header."""
    state = WorldState.from_witness(fixture.parent.state_root, fixture.witness)
    ancestors = WitnessBlockHashes(fixture.parent, fixture.witness)
    block = OpenBlock.start(fixture.spec, fixture.parent, state, fixture.attributes, block_hashes=ancestors)
    raws = fixture.attributes.transactions
    at = 0
    for piece in range(sub_blocks):
        end = len(raws) * (piece + 1) // sub_blocks
        for raw in raws[at:end]:
            tx = decode_transaction(raw)
            recover_sender(tx)
            block.append(tx)
        at = end
        try:
            sealed = block.assemble()
        except MissingState:
            # A witness covers only the complete block. If a slot is cleared and set again, an intermediate root may
            # need a trie node that the witness lacks.
            if at == len(raws):
                raise
    return sealed.header


BlockRebuilder = Callable[[BlockFixture, int], Header]
"""A function that rebuilds a fixture's block in N pieces: `rebuild_block`, or another engine for comparison."""


class WitnessBlockHashes:
    """A BLOCKHASH lookup that follows parent hashes through the ancestor headers in a witness."""

    def __init__(self, parent: Header, witness: dict[bytes, bytes]) -> None:
        self._hashes = {parent.number: parent.hash, parent.number - 1: parent.parent_hash}
        self._oldest = parent.number - 1
        self._witness = witness

    def __call__(self, number: int) -> bytes | None:
        """Return an ancestor's hash, or None if the witness does not reach that far back."""
        while number < self._oldest:
            encoded = self._witness.get(self._hashes[self._oldest])
            if encoded is None:
                return None
            self._hashes[self._oldest - 1] = Header.from_rlp(encoded).parent_hash
            self._oldest -= 1
        return self._hashes.get(number)


def replay_file(
    path: str | Path,
    sub_blocks: int = 1,
    clock: Callable[[], float] | None = None,
    build: BlockRebuilder = rebuild_block,
) -> ReplayResult:
    """Rebuild the block of a fixture file and compare its hash. `clock` returns CPU seconds (`time.process_time`)."""
    fixture = load_fixture(path)
    if sub_blocks < 1:
        raise ValueError("sub_blocks must be at least 1")
    backend.warm_up()
    precompiles.warm_up()
    started = clock() if clock else 0.0
    header = build(fixture, sub_blocks)
    seconds = clock() - started if clock else 0.0
    return ReplayResult(
        file=str(path),
        hash_match=header.hash == fixture.expected_hash,
        gas=header.gas_used,
        cpu_ms=seconds * 1e3,
        mgas_per_s=header.gas_used / seconds / 1e6 if seconds else 0.0,
        block_hash=header.hash,
        expected_hash=fixture.expected_hash,
    )


def _parse_header(fields: dict[str, Any]) -> Header:
    requests = fields.get("requestsHash")
    return Header(
        parent_hash=_parse_hex(fields["parentHash"]),
        uncles_hash=_parse_hex(fields["sha3Uncles"]),
        fee_recipient=_parse_hex(fields["miner"]),
        state_root=_parse_hex(fields["stateRoot"]),
        transactions_root=_parse_hex(fields["transactionsRoot"]),
        receipts_root=_parse_hex(fields["receiptsRoot"]),
        logs_bloom=_parse_hex(fields["logsBloom"]),
        difficulty=_parse_int(fields["difficulty"]),
        number=_parse_int(fields["number"]),
        gas_limit=_parse_int(fields["gasLimit"]),
        gas_used=_parse_int(fields["gasUsed"]),
        timestamp=_parse_int(fields["timestamp"]),
        extra_data=_parse_hex(fields["extraData"]),
        prev_randao=_parse_hex(fields["mixHash"]),
        nonce=_parse_hex(fields["nonce"]),
        base_fee_per_gas=_parse_int(fields["baseFeePerGas"]),
        withdrawals_root=_parse_hex(fields["withdrawalsRoot"]),
        blob_gas_used=_parse_int(fields["blobGasUsed"]),
        excess_blob_gas=_parse_int(fields["excessBlobGas"]),
        parent_beacon_root=_parse_hex(fields["parentBeaconBlockRoot"]),
        requests_hash=None if requests is None else _parse_hex(requests),
    )


def _parse_hex(text: str) -> bytes:
    return bytes.fromhex(text.removeprefix("0x"))


def _parse_int(value: int | str) -> int:
    return int(value, 0) if isinstance(value, str) else value
