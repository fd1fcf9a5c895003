"""Create and load genesis files in the format of op-geth and op-reth."""

from collections.abc import Callable, Sequence
from typing import Any

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block import fees
from flashblocks.execution.block.base_time import (
    ADMIN_SLOT,
    IMPLEMENTATION,
    IMPLEMENTATION_SLOT,
    PROXY_ADMIN,
    implementation_code,
    proxy_code,
)
from flashblocks.execution.block.gas_price_oracle import gas_price_oracle_code
from flashblocks.execution.block.predeploys import l1_block_code, message_passer_code
from flashblocks.execution.block.preinstalls import preinstalls
from flashblocks.execution.block.system_calls import BEACON_ROOTS_ADDRESS, BEACON_ROOTS_CODE, HISTORY_CODE
from flashblocks.execution.block.weth import weth_code
from flashblocks.execution.chain_spec import DEFAULT_EIP1559_DENOMINATOR, DEFAULT_EIP1559_ELASTICITY, ChainSpec
from flashblocks.execution.primitives.header import EMPTY_REQUESTS_HASH, EMPTY_ROOT, Block, Header
from flashblocks.execution.primitives.keccak import hashed_address, hashed_slot
from flashblocks.execution.state.block_state import HISTORY_ADDRESS
from flashblocks.execution.state.code import Code
from flashblocks.execution.state.fork_markers import unfetched_storage, write_slots
from flashblocks.execution.state.world import Account, WorldState
from flashblocks.wire.base_time import BASE_TIME_PREDEPLOY as BASE_TIME
from flashblocks.wire.sizes import DEFAULT_GAS_LIMIT

DEFAULT_CHAIN_ID = 901
DENIM_GAS_LIMIT = 20_000_000
"""Gas limit of a 200 ms block: enough for the largest allowed transaction (EIP-7825)."""
DENIM_EIP1559_DENOMINATOR = 2_500
"""Ten times the usual denominator, so that ten times as many blocks move the base fee at the same rate."""
DEFAULT_TIMESTAMP_S = 1_735_689_600
DEFAULT_BASE_FEE_WEI = 1_000_000
FUNDED_BY_DEFAULT = tuple([funded.address for funded in TEST_ACCOUNTS])
PROXY_ADMIN_SLOT = f"0x{ADMIN_SLOT:064x}"
"""EIP-1967. The real message passer is a proxy; if it has no storage, op-geth omits the withdrawals root."""
FUNDED_BALANCE_WEI = 10_000 * 10**18
ALLOC_BATCH_ACCOUNTS = 10_000

_BLOCK_FORKS = (
    "homestead", "eip150", "eip155", "eip158", "byzantium", "constantinople", "petersburg", "istanbul", "muirGlacier",
    "berlin", "london", "arrowGlacier", "grayGlacier", "mergeNetsplit", "bedrock",
)  # fmt: skip
_TIME_FORKS = (
    "regolith", "shanghai", "canyon", "cancun", "ecotone", "fjord", "granite", "holocene", "prague", "isthmus",
)  # fmt: skip


