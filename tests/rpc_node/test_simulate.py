"""Tests of eth_simulateV1 with real execution: each call and block sees the effects of the earlier ones."""

from typing import Any

import pytest

from flashblocks.chaos.clients.erc20 import (
    SUPPLY,
    deployment_code,
    runtime_code,
    transfer_calldata,
)
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.evm.assembler import assemble
from flashblocks.rpc_node.simulate import infer_block_time_s, parse_simulation, simulate
from flashblocks.wire.base_time import BASE_TIME_PREDEPLOY
from flashblocks.wire.hexadecimal import WireError, data, to_bytes
from flashblocks.wire.jsonrpc import RpcError
from tests.support.transactions import balance_of_calldata

SPEC, GENESIS, STATE = load_genesis(default_genesis())
ALICE = TEST_ACCOUNTS[0].address
BOB = TEST_ACCOUNTS[1].address
EMPTY_ACCOUNT = b"\x11" * 20
TOKEN = bytes.fromhex("5fbdb2315678afecb367f032d93f642f64180aa3")  # Alice's first contract


def run(*blocks: dict[str, Any], **options: Any) -> list[dict[str, Any]]:
    request = parse_simulation({"blockStateCalls": list(blocks)} | options)
    return simulate(SPEC, GENESIS.header, STATE, request, lambda number: None)


def call(sender: bytes, to: bytes | None, value: int = 0, calldata: bytes = b"") -> dict[str, Any]:
    fields = {"from": data(sender), "value": hex(value), "input": data(calldata)}
    return fields if to is None else fields | {"to": data(to)}


def test_calls_and_blocks_see_earlier_effects() -> None:
    first, second = run(
        {"calls": [call(ALICE, None, calldata=deployment_code()), call(ALICE, TOKEN, 0, transfer_calldata(BOB, 5))]},
        {"calls": [call(BOB, TOKEN, 0, balance_of_calldata(BOB)), call(ALICE, TOKEN, 0, balance_of_calldata(ALICE))]},
    )
    assert [each["status"] for each in first["calls"]] == ["0x1", "0x1"]
    (log,) = first["calls"][1]["logs"]
    assert (log["address"], log["blockHash"], log["logIndex"]) == (data(TOKEN), first["hash"], "0x0")
    assert [int(each["returnData"], 16) for each in second["calls"]] == [5, SUPPLY - 5]
    assert (first["number"], second["number"], second["parentHash"]) == ("0x1", "0x2", first["hash"])
    assert int(second["timestamp"], 16) > int(first["timestamp"], 16) > GENESIS.header.timestamp
    assert first["transactions"] == list(dict.fromkeys(first["transactions"]))


def test_overrides_of_accounts_and_of_the_block() -> None:
    probe = bytes.fromhex("435f524260205260405ff3")  # NUMBER at 0, TIMESTAMP at 32
    (block,) = run(
        {
            "blockOverrides": {"time": hex(GENESIS.header.timestamp + 99), "feeRecipient": data(BOB)},
            "stateOverrides": {data(EMPTY_ACCOUNT): {"code": data(probe), "balance": "0x5"}},
            "calls": [call(ALICE, EMPTY_ACCOUNT), call(EMPTY_ACCOUNT, ALICE, 5)],
        }
    )
    out = to_bytes(block["calls"][0]["returnData"])
    assert (int.from_bytes(out[:32], "big"), int.from_bytes(out[32:], "big")) == (1, GENESIS.header.timestamp + 99)
    assert block["calls"][1]["status"] == "0x1"
    assert block["miner"] == data(BOB)


def test_skipped_numbers_become_empty_blocks() -> None:
    probe = bytes.fromhex("4360005260206000f3")  # NUMBER
    first, *between, last = run(
        {"calls": [call(ALICE, BOB, 1)]},
        {
            "blockOverrides": {"number": "0x5"},
            "stateOverrides": {data(EMPTY_ACCOUNT): {"code": data(probe)}},
            "calls": [call(ALICE, EMPTY_ACCOUNT)],
        },
    )
    assert [each["number"] for each in between] == ["0x2", "0x3", "0x4"]
    assert all(each["calls"] == each["transactions"] == [] for each in between)
    assert int(last["calls"][0]["returnData"], 16) == 5
    chain = [first, *between, last]
    assert [each["parentHash"] for each in chain[1:]] == [each["hash"] for each in chain[:-1]]
    times = [int(each["timestamp"], 16) for each in chain]
    assert times == sorted(set(times))


@pytest.mark.parametrize(("timestamps", "expected_s"), [([], 2), ([5], 2), ([5, 6, 7], 1), ([5, 65, 77, 101], 12)])
def test_block_time_is_the_smallest_interval(timestamps: list[int], expected_s: int) -> None:
    assert infer_block_time_s(timestamps) == expected_s


