"""Fixtures for execution tests: a small chain with the default genesis, funded accounts and payload attributes."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import pytest

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.fees import SEQUENCER_FEE_VAULT
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.block.open_block import BuiltBlock, OpenBlock
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.evm import backend, precompiles
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.keccak import hashed_address
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.state.world import Account, WorldState
from flashblocks.op_node.deposits import L1Info, UserDeposit, encode_l1_info, encode_user_deposit
from flashblocks.wire.engine import PayloadAttributes
from tests.execution.block_factory import BlockFactory
from tests.support.vectors import recorded_blocks

GENESIS_TIME_S = 1_750_000_000


@dataclass
class Chain:
    """A chain head to build blocks on. `nonces` tracks the transactions that `send` has signed."""

    spec: ChainSpec
    head: Header
    state: WorldState
    nonces: dict[int, int] = field(default_factory=dict)
    l1: dict[str, int] = field(default_factory=dict)

    @staticmethod
    def new(accounts: dict[bytes, Account] | None = None, **genesis: Any) -> Chain:
        spec, block, state = load_genesis(default_genesis(timestamp=GENESIS_TIME_S, **genesis))
        header = block.header
        if accounts:
            state = state.with_accounts({hashed_address(a): account for a, account in accounts.items()})
            header = msgspec.structs.replace(header, state_root=state.root)
        return Chain(spec, header, state)

    def attributes(self, transactions: Iterable[bytes] = (), **changes: Any) -> PayloadAttributes:
        timestamp = self.head.timestamp + 2
        fields: dict[str, Any] = {
            "timestamp": timestamp,
            "prev_randao": b"\x0a" * 32,
            "fee_recipient": SEQUENCER_FEE_VAULT,
            "parent_beacon_block_root": b"\x0b" * 32,
            "transactions": tuple(transactions),
            "gas_limit": 140_000_000,
            "min_base_fee": 0 if self.spec.is_jovian(timestamp) else None,
        }
        return PayloadAttributes(**{**fields, **changes})

    def l1_deposit(self) -> bytes:
        info: dict[str, Any] = {
            "number": 7,
            "timestamp": self.head.timestamp,
            "base_fee": 10**9,
            "blob_base_fee": 3,
            "hash": b"\x0c" * 32,
            "sequence_number": self.head.number,
            "batcher_hash": bytes(32),
            "base_fee_scalar": 5_227,
            "blob_base_fee_scalar": 1_014_213,
            "operator_fee_scalar": 2_000_000,
            "operator_fee_constant": 77,
            "da_footprint_gas_scalar": 400,
            **self.l1,
        }
        if not self.spec.is_jovian(self.head.timestamp + 2):
            info["da_footprint_gas_scalar"] = None
        return encode_l1_info(L1Info(**info))

    def deposit(self, sender: bytes, to: bytes | None, index: int = 0, **fields: Any) -> bytes:
        return encode_user_deposit(UserDeposit(sender=sender, to=to, **fields), b"\x0c" * 32, index)

    def open(self, **changes: Any) -> OpenBlock:
        """Open the next block and append its L1-attributes deposit."""
        block = OpenBlock.start(self.spec, self.head, self.state, self.attributes(**changes))
        block.append(self.l1_deposit())
        return block

    def send(self, account: int, to: bytes | None, nonce: int | None = None, **fields: Any) -> bytes:
        if nonce is None:
            nonce = self.nonces.get(account, 0)
            self.nonces[account] = nonce + 1
        defaults = {"gas_limit": 21_000, "max_fee_per_gas": 10**9, "max_priority_fee_per_gas": 10**6}
        key = TEST_ACCOUNTS[account].private_key
        arguments: dict[str, Any] = {"chain_id": self.spec.chain_id, **defaults, **fields}
        return sign_transaction(key, nonce=nonce, to=to, **arguments)

    def advance(self, sealed: BuiltBlock) -> None:
        self.head = sealed.header
        self.state = sealed.state


@pytest.fixture(scope="session")
def block_factory() -> BlockFactory:
    return BlockFactory()


@pytest.fixture
def new_chain() -> Any:
    return Chain.new


@pytest.fixture
def chain() -> Chain:
    return Chain.new()


@pytest.fixture
def wallets() -> list[bytes]:
    return [account.address for account in TEST_ACCOUNTS]


@pytest.fixture(scope="session")
def block_vectors() -> list[Path]:
    """Return the recorded blocks of real chains."""
    return recorded_blocks()


@pytest.fixture(params=["revm", "interpreter"])
def each_engine(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the test once on revm and once on the interpreter, as if `wasmtime` could not run."""
    if request.param != "revm":
        monkeypatch.setattr(backend, "_idle_instances", [])
        monkeypatch.setattr(backend, "_selected_module", [None])


@pytest.fixture
def without_x86_wheels(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the native wheels that other processors lack."""
    monkeypatch.setattr(precompiles, "bn254_library", lambda: None)
    monkeypatch.setattr(precompiles, "has_blake2b_library", lambda: False)


@pytest.fixture(params=["installed", "portable"])
def each_platform(request: pytest.FixtureRequest) -> None:
    """Run the test once with the installed wheels, and once with only those that every processor has."""
    if request.param == "portable":
        request.getfixturevalue("without_x86_wheels")
