"""The genesis of a forked chain: a block on top of the pinned one, with today's time and a few system accounts.

All other state is imported when a transaction touches it. The state that the protocol touches in every block must be
present from the start, so a block is dry-run on the fetched state until nothing is missing.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final

import msgspec

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block import fees
from flashblocks.execution.block.base_time import IMPLEMENTATION as BASE_TIME_CODE
from flashblocks.execution.block.base_time import MILLIS_PART_SLOT
from flashblocks.execution.block.genesis import FUNDED_BALANCE_WEI, default_genesis
from flashblocks.execution.block.system_calls import BEACON_ROOTS_ADDRESS
from flashblocks.execution.block.transact import PRECOMPILE_ADDRESSES
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction
from flashblocks.execution.state.block_state import HISTORY_ADDRESS
from flashblocks.execution.state.fork_import import FetchedAccount, FetchedState
from flashblocks.execution.state.fork_markers import FORK_ADDRESS
from flashblocks.fork.pinned_block import LATER_FORKS, CannotFork, PinnedBlock
from flashblocks.fork.requests import IMPLEMENTATION_SLOT, StateKey, history_slot
from flashblocks.op_node.deposits import L1_INFO_DEPOSITOR, encode_l1_info
from flashblocks.wire.base_time import BASE_TIME_PREDEPLOY as BASE_TIME
from flashblocks.wire.base_time import GAS_LIMIT_DIVISOR, encode_base_time
from flashblocks.wire.hexadecimal import data, quantity

FEE_VAULTS: Final = (fees.SEQUENCER_FEE_VAULT, fees.BASE_FEE_VAULT, fees.L1_FEE_VAULT, fees.OPERATOR_FEE_VAULT)
SYSTEM_CONTRACTS: Final = (
    fees.L1_BLOCK,
    fees.MESSAGE_PASSER,
    fees.GAS_PRICE_ORACLE,
    *FEE_VAULTS,
    BEACON_ROOTS_ADDRESS,
    HISTORY_ADDRESS,
)
ADMIN_SLOT: Final = 0xB53127684A568B3173AE13B9F8A6016E243E63B6E8EE1178D6A717850B5D6103
L1_BLOCK_SLOTS: Final = 10
FORK_CHAIN_IDS: Final = (31_337, 1_337)
"""By default, a fork has the first of these that is not the live id, so that its transactions are invalid there."""
HARD_FORKS_SLOT: Final = 3
"""The slot of `FORK_ADDRESS` that holds one more than the number of a fork's `LATER_FORKS`, for a fork of that fork."""


def initial_keys(*, single_flashblock: bool = False) -> list[StateKey]:
    """Return the accounts and slots that every fork fetches first."""
    accounts = [
        *SYSTEM_CONTRACTS,
        L1_INFO_DEPOSITOR,
        bytes(20),
        *PRECOMPILE_ADDRESSES,
        *(each.address for each in TEST_ACCOUNTS),
        *((BASE_TIME, BASE_TIME_CODE) if single_flashblock else ()),
    ]
    slots = [*range(L1_BLOCK_SLOTS), IMPLEMENTATION_SLOT, ADMIN_SLOT]
    return [*map(StateKey, sorted(accounts)), *(StateKey(fees.L1_BLOCK, slot) for slot in slots)]


def usable_accounts(parts: FetchedState) -> tuple[bytes, ...]:
    """Return anvil's test accounts that have no code. On live chains most are delegated to sweeper contracts."""
    return tuple(each.address for each in TEST_ACCOUNTS if not parts.accounts[each.address].code)


def with_stored_hard_forks(block: PinnedBlock, stored: int) -> PinnedBlock:
    """Return `block` with the hard forks that its chain's `HARD_FORKS_SLOT` names. It is 0 unless that is a fork."""
    if not stored:
        return block
    earlier = (fork for fork in block.forks if fork not in LATER_FORKS)
    return msgspec.structs.replace(block, forks=(*earlier, *LATER_FORKS[: stored - 1]))


