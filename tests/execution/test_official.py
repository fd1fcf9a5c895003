"""Ethereum's official state tests, run if ETHEREUM_TESTS names a folder with their JSON files.

They are under GeneralStateTests in `ethereum/tests`, and in the release fixtures of `execution-spec-tests`. The state
root and logs must match, after removing the balances of OP's fee vaults.
"""

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from flashblocks.execution.block.fees import BASE_FEE_VAULT, L1_FEE_VAULT, OPERATOR_FEE_VAULT, L1Parameters
from flashblocks.execution.block.transact import TransactionOutcome, apply_transaction, precompile_addresses
from flashblocks.execution.chain_spec import ECOTONE, Rules
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.keccak import hashed_address, hashed_slot, keccak256
from flashblocks.execution.primitives.rlp import encode
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.execution.state import trie
from flashblocks.execution.state.block_state import BlockState, Environment
from flashblocks.execution.state.code import Code
from flashblocks.execution.state.world import Account, WorldState

FOLDER = os.environ.get("ETHEREUM_TESTS")
PRAGUE = msgspec.structs.replace(ECOTONE, name="isthmus", isthmus=True)
FORKS = {
    "Cancun": ECOTONE,
    "Prague": PRAGUE,
    "Osaka": msgspec.structs.replace(PRAGUE, name="osaka", fjord=True, osaka=True),
}
VAULTS = BASE_FEE_VAULT, L1_FEE_VAULT, OPERATOR_FEE_VAULT
NO_FEES = L1Parameters(0, 0, 0, 0, 0, 0, 0)
BLOB_TYPE = 3
BLOB_GAS_DENOMINATOR = {"Cancun": 3_338_477, "Prague": 5_007_716, "Osaka": 5_007_716}

pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(1800),  # CALLBlake2f_MaxRounds runs four billion rounds for each fork
    pytest.mark.skipif(FOLDER is None, reason="set ETHEREUM_TESTS to a folder with Ethereum's state tests"),
]


def files() -> list[Path]:
    return sorted(Path(FOLDER).rglob("*.json")) if FOLDER else []


@pytest.mark.parametrize("path", files(), ids=lambda path: str(path.relative_to(FOLDER)))
def test_post_state_matches_official_state_tests(path: Path) -> None:
    wrong = [f"{name}: {problem}" for name, case in cases(path) if (problem := find_mismatch(*case)) is not None]
    assert not wrong, "\n".join(wrong)


def cases(path: Path) -> Iterator[tuple[str, tuple[dict[str, Any], str, dict[str, Any]]]]:
    """Yield (name, (test, fork, expected result)) for each case in a file."""
    for name, test in json.loads(path.read_text()).items():
        for fork in FORKS.keys() & test.get("post", {}).keys():
            for expected in test["post"][fork]:
                if int(expected["txbytes"][:4], 16) != BLOB_TYPE:  # OP has no blob transactions
                    yield f"{name} {fork} {expected['indexes']}", (test, fork, expected)


def find_mismatch(test: dict[str, Any], fork: str, expected: dict[str, Any]) -> str | None:
    """Run a case and describe how it differs from the expected result, or return None if it matches."""
    before = build_state(test["pre"])
    state = BlockState(before, environment(test["env"], FORKS[fork]))
    state.blob_base_fee = blob_base_fee(number(test["env"].get("currentExcessBlobGas", "0x0")), fork)
    try:
        outcome = run(state, expected)
    except InvalidTransaction as error:
        return None if "expectException" in expected else f"rejected: {error}"
    if "expectException" in expected:
        return f"not rejected: {expected['expectException']}"
    logs = keccak256(encode([[log.address, list(log.topics), log.data] for log in outcome.logs]))
    after = state.world_state()
    after = after.with_accounts({hashed_address(vault): before.account(vault) for vault in VAULTS})
    if logs.hex() != expected["logs"][2:]:
        return f"logs {outcome}"
    return None if after.root.hex() == expected["hash"][2:] else f"root {after.root.hex()}, {outcome}"


def run(state: BlockState, expected: dict[str, Any]) -> TransactionOutcome:
    tx = decode_transaction(bytes.fromhex(expected["txbytes"][2:]))
    rules = state.environment.rules
    warm = precompile_addresses(rules) | {state.environment.fee_recipient}
    outcome = apply_transaction(state, warm, tx, NO_FEES, state.environment.gas_limit)
    state.end_transaction()
    return outcome


def environment(given: dict[str, Any], rules: Rules) -> Environment:
    return Environment(
        chain_id=1,
        number=number(given["currentNumber"]),
        timestamp=number(given["currentTimestamp"]),
        fee_recipient=bytes.fromhex(given["currentCoinbase"][2:]),
        gas_limit=number(given["currentGasLimit"]),
        base_fee=number(given["currentBaseFee"]),
        prev_randao=number(given["currentRandom"]).to_bytes(32, "big"),
        rules=rules,
        block_hash=lambda wanted: keccak256(str(wanted).encode()),
    )


def build_state(accounts: dict[str, Any]) -> WorldState:
    found = {}
    for address, account in accounts.items():
        slots = {hashed_slot(number(slot)): number(value) for slot, value in account["storage"].items()}
        storage = trie.update(None, {slot: value for slot, value in slots.items() if value})
        code = Code.from_bytes(bytes.fromhex(account["code"][2:]))
        found[hashed_address(bytes.fromhex(address[2:]))] = Account(
            number(account["nonce"]), number(account["balance"]), code, storage
        )
    return WorldState().with_accounts(found)


def blob_base_fee(excess: int, fork: str) -> int:
    """Compute the blob base fee with EIP-4844's fake exponential."""
    total = 0
    term = BLOB_GAS_DENOMINATOR[fork]
    step = 1
    denominator = BLOB_GAS_DENOMINATOR[fork]
    while term > 0:
        total += term
        term = term * excess // (denominator * step)
        step += 1
    return total // denominator


def number(text: str) -> int:
    return int(text, 16)