def default_genesis(
    chain_id: int = DEFAULT_CHAIN_ID,
    timestamp: int = DEFAULT_TIMESTAMP_S,
    gas_limit: int | None = None,
    funded: Sequence[bytes] = FUNDED_BY_DEFAULT,
    *,
    jovian_time: int | None = None,
    karst_time: int | None = None,
    lagoon_time: int | None = None,
    denim_time: int | None = None,
    min_base_fee: int = 0,
) -> dict[str, Any]:
    """Create the genesis of a development chain: Isthmus from the start, later forks at the given Unix times.

    Every `funded` address gets 10,000 ether. The zero address gets one ether, because ether has been burnt there on
    every established chain and `cast call --trace` pays an L1 fee from it. The genesis contains the predeploys that the
    protocol needs and the preinstalls that tools expect on every OP chain.
    """
    config: dict[str, Any] = {"chainId": chain_id}
    config.update({f"{fork}Block": 0 for fork in _BLOCK_FORKS})
    config.update({"terminalTotalDifficulty": 0, "terminalTotalDifficultyPassed": True})
    config.update({f"{fork}Time": 0 for fork in _TIME_FORKS})
    if jovian_time is not None:
        config["jovianTime"] = jovian_time
    if karst_time is not None:
        config["osakaTime"] = config["karstTime"] = karst_time
    if lagoon_time is not None:
        config["lagoonTime"] = lagoon_time
    if denim_time is not None:
        config["base"] = {"denim": denim_time}
    denim = denim_time is not None and denim_time <= timestamp
    denominator = DENIM_EIP1559_DENOMINATOR if denim else DEFAULT_EIP1559_DENOMINATOR
    if gas_limit is None:
        gas_limit = DENIM_GAS_LIMIT if denim else DEFAULT_GAS_LIMIT
    config["optimism"] = {
        "eip1559Elasticity": DEFAULT_EIP1559_ELASTICITY,
        "eip1559Denominator": 50,
        "eip1559DenominatorCanyon": denominator,
    }
    spec = ChainSpec(chain_id=chain_id, isthmus_time=0, jovian_time=jovian_time, eip1559_denominator=denominator)
    jovian = spec.is_jovian(timestamp)
    return {
        "config": config,
        "nonce": "0x0",
        "timestamp": hex(timestamp),
        "extraData": "0x" + fees.encode_extra_data(spec, timestamp, bytes(8), min_base_fee if jovian else None).hex(),
        "gasLimit": hex(gas_limit),
        "difficulty": "0x0",
        "mixHash": "0x" + bytes(32).hex(),
        "coinbase": "0x" + fees.SEQUENCER_FEE_VAULT.hex(),
        "alloc": _default_alloc(funded, denim=denim),
        "number": "0x0",
        "gasUsed": "0x0",
        "parentHash": "0x" + bytes(32).hex(),
        "baseFeePerGas": hex(DEFAULT_BASE_FEE_WEI),
        "excessBlobGas": "0x0",
        "blobGasUsed": "0x0",
    }


def _default_alloc(funded: Sequence[bytes], *, denim: bool) -> dict[str, dict[str, Any]]:
    alloc: dict[str, dict[str, Any]] = {"0x" + bytes(20).hex(): {"balance": hex(10**18)}}
    for address in funded:
        alloc["0x" + address.hex()] = {"balance": hex(FUNDED_BALANCE_WEI)}
    contracts = {
        fees.L1_BLOCK: l1_block_code(),
        fees.MESSAGE_PASSER: message_passer_code(),
        fees.GAS_PRICE_ORACLE: gas_price_oracle_code(),
        fees.WETH: weth_code(),
        BEACON_ROOTS_ADDRESS: BEACON_ROOTS_CODE,
        HISTORY_ADDRESS: HISTORY_CODE,
        BASE_TIME: proxy_code(),
        **({IMPLEMENTATION: implementation_code()} if denim else {}),
        **preinstalls(),
    }
    for address, code in contracts.items():
        alloc["0x" + address.hex()] = {"balance": "0x0", "nonce": "0x1", "code": "0x" + code.hex()}
    admin_storage = {PROXY_ADMIN_SLOT: "0x" + bytes(12).hex() + PROXY_ADMIN.hex()}
    alloc["0x" + fees.MESSAGE_PASSER.hex()]["storage"] = admin_storage
    implementation_storage = (
        {f"0x{IMPLEMENTATION_SLOT:064x}": "0x" + bytes(12).hex() + IMPLEMENTATION.hex()} if denim else {}
    )
    alloc["0x" + BASE_TIME.hex()]["storage"] = admin_storage | implementation_storage
    # Nonce 1 keeps the vaults from being empty accounts (EIP-161) before their first fee.
    for address in (fees.SEQUENCER_FEE_VAULT, fees.BASE_FEE_VAULT, fees.L1_FEE_VAULT, fees.OPERATOR_FEE_VAULT):
        alloc["0x" + address.hex()] = {"balance": "0x0", "nonce": "0x1"}
    return alloc