def fork_genesis(
    block: PinnedBlock,
    parts: FetchedState,
    now: int,
    *,
    chain_id: int | None = None,
    funded: Sequence[bytes] = (),
    emptied: Sequence[bytes] = (),
    single_flashblock: bool = False,
) -> dict[str, Any]:
    """Return the genesis file of a chain that continues from `block`.

    Args:
        parts: The fetched state.
        now: The genesis timestamp, in seconds.
        chain_id: The id that the user chose, or None for one of `FORK_CHAIN_IDS`.
        funded: Accounts whose balance is set to 10,000 ether.
        emptied: Accounts whose balance is set to zero.
        single_flashblock: Whether the fork has a block every 200 ms, with a tenth of the gas.

    Raises:
        CannotFork: If the block's rules do not allow 200 ms blocks.
    """
    new_chain_id = chain_id or next(each for each in FORK_CHAIN_IDS if each != block.chain_id)
    base = default_genesis(
        new_chain_id, now, funded=(), jovian_time=0, karst_time=0, denim_time=0 if single_flashblock else None
    )
    alloc = {data(FORK_ADDRESS): _fork_marker_account(block, single_flashblock)} | dict(_alloc_entries(parts))
    default_contracts = {
        name: base["alloc"][name] for name in map(data, SYSTEM_CONTRACTS if block.l1 is None else (HISTORY_ADDRESS,))
    }
    alloc |= {name: entry for name, entry in default_contracts.items() if not alloc.get(name, {}).get("code", "0x")[2:]}
    history = {**parts.slots.get(HISTORY_ADDRESS, {}), history_slot(block.number): block.hash}
    kept = alloc[data(HISTORY_ADDRESS)]
    alloc[data(HISTORY_ADDRESS)] = {**kept, "storage": kept.get("storage", {}) | _storage_json(history)}
    if single_flashblock and not block.single_flashblock:
        alloc |= {name: base["alloc"][name] for name in map(data, (BASE_TIME, BASE_TIME_CODE))}
    elif block.single_flashblock and data(BASE_TIME) in alloc:  # it holds the forked block's milliseconds
        contract = alloc[data(BASE_TIME)]
        whole_second = _storage_json({MILLIS_PART_SLOT.to_bytes(32, "big"): b""})
        alloc[data(BASE_TIME)] = {**contract, "storage": contract.get("storage", {}) | whole_second}
    for address, balance in (dict.fromkeys(emptied, 0) | dict.fromkeys(funded, FUNDED_BALANCE_WEI)).items():
        alloc[data(address)] = {**alloc.get(data(address), {}), "balance": quantity(balance)}
    genesis = {
        **base,
        "alloc": alloc,
        "number": quantity(block.number + 1),
        "parentHash": data(block.hash),
        "timestamp": quantity(max(now, block.timestamp + 1)),
        "forked": {
            "chainId": block.chain_id,
            "number": block.number,
            "hash": data(block.hash),
            "time": block.timestamp,
            "requiresReplayProtection": not chain_id,
        },
    }
    return genesis | ({"baseFeePerGas": quantity(block.base_fee)} if block.l1 is None else _op_fields(block, base))


def system_transactions(block: PinnedBlock, *, single_flashblock: bool = False) -> list[Transaction]:
    """Return the system transactions that start every block, for a dry run on the genesis."""
    first = [] if block.l1 is None else [encode_l1_info(block.l1)]
    first += [encode_base_time(block.number + 2, 0)] if single_flashblock else []
    return [decode_transaction(raw) for raw in first]


