"""Injection of deposits into a development chain's next block, by sending them to every op-node, leader or not."""

from collections.abc import Awaitable, Callable, Sequence
from secrets import token_bytes
from typing import Any, Protocol

import msgspec

from flashblocks.actors.execution.fork.discovery import UNPREDICTABLE_STATE
from flashblocks.actors.links.client_list import ClientList
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.fan_out import ask_all, call_all
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.rpc_node.anvil.fork_deposits import ForkDeposits
from flashblocks.actors.rpc_node.sender import RpcSender
from flashblocks.execution.block.state_edits import StateEdit
from flashblocks.execution.pool.validation import FORK_STATE_UNAVAILABLE
from flashblocks.execution.primitives.transaction import decode_transaction, encode_deposit
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.keys import Secret
from flashblocks.wire.seal_request import SealRequest

RESPONSE_S_MAX = 1.0
L1_DEPOSIT_S_MAX = 30.0
"""On a forked chain, the op-node first fetches the state that the deposit touches."""
INCLUSION_S_MAX = 5.0
TRIES_MAX = 6
"""Half a minute in total. Retries cover a leader failing over to an op-node that missed the deposits."""
FORK_TRIES_MAX = 8
"""How often a deposit is injected on a forked chain, if it keeps touching state that was not imported."""

TakeTime = Callable[[Sequence[bytes]], Awaitable[int]]
"""Given raw deposits that are about to be sent, returns the timestamp of their block, or 0 for any."""


class Deposit(msgspec.Struct, frozen=True, kw_only=True):
    """An unsigned deposit transaction. Amounts are in wei; `mint` is newly created ether."""

    sender: bytes
    to: bytes | None
    mint: int = 0
    value: int = 0
    gas: int = 21_000
    data: bytes = b""


class DepositSealer(Protocol):
    """What seals a development chain's deposits ahead of their slot."""

    def request_for_deposits(self, timestamp: int) -> SealRequest | None:
        """Return the request to send along with forced deposits, whose block is to have `timestamp` if given."""

    async def seal_deposit(self, tx_hash: bytes, timestamp: int = 0) -> bool:
        """Seal the block that takes a forced deposit, at `timestamp` if given. Return False if no block takes it."""


class DepositInjector:
    """Injects deposits and waits for their preconfirmation, or has `sealer` seal them on a development chain.

    `fork` is None on a chain that is not forked.
    """

    def __init__(
        self,
        op_node_urls: Sequence[str],
        secret: Secret | None,
        sender: RpcSender,
        platform: Platform,
        fork: ForkDeposits | None,
    ) -> None:
        self.sealer: DepositSealer | None = None
        self._fork = fork
        self.op_nodes = ClientList(
            op_node_urls, lambda url: platform.rpc_client(url, jwt_secret=secret, timeout_s=RESPONSE_S_MAX)
        )
        self._sender = sender

    async def inject(self, *deposits: Deposit, take_time: TakeTime | None = None) -> list[str]:
        """Inject the deposits, and return their hashes once all are in a flashblock. Raise RpcError on failure."""
        for _ in range(FORK_TRIES_MAX):
            raws = [_encode(each) for each in deposits]
            if self._fork is None:
                await self._force(raws, take_time)
            else:
                decoded = [decode_transaction(raw) for raw in raws]
                imports = await self._fork.imports_for(decoded)
                nonce = await self._fork.nonce(decoded[0].sender)
                await self._force([*imports, *raws], take_time)
                if all([await self._fork.missed_state(each, nonce) for each in decoded]):
                    take_time = None  # the failed attempt has used it up
                    continue
            return [data(keccak256(raw)) for raw in raws]
        raise RpcError(SERVER_ERROR, FORK_STATE_UNAVAILABLE + UNPREDICTABLE_STATE)

    async def inject_edit(self, edit: StateEdit) -> None:
        """Inject a state edit and wait for it; a fork imports the account first. Raise RpcError on failure."""
        raw = edit.to_deposit(token_bytes(32))
        imports = [] if self._fork is None else await self._fork.imports_for_account(edit.address)
        await self._force([*imports, raw])
        receipt = await self._sender.receipt(data(keccak256(raw)))
        if receipt is None or receipt["status"] != "0x1":
            raise RpcError(SERVER_ERROR, "the account was changed or reverted at the same time; try again")

    async def inject_on_l1(self, deposit: Any) -> Any:
        """Pass `flashblocks_injectDeposit` to an op-node that responds, for clients that reach only the rpc-node."""
        responding = await call_all(self.op_nodes, "flashblocks_status")
        op_node = next((each for each in self.op_nodes if each.url in responding), None)
        if op_node is None:
            raise RpcError(SERVER_ERROR, "no built-in op-node responds; check the cluster with: flashblocks status")
        try:
            return await op_node.call("flashblocks_injectDeposit", deposit, timeout_s=L1_DEPOSIT_S_MAX)
        except RpcRejected as error:
            raise RpcError(error.code, error.message, error.data) from None
        except RpcNoResponse as error:  # asking another op-node could make the deposit twice
            raise RpcError(
                SERVER_ERROR, f"{error}; the deposit may still be executed, so check before you repeat it"
            ) from None

    async def _force(self, raws: list[bytes], take_time: TakeTime | None = None) -> None:
        """Send the deposits to every op-node, and wait for the last one's flashblock."""
        timestamp = 0 if take_time is None else await take_time(raws)
        params: list[Any] = [[data(raw) for raw in raws]]
        if self.sealer is not None and (request := self.sealer.request_for_deposits(timestamp)):
            params.append(request.to_json())
        for _ in range(TRIES_MAX):
            outcomes = await ask_all(self.op_nodes, lambda each: each.call("flashblocks_forceDeposits", *params))
            for outcome in outcomes.values():
                if isinstance(outcome, RpcRejected):  # one that does not respond is not the leader
                    raise RpcError(SERVER_ERROR, outcome.message)
            last = keccak256(raws[-1])
            if self.sealer is not None and await self.sealer.seal_deposit(last, timestamp):
                return
            if await self._sender.wait_for_inclusion(last, INCLUSION_S_MAX):
                return
        raise RpcError(SERVER_ERROR, "no block included the deposit; check the cluster with: flashblocks status")


def _encode(deposit: Deposit) -> bytes:
    return encode_deposit(
        source_hash=token_bytes(32),
        sender=deposit.sender,
        to=deposit.to,
        mint=deposit.mint,
        value=deposit.value,
        gas_limit=deposit.gas,
        data=deposit.data,
    )
