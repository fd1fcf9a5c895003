"""Random programs and transactions: revm, the interpreter and EELS agree on gas, output, logs and state root.

Our two engines also agree on their traces and access lists.
"""

import random
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.fees import BASE_FEE_VAULT
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.evm import backend
from flashblocks.execution.evm.p256 import p256_verify
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.keccak import hashed_address, hashed_slot
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.execution.rpc.access_list import create_access_list
from flashblocks.execution.rpc.tracers.access_list import AccessListTracer
from flashblocks.execution.rpc.tracers.options import TracerFactory
from flashblocks.execution.rpc.tracers.reexecution import trace_block
from flashblocks.execution.rpc.tracers.size_budget import TraceSizeBudget
from flashblocks.execution.state.code import NO_CODE, Code
from flashblocks.execution.state.trie import update
from flashblocks.execution.state.world import Account, WorldState
from flashblocks.wire.engine import PayloadAttributes
from tests.execution.eels import EelsFork, import_eels
from tests.execution.traces import TRACERS, trace_in_interpreter, trace_in_revm
from tests.support.seeds import seeds
from tests.support.transactions import sign_authorization

import_eels()
from ethereum.exceptions import EthereumException  # noqa: E402
from ethereum_rlp import rlp as eels_rlp  # noqa: E402
from ethereum_types.bytes import Bytes, Bytes32  # noqa: E402
from ethereum_types.numeric import U64, U256, Uint  # noqa: E402

PRAGUE = EelsFork("prague")
OSAKA = EelsFork("osaka")


def eels_p256(evm: Any) -> None:
    """Run OP's P256VERIFY precompile, which Ethereum's Prague lacks, with EELS's interface."""
    PRAGUE.gas.charge_gas(evm, Uint(3_450))
    if p256_verify(bytes(evm.message.data)):
        evm.output = Bytes(bytes(31) + b"\1")


PRAGUE.precompiles[PRAGUE.types.Address(bytes(18) + b"\1\0")] = eels_p256

CONTRACTS = [bytes([0x51 + n]) * 20 for n in range(3)]
COINBASE = b"\x66" * 20
SPECS = {PRAGUE: ChainSpec(chain_id=901), OSAKA: ChainSpec(chain_id=901, jovian_time=0, karst_time=0)}
PARENT = Header(
    parent_hash=b"\1" * 32,
    fee_recipient=COINBASE,
    state_root=bytes(32),
    number=0,
    gas_limit=100_000_000,
    timestamp=1_000,
    base_fee_per_gas=1_000_000,
    extra_data=b"\0" + (250).to_bytes(4, "big") + (6).to_bytes(4, "big"),
)
ATTRIBUTES = PayloadAttributes(
    timestamp=1_002,
    prev_randao=b"\x0a" * 32,
    fee_recipient=COINBASE,
    parent_beacon_block_root=bytes(32),
    gas_limit=100_000_000,
)

# Opcodes that are safe with random arguments. Memory, storage, jump and call opcodes get tailored arguments.
PLAIN_OPCODES = [
    *range(0x01, 0x0C),
    *range(0x10, 0x1F),
    *range(0x30, 0x4B),
    *range(0x50, 0x5B),
    0x5C,
    0x5D,
    0x5E,
    0x5F,
    0x00,
    0xFE,
    0x0C,
]
EDGE_VALUES = [0, 1, 2, 31, 32, 33, 64, 255, 256, 257, 2**255, 2**256 - 1, 2**255 - 1, 2**128, 2**64, 2**256 - 32]