def load_genesis(genesis: dict[str, Any], state: WorldState | None = None) -> tuple[ChainSpec, Block, WorldState]:
    """Return the chain spec, the genesis block and its state from a parsed genesis file.

    Args:
        state: The state of its `alloc`, if that is already built.

    Raises:
        ValueError: If the genesis has an invalid value.
        KeyError: If the genesis lacks a required field.
    """
    spec = ChainSpec.from_genesis(genesis)
    state = build_alloc_state(genesis["alloc"]) if state is None else state
    timestamp = _parse_int(genesis.get("timestamp", 0))
    isthmus = spec.is_isthmus(timestamp)
    header = Header(
        parent_hash=_parse_hex(genesis.get("parentHash") or "0x" + bytes(32).hex()),
        fee_recipient=_parse_hex(genesis.get("coinbase", "0x" + bytes(20).hex())),
        state_root=state.root,
        number=_parse_int(genesis.get("number") or 0),
        gas_limit=_parse_int(genesis["gasLimit"]),
        gas_used=_parse_int(genesis.get("gasUsed") or 0),
        timestamp=timestamp,
        extra_data=_parse_hex(genesis.get("extraData", "0x")),
        prev_randao=_parse_hex(genesis.get("mixHash", "0x" + bytes(32).hex())),
        nonce=_parse_int(genesis.get("nonce", 0)).to_bytes(8, "big"),
        difficulty=_parse_int(genesis.get("difficulty", 0)),
        base_fee_per_gas=_parse_int(genesis.get("baseFeePerGas") or 1_000_000_000),
        withdrawals_root=state.storage_root(fees.MESSAGE_PASSER) if isthmus else EMPTY_ROOT,
        blob_gas_used=_parse_int(genesis.get("blobGasUsed") or 0),
        excess_blob_gas=_parse_int(genesis.get("excessBlobGas") or 0),
        requests_hash=EMPTY_REQUESTS_HASH if isthmus else None,
    )
    return spec, Block(header, ()), state


def build_alloc_state(alloc: dict[str, Any], progress: Callable[[str, int, int], None] = lambda *_: None) -> WorldState:
    """Return the state that a genesis `alloc` describes, reporting (task, done, total). Raises ValueError."""
    addresses = {hashed_address(_parse_hex(address)): address for address in alloc}
    keys = sorted(addresses)  # so that each batch changes its own part of the trie
    state = WorldState()
    for at in range(0, len(keys), ALLOC_BATCH_ACCOUNTS):
        batch = {key: addresses[key] for key in keys[at : at + ALLOC_BATCH_ACCOUNTS]}
        state = state.with_accounts({key: parse_alloc_account(alloc[a], _parse_hex(a)) for key, a in batch.items()})
        progress("importing accounts", at + len(batch), len(keys))
    return state


def parse_alloc_account(entry: dict[str, Any], address: bytes = b"") -> Account:
    """Parse an account of a genesis `alloc`. With the `part` flag (forked chains), slots may be unfetched."""
    slots = {
        hashed_slot(int.from_bytes(_parse_hex(slot), "big")): int.from_bytes(_parse_hex(value), "big")
        for slot, value in (entry.get("storage") or {}).items()
    }
    code = Code.from_bytes(_parse_hex(entry.get("code") or "0x"))
    storage = write_slots(unfetched_storage(address) if entry.get("part") else None, slots)
    return Account(_parse_int(entry.get("nonce") or 0), _parse_int(entry.get("balance") or 0), code, storage)


def _parse_hex(text: str) -> bytes:
    digits = text.removeprefix("0x")
    return bytes.fromhex(digits if len(digits) % 2 == 0 else "0" + digits)


def _parse_int(value: int | str) -> int:
    return int(value, 0) if isinstance(value, str) else value
