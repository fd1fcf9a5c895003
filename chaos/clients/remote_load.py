"""Prepare a load for any node: read the user's keys, choose fees, and state what the load can cost."""

import asyncio
import re
from contextlib import closing, suppress
from decimal import Decimal
from pathlib import Path
from typing import Final

from websockets.exceptions import WebSocketException

from flashblocks.actors.cluster.endpoints import AccountEntry
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.websocket.dial import connect_websocket
from flashblocks.actors.links.websocket.frame_server import OFFERED_SUBPROTOCOLS
from flashblocks.actors.links.websocket.stream_check import QUIET_S, NotAStream, StreamCheck
from flashblocks.chaos.clients import erc20, exchange
from flashblocks.chaos.clients.load import ERC20, SWAP, LoadError, LoadOptions, LoadTarget
from flashblocks.chaos.clients.node import NodeClient
from flashblocks.chaos.clients.senders import TIP_WEI, TRANSFER_GAS, Fees
from flashblocks.execution.evm.assembler import selector
from flashblocks.execution.primitives.signing import address_of
from flashblocks.wire.files import read_text
from flashblocks.wire.hexadecimal import WireError, data, to_int
from flashblocks.wire.pasted import parse_hex
from flashblocks.wire.sizes import JSON_BYTES_MAX

KEY_BYTES: Final = 32
KEY_PATTERN: Final = re.compile("[0-9a-fA-F]{64}")
KEY_FILE_CHARACTERS_MAX: Final = 100_000
BASE_FEE_GROWTH_MAX: Final = 8
"""The fee cap is this many times the current base fee, because the load itself raises it."""
MAX_FEE_WEI_MIN: Final = 10**8
GAS_PRICE_ORACLE: Final = "0x420000000000000000000000000000000000000F"
TRANSACTION_BYTES_MAX: Final = 200
STREAM_CHECK_S_MAX: Final = 3 * QUIET_S


def read_keys(path: Path) -> list[AccountEntry]:
    """Read one private key per line. Raises LoadError, whose message quotes neither the file nor a key-like name."""
    if KEY_PATTERN.search(str(path)) and not path.exists():
        raise LoadError("--key-file takes the name of a file that holds the key, not the key itself")
    try:
        lines = read_text(path, KEY_FILE_CHARACTERS_MAX).split("\n")
    except OSError as error:
        raise LoadError(f"--key-file {path}: {error.strerror}") from None
    except ValueError as error:
        raise LoadError(f"--key-file {error}") from None
    accounts = {}
    for number, line in enumerate(lines, 1):
        if not (text := line.partition("#")[0].strip()):
            continue
        try:
            if (key := parse_hex(text, [KEY_BYTES])) is None:
                raise ValueError
            accounts[key] = AccountEntry(data(address_of(key)), data(key))
        except ValueError:
            advice = "put one unencrypted private key of 64 hexadecimal digits on each line"
            raise LoadError(f"--key-file {path}: line {number} is not a private key; {advice}") from None
    if not accounts:
        raise LoadError(f"--key-file {path}: the file holds no key")
    return list(accounts.values())


async def prepare_load(
    rpc_url: str, streams: list[str], accounts: list[AccountEntry], options: LoadOptions
) -> tuple[LoadTarget, str]:
    """Return the target for a load of limited duration, and a statement of what it can spend. Raises LoadError."""
    node = NodeClient(rpc_url)
    try:
        chain_id = to_int(await node.call("eth_chainId"))
        fees = await _choose_fees(node)
        balances = [to_int(await node.call("eth_getBalance", each.address, "latest")) for each in accounts]
        l1_fee_wei = await _l1_fee_wei(node)
    except (RpcRejected, RpcNoResponse, WireError) as error:
        advice = "check that it is the node's JSON-RPC URL, not the stream's"
        raise LoadError(f"--rpc: the node does not serve the usual eth_ methods: {error}; {advice}") from None
    finally:
        await node.close()
    for url in streams:
        await _check_stream(url)
    if 0 in balances:
        raise LoadError(f"{accounts[balances.index(0)].address} has no ether on chain {chain_id}; fund it first")
    count = round(options.tps * options.duration_s)
    gas = count * TRANSFER_GAS
    if ERC20 in options.mix:
        count += len(accounts)  # the deployment, and a share of the tokens for every other account
        gas = erc20.DEPLOY_GAS + (count - 1) * erc20.TRANSFER_GAS
    if SWAP in options.mix:
        setup = exchange.DEPLOY_TRANSACTIONS + 2 * len(accounts)  # and at most two transactions per trader
        gas += count * exchange.SWAP_GAS + exchange.DEPLOY_TRANSACTIONS * exchange.DEPLOY_GAS
        gas += len(accounts) * (2 * exchange.FUND_GAS + exchange.APPROVE_GAS)
        count += setup
    senders = accounts[0].address if len(accounts) == 1 else f"{len(accounts)} accounts"
    statement = (
        f"This sends up to {count:,} transactions from {senders} on chain {chain_id}, and spends at most "
        f"{_ether(gas * fees.max_fee_wei)} ETH on gas, of a balance of {_ether(sum(balances))} ETH."
    )
    if l1_fee_wei:
        statement += f" The L1 data fee has no cap; at its current price it adds {_ether(count * l1_fee_wei)} ETH."
    return LoadTarget(rpc_url, streams, chain_id, accounts, fees), statement


async def _check_stream(url: str) -> None:
    """Raise LoadError if *url* turns out not to be a stream. The load reports any other failure of it."""
    with suppress(OSError, EOFError, WebSocketException):
        try:
            async with connect_websocket(url, subprotocols=OFFERED_SUBPROTOCOLS, max_size=JSON_BYTES_MAX) as connection:
                with closing(StreamCheck(connection)) as check:
                    if connection.subprotocol is None:
                        check.on_message(await asyncio.wait_for(connection.recv(), STREAM_CHECK_S_MAX))
        except NotAStream as error:
            raise LoadError(f"--stream: {error}") from None


async def _choose_fees(node: RpcClient) -> Fees:
    block = await node.call("eth_getBlockByNumber", "latest", False)
    if not isinstance(block, dict) or "baseFeePerGas" not in block:
        raise LoadError("--rpc: the chain has no base fee, and the load consists of EIP-1559 transactions")
    tip_wei = TIP_WEI
    with suppress(RpcRejected):
        tip_wei = max(tip_wei, to_int(await node.call("eth_maxPriorityFeePerGas")))
    return Fees(max(MAX_FEE_WEI_MIN, BASE_FEE_GROWTH_MAX * to_int(block["baseFeePerGas"]) + tip_wei), tip_wei)


async def _l1_fee_wei(node: RpcClient) -> int:
    """Return the current L1 data fee of one transaction; 0 on a chain that is not an OP Stack chain."""
    calldata = selector("getL1FeeUpperBound(uint256)") + TRANSACTION_BYTES_MAX.to_bytes(32, "big")
    with suppress(RpcRejected, TypeError, ValueError):
        return int(await node.call("eth_call", {"to": GAS_PRICE_ORACLE, "data": data(calldata)}, "latest"), 16)
    return 0


def _ether(wei: int) -> str:
    """Format an amount, rounded up to three significant digits."""
    unit = 10 ** max(0, len(str(wei)) - 3)
    return f"{Decimal(-(-wei // unit) * unit).scaleb(-18).normalize():f}"