class ProgramGenerator:
    """Generates random bytecode that runs for long: plausible arguments where they matter, arbitrary ones elsewhere."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.code = bytearray()
        self.labels: list[int] = []
        self.jumps: list[int] = []

    def push(self, value: int) -> None:
        if value == 0 and self.rng.random() < 0.5:
            self.code.append(0x5F)
            return
        data = value.to_bytes(max(1, (value.bit_length() + 7) // 8), "big")
        self.code += bytes((0x5F + len(data),)) + data

    def word(self) -> int:
        draw = self.rng.random()
        if draw < 0.45:
            return self.rng.randrange(70)
        if draw < 0.7:
            return self.rng.choice(EDGE_VALUES)
        if draw < 0.9:
            return self.rng.getrandbits(256)
        return int.from_bytes(self.rng.choice(CONTRACTS), "big")

    def push_small_values(self, *limits: int) -> None:
        for limit in limits:
            self.push(self.rng.randrange(limit))

    def call(self) -> None:
        kind = self.rng.choice([0xF1, 0xF2, 0xF4, 0xFA])
        self.push_small_values(64, 64, 64, 64)
        if kind in (0xF1, 0xF2):
            self.push(self.rng.choice([0, 0, 1, 5]))
        targets = [
            *CONTRACTS,
            bytes(19) + bytes([self.rng.choice([1, 2, 3, 4, 5, 9])]),
            b"\x99" * 20,
            TEST_ACCOUNTS[2].address,
        ]
        self.push(int.from_bytes(self.rng.choice(targets), "big"))
        if self.rng.random() < 0.5:
            self.code.append(0x5A)
        else:
            self.push_small_values(60_000)
        self.code.append(kind)

    def create(self) -> None:
        init = bytes(
            self.rng.choice([0x5F, 0x60, 0x00, 0xF3, 0xFD, 0xFF, 0x33, 0x30, 0x55])
            for _ in range(self.rng.randrange(9))
        )
        if self.rng.random() < 0.5:
            init = bytes.fromhex(
                self.rng.choice(
                    ["60015f5260205ff3", "33ff", "6001600255", "60ef5f5360015ff3", "5f5ffd", "60055f55305f5260205ff3"]
                )
            )
        self.push(int.from_bytes(init.ljust(32, b"\0"), "big"))
        self.code += b"\x5f\x52"
        if self.rng.random() < 0.4:
            self.push(self.rng.randrange(2))
            self.push_small_values(40, 3)
            self.push(self.rng.choice([0, 0, 1]))
            self.code.append(0xF5)
        else:
            self.push_small_values(40, 3)
            self.push(self.rng.choice([0, 0, 1]))
            self.code.append(0xF0)

    def step(self) -> None:
        draw = self.rng.random()
        if draw < 0.40:
            self.push(self.word())
        elif draw < 0.50:
            self.code.append(self.rng.choice([0x80, 0x81, 0x82, 0x83, 0x85, 0x8F, 0x90, 0x91, 0x92, 0x93, 0x97]))
        elif draw < 0.57:
            self.labels.append(len(self.code))
            self.code.append(0x5B)
        elif draw < 0.65:
            if self.rng.random() < 0.7:
                self.push(self.word() % 3)
            self.code += b"\x61\0\0"
            self.jumps.append(len(self.code) - 2)
            self.code.append(self.rng.choice([0x56, 0x57, 0x57]))
        elif draw < 0.74:
            self.push_small_values(200, 200)
            self.code.append(self.rng.choice([0x20, 0x52, 0x53, 0xF3, 0xFD, 0xA0, 0x51]))
        elif draw < 0.76:
            self.push_small_values(3, 3, 3, 40, 200)
            self.code.append(self.rng.choice([0xA1, 0xA2, 0xA3]))
        elif draw < 0.78:
            self.push_small_values(200, 200, 200)
            self.code.append(self.rng.choice([0x37, 0x39, 0x5E, 0x3E, 0x3E]))
        elif draw < 0.84:
            self.call()
        elif draw < 0.91:
            self.push_small_values(4)
            if self.rng.random() < 0.6:
                self.push_small_values(3)
            self.code.append(self.rng.choice([0x54, 0x55, 0x55, 0x55, 0x5C, 0x5D]))
        elif draw < 0.93:
            self.create()
        elif draw < 0.935:
            self.code.append(0xFF)
        elif draw < 0.95:
            self.code.append(0x5A)
        else:
            self.code.append(self.rng.choice(PLAIN_OPCODES))

    def generate(self) -> bytes:
        for _ in range(self.rng.choice([0, 6, 12, 17])):
            self.push(self.word())
        for _ in range(self.rng.randrange(3, 60)):
            self.step()
        for at in self.jumps:
            target = self.rng.randrange(len(self.code) + 3)
            if self.labels and self.rng.random() < 0.93:
                target = self.rng.choice(self.labels)
            self.code[at : at + 2] = target.to_bytes(2, "big")
        return bytes(self.code)


def random_world(rng: random.Random) -> dict[bytes, tuple[int, int, bytes, dict[int, int]]]:
    world: dict[bytes, tuple[int, int, bytes, dict[int, int]]] = {}
    for address in CONTRACTS:
        storage = {slot: rng.choice([1, 3, 9]) for slot in range(4) if rng.random() < 0.5}
        world[address] = (1, rng.choice([0, 5, 7]), ProgramGenerator(rng).generate(), storage)
    for wallet in TEST_ACCOUNTS[:3]:
        world[wallet.address] = (0, 10**20, b"", {})
    return world


def random_transactions(rng: random.Random) -> list[bytes]:
    raws = []
    for nonce in range(rng.choice([1, 2, 4])):
        kind = rng.choice([0, 1, 2, 2, 4])
        data = rng.randbytes(rng.choice([0, 0, 4, 36, 68, 70]))
        to: bytes | None = rng.choice(CONTRACTS)
        if kind != 4 and rng.random() < 0.12:
            to = None
            data = ProgramGenerator(rng).generate()
        fields: dict[str, Any] = {"authorization_list": (), "access_list": ()}
        if kind == 4:
            signers = [TEST_ACCOUNTS[1], TEST_ACCOUNTS[2], TEST_ACCOUNTS[0]]
            fields["authorization_list"] = [
                sign_authorization(
                    rng.choice(signers).private_key,
                    rng.choice([0, 901]),
                    rng.choice([*CONTRACTS, bytes(20), bytes(19) + b"\4"]),
                    rng.choice([0, 0, 1]),
                )
                for _ in range(rng.randrange(1, 4))
            ]
            to = rng.choice([*CONTRACTS, TEST_ACCOUNTS[1].address, TEST_ACCOUNTS[2].address])
        if kind and rng.random() < 0.4:
            fields["access_list"] = ((rng.choice(CONTRACTS), (0, 1)), (CONTRACTS[0], (2,)))
        raws.append(
            sign_transaction(
                TEST_ACCOUNTS[0].private_key,
                chain_id=901,
                nonce=nonce,
                to=to,
                value=rng.choice([0, 0, 1]),
                data=data,
                gas_limit=rng.choice([60_000, 130_000, 200_000, 250_000, 300_000]) + 40 * len(data),
                max_fee_per_gas=10**7,
                max_priority_fee_per_gas=rng.choice([0, 5]),
                kind=kind,
                **fields,
            )
        )
    return raws


Outcome = tuple[list[bytes | str], bytes]


def open_block(fork: EelsFork, world: dict[bytes, Any]) -> OpenBlock:
    accounts = {}
    for address, (nonce, balance, code, storage) in world.items():
        slots = update(None, {hashed_slot(slot): value for slot, value in storage.items()})
        accounts[hashed_address(address)] = Account(nonce, balance, Code.from_bytes(code) if code else NO_CODE, slots)
    state = WorldState().with_accounts(accounts)
    parent = PARENT
    attributes = ATTRIBUTES
    if fork is OSAKA:
        parent = msgspec.structs.replace(PARENT, extra_data=b"\1" + PARENT.extra_data[1:] + bytes(8))
        attributes = msgspec.structs.replace(ATTRIBUTES, min_base_fee=0)
    return OpenBlock.start(SPECS[fork], parent, state, attributes)


def run_ours(
    fork: EelsFork, world: dict[bytes, Any], raws: list[bytes], *, is_interpreted: bool = False
) -> tuple[Outcome, Header]:
    block = open_block(fork, world)
    block.state.force_interpreter = is_interpreted
    found: list[bytes | str] = []
    for raw in raws:
        try:
            found.append(block.append(raw).consensus_rlp())
        except InvalidTransaction:
            found.append("invalid")
    sealed = block.assemble()
    return (found, sealed.header.state_root), sealed.header


def run_eels(fork: EelsFork, world: dict[bytes, Any], raws: list[bytes], header: Header) -> Outcome:
    eels_state = fork.state
    address_of = fork.types.Address
    state = eels_state.State()
    for address, (nonce, balance, code, storage) in world.items():
        eels_state.set_account(state, address_of(address), fork.types.Account(Uint(nonce), U256(balance), Bytes(code)))
        for slot, value in storage.items():
            eels_state.set_storage(state, address_of(address), Bytes32(slot.to_bytes(32, "big")), U256(value))
    environment = fork.vm.BlockEnvironment(
        chain_id=U64(901),
        state=state,
        block_gas_limit=Uint(header.gas_limit),
        block_hashes=[Bytes32(header.parent_hash)],
        coinbase=address_of(COINBASE),
        number=Uint(1),
        base_fee_per_gas=Uint(header.base_fee_per_gas),
        time=U256(header.timestamp),
        prev_randao=Bytes32(header.prev_randao),
        excess_blob_gas=U64(0),
        parent_beacon_block_root=Bytes32(bytes(32)),
    )
    output = fork.vm.BlockOutput()
    found: list[bytes | str] = []
    for index, raw in enumerate(raws):
        before = output.block_gas_used
        typed = fork.transactions.decode_transaction
        legacy = fork.transactions.LegacyTransaction
        tx = eels_rlp.decode_to(legacy, raw) if raw[0] >= 0xC0 else typed(Bytes(raw))
        try:
            fork.fork.process_transaction(environment, output, tx, Uint(index))
        except EthereumException:
            found.append("invalid")
            continue
        receipt: Any = fork.trie.trie_get(output.receipts_trie, eels_rlp.encode(Uint(index)))
        found.append(bytes(receipt) if isinstance(receipt, bytes) else bytes(eels_rlp.encode(receipt)))
        # OP credits the base fee to a vault instead of burning it.
        fee = U256((output.block_gas_used - before) * Uint(header.base_fee_per_gas))
        vault = address_of(BASE_FEE_VAULT)
        eels_state.set_account_balance(state, vault, eels_state.get_account(state, vault).balance + fee)
    return found, bytes(eels_state.state_root(state))


def assert_engines_agree(fork: EelsFork, seed: int) -> None:
    rng = random.Random(seed)
    world = random_world(rng)
    raws = random_transactions(rng)
    ours, header = run_ours(fork, world, raws)
    interpreted, _ = run_ours(fork, world, raws, is_interpreted=True)
    assert ours == interpreted, seed
    assert ours == run_eels(fork, world, raws, header), seed


def assert_traces_agree(fork: EelsFork, seed: int) -> None:
    rng = random.Random(seed)
    world = random_world(rng)
    raws = random_transactions(rng)
    (receipts, _), _ = run_ours(fork, world, raws)
    valid = [decode_transaction(raw) for raw, receipt in zip(raws, receipts, strict=True) if receipt != "invalid"]

    def run(create_tracer: TracerFactory, budget: TraceSizeBudget) -> Any:
        return trace_block(open_block(fork, world), valid, create_tracer, budget, deadline=1, clock=lambda: 0)

    for create_tracer in TRACERS:
        assert trace_in_revm(run, create_tracer) == trace_in_interpreter(run, create_tracer), seed


def assert_access_lists_agree(fork: EelsFork, seed: int) -> None:
    rng = random.Random(seed)
    state = open_block(fork, random_world(rng)).state.base
    for tx in map(decode_transaction, random_transactions(rng)):
        message = {"sender": tx.sender, "to": tx.to, "data": tx.data, "value": tx.value, "gas": tx.gas_limit + 100_000}
        message |= {"access_list": tx.access_list, "authorization_list": tx.authorization_list}
        with patch.object(backend, "_interpret", side_effect=AssertionError("the interpreter ran")):
            in_revm = create_access_list(SPECS[fork], PARENT, state, **message)
        with patch.object(AccessListTracer, "revm_details", None):
            interpreted = create_access_list(SPECS[fork], PARENT, state, **message)
        assert in_revm == interpreted, seed


@pytest.mark.parametrize("fork", [PRAGUE, OSAKA], ids=["isthmus", "karst"])
class TestDifferential:
    @pytest.mark.release
    def test_fixed_seeds(self, fork: EelsFork) -> None:
        for seed in range(50):
            assert_engines_agree(fork, seed)

    @pytest.mark.extended
    @settings(max_examples=20, deadline=None)
    @given(seed=st.integers(1_000, 2**32))
    def test_random_seeds(self, fork: EelsFork, seed: int) -> None:
        assert_engines_agree(fork, seed)

    @pytest.mark.release
    @pytest.mark.timeout(3600)
    def test_long(self, fork: EelsFork) -> None:
        for seed in seeds(10_000, 4_000):
            assert_engines_agree(fork, seed)

    @pytest.mark.timeout(3600)
    @pytest.mark.parametrize(
        "count", [pytest.param(10, marks=pytest.mark.extended), pytest.param(500, marks=pytest.mark.release)]
    )
    def test_traces(self, fork: EelsFork, count: int) -> None:
        for seed in seeds(20_000, count):
            assert_traces_agree(fork, seed)
            assert_access_lists_agree(fork, seed)


def test_transaction_gas_cap_matches_eels() -> None:
    wallet = TEST_ACCOUNTS[0]
    world: dict[bytes, Any] = {wallet.address: (0, 10**20, b"", {})}
    for gas_limit, karst in ((1 << 24, True), ((1 << 24) + 1, False)):
        raw = sign_transaction(
            wallet.private_key, chain_id=901, nonce=0, to=CONTRACTS[0], gas_limit=gas_limit, max_fee_per_gas=10**7
        )
        for fork, accepted in ((PRAGUE, True), (OSAKA, karst)):
            ours, header = run_ours(fork, world, [raw])
            assert ours == run_eels(fork, world, [raw], header)
            assert (ours[0] != ["invalid"]) == accepted