def test_denim_blocks_are_200_ms_apart() -> None:
    spec, genesis, state = load_genesis(default_genesis(jovian_time=0, karst_time=0, denim_time=0))
    timestamp_call = call(ALICE, BASE_TIME_PREDEPLOY, calldata=bytes.fromhex("5745a677"))  # timestampMs()
    begins_ms = 1000 * genesis.header.timestamp
    later = {"blockOverrides": {"time": hex(genesis.header.timestamp + 1)}, "calls": [timestamp_call]}
    request = parse_simulation({"blockStateCalls": [{"calls": [timestamp_call]}] * 6 + [later] * 2})
    blocks = simulate(spec, genesis.header, state, request, lambda number: None)
    due_ms = [begins_ms + 200 * place for place in range(1, 9)]
    assert [int(block["timestampMs"], 16) for block in blocks] == due_ms
    assert [int(block["calls"][0]["returnData"], 16) for block in blocks] == due_ms
    assert [int(block["timestamp"], 16) for block in blocks] == [each // 1000 for each in due_ms]


def test_failed_call_is_a_result_not_an_rpc_error() -> None:
    code = {data(EMPTY_ACCOUNT): {"code": data(runtime_code())}, data(BOB): {"code": "0xfe"}}
    (block,) = run(
        {
            "stateOverrides": code,
            "calls": [call(ALICE, EMPTY_ACCOUNT), call(ALICE, BOB) | {"gas": "0xffff"}, call(ALICE, ALICE, 1)],
        }
    )
    reverted, failed, fine = block["calls"]
    assert (reverted["status"], reverted["error"]["code"]) == ("0x0", 3)
    assert (failed["status"], failed["error"]["code"]) == ("0x0", -32015)
    assert fine["status"] == "0x1"
    assert "error" not in fine


def test_full_transactions() -> None:
    (block,) = run({"calls": [call(ALICE, BOB, 7)]}, returnFullTransactions=True)
    (transaction,) = block["transactions"]
    assert (transaction["from"], transaction["to"], transaction["value"]) == (data(ALICE), data(BOB), "0x7")


@pytest.mark.parametrize(
    ("block", "code"),
    [
        ({"calls": [call(EMPTY_ACCOUNT, ALICE, 1)]}, -38014),
        ({"calls": [call(ALICE, BOB) | {"gas": "0x1"}]}, -38013),
        ({"calls": [call(ALICE, BOB) | {"gas": hex(10**12)}]}, -38015),
        ({"blockOverrides": {"number": "0x0"}}, -38020),
        ({"blockOverrides": {"number": "0x101"}}, -38026),
        ({"blockOverrides": {"time": "0x1"}}, -38021),
    ],
)
def test_rejects_impossible_blocks(block: dict[str, Any], code: int) -> None:
    with pytest.raises(RpcError) as rejected:
        run(block)
    assert rejected.value.code == code


@pytest.mark.parametrize("request_", [None, {}, {"blockStateCalls": []}, {"blockStateCalls": {}}])
def test_rejects_malformed_requests(request_: Any) -> None:
    with pytest.raises(RpcError):
        parse_simulation(request_)


FEES = {"maxFeePerGas": hex(10**10), "maxPriorityFeePerGas": "0x1"}


def test_with_validation_a_call_is_a_transaction_with_nonce_and_fees() -> None:
    first, second = run(
        {"calls": [call(ALICE, BOB, 7) | FEES | {"nonce": "0x0"}, call(ALICE, BOB, 7) | FEES]},
        {"calls": [call(ALICE, BOB, 7) | FEES | {"nonce": "0x2", "gas": "0x5208"}]},
        validation=True,
        returnFullTransactions=True,
    )
    assert [each["nonce"] for each in first["transactions"]] == ["0x0", "0x1"]
    assert int(first["baseFeePerGas"], 16) > 0
    transferred = {"returnData": "0x", "logs": [], "gasUsed": "0x5208", "maxUsedGas": "0x5208", "status": "0x1"}
    assert second["calls"][0] == transferred


@pytest.mark.parametrize(("validation", "gas"), [(True, 1 << 24), (False, 50_000_000)])
def test_default_gas_obeys_karsts_cap_only_with_validation(validation: bool, gas: int) -> None:
    spec, genesis, state = load_genesis(default_genesis(jovian_time=0, karst_time=0))
    request = {"blockStateCalls": [{"calls": [call(ALICE, BOB) | FEES]}], "returnFullTransactions": True}
    simulation = parse_simulation(request | {"validation": validation})
    (block,) = simulate(spec, genesis.header, state, simulation, lambda number: None)
    assert (block["calls"][0]["status"], block["transactions"][0]["gas"]) == ("0x1", hex(gas))


@pytest.mark.parametrize(
    ("changed", "code"),
    [
        ({"nonce": "0x5"}, -38011),
        ({"maxFeePerGas": "0x0", "maxPriorityFeePerGas": "0x0"}, -38012),
        ({"gas": "0x1"}, -38013),
        ({"from": data(EMPTY_ACCOUNT)}, -38014),
        ({"to": None, "input": "0x" + "00" * 49_153}, -38025),
        ({"maxPriorityFeePerGas": hex(10**11)}, -32602),
    ],
)
def test_validation_error_codes(changed: dict[str, Any], code: int) -> None:
    deployed = {data(TOKEN): {"code": data(runtime_code()), "balance": hex(10**18)}}
    block = {"stateOverrides": deployed, "calls": [call(ALICE, BOB, 7) | {"gas": "0x100000"} | FEES | changed]}
    with pytest.raises(RpcError) as rejected:
        run(block, validation=True)
    assert rejected.value.code == code
    again = {"stateOverrides": {data(ALICE): {"nonce": "0x3"}}, "calls": [call(ALICE, BOB) | FEES | {"nonce": "0x2"}]}
    with pytest.raises(RpcError) as rejected:
        run(again, validation=True)
    assert rejected.value.code == -38010


FORWARD_VALUE = f"push0 push0 push0 push0 callvalue {data(EMPTY_ACCOUNT)} gas call"
FORWARDER = assemble(FORWARD_VALUE + " stop")
FAILING = assemble(FORWARD_VALUE + " push0 push0 revert")
SELF_DESTRUCTING = assemble(f"{data(EMPTY_ACCOUNT)} selfdestruct")
CONTRACT = b"\x22" * 20


def transfers(code: bytes) -> list[tuple[str, str, int]]:
    """Return the traced (sender, recipient, wei) transfers when Alice sends 7 wei to a contract with this code."""
    blocks = [{"stateOverrides": {data(CONTRACT): {"code": data(code)}}, "calls": [call(ALICE, CONTRACT, 7)]}]
    (block,) = run(*blocks, traceTransfers=True)
    (plain,) = run(*blocks)
    assert (block["logsBloom"], block["receiptsRoot"]) == (plain["logsBloom"], plain["receiptsRoot"])
    assert block["calls"][0]["gasUsed"] == plain["calls"][0]["gasUsed"]
    logs = block["calls"][0]["logs"]
    assert [log["logIndex"] for log in logs] == [hex(position) for position in range(len(logs))]
    assert {log["address"] for log in logs} <= {"0x" + "ee" * 20}
    return [("0x" + log["topics"][1][26:], "0x" + log["topics"][2][26:], int(log["data"], 16)) for log in logs]


def test_trace_transfers_logs_ether_movements() -> None:
    in_ = (data(ALICE), data(CONTRACT), 7)
    out = (data(CONTRACT), data(EMPTY_ACCOUNT), 7)
    assert transfers(b"") == [in_]
    assert transfers(FORWARDER) == [in_, out]
    assert transfers(SELF_DESTRUCTING) == [in_, out]
    assert transfers(FAILING) == []


def test_max_used_gas_is_before_refunds() -> None:
    """Clearing a slot earns a refund, but the gas before the refund must still be available."""
    clears = assemble("push0 push0 sstore stop")
    code = {data(EMPTY_ACCOUNT): {"code": data(clears), "state": {"0x0": "0x" + "00" * 31 + "01"}}}
    (block,) = run({"stateOverrides": code, "calls": [call(ALICE, EMPTY_ACCOUNT)]})
    used, most = (int(block["calls"][0][name], 16) for name in ("gasUsed", "maxUsedGas"))
    assert (most, used) == (21_000 + 2 + 2 + 5_000, most - 4_800)


def test_gas_price_is_base_fee_plus_tip() -> None:
    pays = {data(EMPTY_ACCOUNT): {"code": data(assemble("basefee gasprice sub push0 mstore 32 push0 return"))}}
    fees = {"maxFeePerGas": "0x3b9aca00", "maxPriorityFeePerGas": "0xb"}
    for block in ({}, {"blockOverrides": {"baseFee": "0x64", "coinbase": None}}):
        (result,) = run({**block, "stateOverrides": pays, "calls": [call(ALICE, EMPTY_ACCOUNT) | fees]})
        assert int(result["calls"][0]["returnData"], 16) == 11
    impossible = call(ALICE, BOB) | fees | {"maxPriorityFeePerGas": "0x3b9aca01"}
    for validation in (False, True):
        with pytest.raises(RpcError, match="max priority fee per gas higher than max fee per gas") as rejected:
            run({"calls": [impossible]}, validation=validation)
        assert rejected.value.code == -32602


def test_rejects_unknown_overrides_and_too_many_blocks() -> None:
    with pytest.raises(WireError, match="block overrides: withdrawals"):
        run({"blockOverrides": {"withdrawals": []}})
    with pytest.raises(RpcError) as rejected:
        parse_simulation({"blockStateCalls": [{}] * 300})
    assert rejected.value.code == -38026