def _op_fields(block: PinnedBlock, base: dict[str, Any]) -> dict[str, Any]:
    """Return the genesis fields that carry over an OP chain's fork rules, fees and L1 attributes."""
    l1 = block.l1
    assert l1 is not None
    denominator, elasticity = (int.from_bytes(block.extra_data[at : at + 4], "big") for at in (1, 5))
    gas_limit = block.gas_limit
    base_fee = fees.next_base_fee(_spec(block, denominator, elasticity), _header(block))
    single_flashblock = "base" in base["config"]
    if single_flashblock and "jovian" not in block.forks:
        raise CannotFork(f"block {block.number} is older than Jovian, which 200 ms blocks require: fork a newer one")
    if single_flashblock and not block.single_flashblock:
        gas_limit = gas_limit // GAS_LIMIT_DIVISOR
        denominator = denominator * GAS_LIMIT_DIVISOR
    elif block.single_flashblock and not single_flashblock:
        gas_limit = gas_limit * GAS_LIMIT_DIVISOR
        denominator = max(1, denominator // GAS_LIMIT_DIVISOR)
    times = {f"{fork}Time": 0 for fork in _hard_forks(block, single_flashblock)}
    dropped = ("isthmusTime", "pragueTime", "jovianTime", "osakaTime", "karstTime")
    config = {name: value for name, value in base["config"].items() if name not in dropped} | times
    config["pragueTime"] = config.get("isthmusTime")
    config["skipsLostTime"] = single_flashblock or None
    config["optimism"] = {
        "eip1559Denominator": denominator,
        "eip1559DenominatorCanyon": denominator,
        "eip1559Elasticity": elasticity,
    }
    system = {
        "batcher_address": data(l1.batcher_hash[12:]),
        "base_fee_scalar": l1.base_fee_scalar,
        "blob_base_fee_scalar": l1.blob_base_fee_scalar,
        "operator_fee_scalar": l1.operator_fee_scalar,
        "operator_fee_constant": l1.operator_fee_constant,
        "min_base_fee": int.from_bytes(block.extra_data[9:], "big"),
    }
    if l1.da_footprint_gas_scalar is not None:
        system["da_footprint_gas_scalar"] = l1.da_footprint_gas_scalar
    return {
        "config": {name: value for name, value in config.items() if value is not None},
        "extraData": data(block.extra_data[:1] + denominator.to_bytes(4, "big") + block.extra_data[5:]),
        "gasLimit": quantity(gas_limit),
        "baseFeePerGas": quantity(base_fee),
        "systemConfig": system,
        "l1": {
            "number": l1.number,
            "hash": data(l1.hash),
            "base_fee": l1.base_fee,
            "blob_base_fee": l1.blob_base_fee,
        },
    }


def _hard_forks(block: PinnedBlock, single_flashblock: bool) -> list[str]:
    """Return the hard forks that a fork inherits. 200 ms blocks need Denim, which excludes Lagoon."""
    return [fork for fork in block.forks if fork != "lagoon" or not single_flashblock]


def _spec(block: PinnedBlock, denominator: int, elasticity: int) -> ChainSpec:
    return ChainSpec(
        chain_id=block.chain_id,
        jovian_time=0 if "jovian" in block.forks else None,
        eip1559_denominator=denominator,
        eip1559_elasticity=elasticity,
    )


def _header(block: PinnedBlock) -> Header:
    return Header(
        parent_hash=bytes(32),
        fee_recipient=bytes(20),
        state_root=bytes(32),
        number=block.number,
        gas_limit=block.gas_limit,
        gas_used=block.gas_used,
        timestamp=block.timestamp,
        extra_data=block.extra_data,
        prev_randao=bytes(32),
        base_fee_per_gas=block.base_fee,
        blob_gas_used=block.blob_gas_used,
    )


def _fork_marker_account(block: PinnedBlock, single_flashblock: bool) -> dict[str, Any]:
    """Return the account that marks the state as forked. Its slots hold the block's hash, number and chain id, and
    then `HARD_FORKS_SLOT`.
    """
    later_forks = sum(fork in LATER_FORKS for fork in _hard_forks(block, single_flashblock))
    words = (int.from_bytes(block.hash, "big"), block.number, block.chain_id, later_forks + 1)
    return {
        "balance": "0x0",
        "nonce": "0x1",
        "storage": {data(slot.to_bytes(32, "big")): data(word.to_bytes(32, "big")) for slot, word in enumerate(words)},
    }


def _alloc_entries(parts: FetchedState) -> Iterable[tuple[str, dict[str, Any]]]:
    """Yield the fetched accounts as genesis alloc entries. `part` marks storage that may be incomplete."""
    for address, read in parts.accounts.items():
        yield data(address), _alloc_entry(read, parts.slots.get(address, {}))


def _alloc_entry(read: FetchedAccount, slots: dict[bytes, bytes]) -> dict[str, Any]:
    entry: dict[str, Any] = {"balance": quantity(int.from_bytes(read.balance, "big")), "nonce": quantity(read.nonce)}
    if read.code:
        entry["code"] = data(read.code)
    if read.nonce or read.code:
        entry["part"] = True
        entry["storage"] = _storage_json(slots)
    return entry


def _storage_json(slots: dict[bytes, bytes]) -> dict[str, str]:
    return {data(slot): data(value.rjust(32, b"\0")) for slot, value in slots.items()}
