"""The methods that set balances, nonces, code, storage and token amounts on a development chain."""

from itertools import product
from typing import Any

from flashblocks.actors.execution.rpc.calls import RpcCalls
from flashblocks.actors.execution.rpc.reads import RpcReads
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.rpc_node.anvil.arguments import parse_quantity
from flashblocks.actors.rpc_node.anvil.deposit_injector import DepositInjector
from flashblocks.actors.rpc_node.dev.miner import RpcMiner
from flashblocks.execution.block.state_edits import NONCE_MAX, StateEdit
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.rpc.arguments import parse_address
from flashblocks.rpc_node.unsupported_methods import NONCE_TOO_LOW
from flashblocks.wire.hexadecimal import data, to_bytes, to_int
from flashblocks.wire.jsonrpc import INVALID_PARAMS, SERVER_ERROR, RpcError

CODE_BYTES_MAX = 250_000  # with the rest of its deposit, it fits an op-node's limit for one block
TOKEN_SLOTS_MAX = 256
"""How many of the slots that a token's getter reads are tried."""
PROBE_BITS = 0xA5  # one byte, which is the smallest field


class RpcState:
    """The state methods. Each returns once its edit is in a sealed block."""

    def __init__(self, reads: RpcReads, calls: RpcCalls, injector: DepositInjector, miner: RpcMiner) -> None:
        self._reads = reads
        self._calls = calls
        self._injector = injector
        self._miner = miner

    def operator_methods(self) -> dict[str, Method]:
        """Return the RPC handlers by method name."""
        return {
            "anvil_setBalance": self.set_balance,
            "anvil_addBalance": self.add_balance,
            "anvil_setNonce": self.set_nonce,
            "anvil_setCode": self.set_code,
            "anvil_setStorageAt": self.set_storage,
            "anvil_dealERC20": self.set_token_balance,
            "anvil_setERC20Allowance": self.set_token_allowance,
        }

    async def set_balance(self, account: Any, wei: Any) -> None:
        """Set a balance."""
        await self._apply(StateEdit(parse_address(account), balance=_parse_word(wei, "balance")))

    async def add_balance(self, account: Any, wei: Any) -> None:
        """Add to a balance, up to 2^256 - 1 wei."""
        await self._apply(StateEdit(parse_address(account), added_balance=_parse_word(wei, "balance")))

    async def set_nonce(self, account: Any, nonce: Any) -> None:
        """Raise a nonce."""
        wanted = parse_quantity(nonce, "nonce")
        if wanted > NONCE_MAX:
            raise RpcError(INVALID_PARAMS, "nonce: expected a quantity below 2^63")
        if wanted < to_int(await self._reads.nonce(account, "pending")):
            raise RpcError(SERVER_ERROR, NONCE_TOO_LOW)
        await self._apply(StateEdit(parse_address(account), nonce=wanted))

    async def set_code(self, account: Any, code: Any) -> None:
        """Replace an account's code, and keep its nonce and storage."""
        raw = to_bytes(code, None, "code")
        if len(raw) > CODE_BYTES_MAX:
            raise RpcError(INVALID_PARAMS, f"code: at most {CODE_BYTES_MAX} bytes")
        await self._apply(StateEdit(parse_address(account), code=raw))

    async def set_storage(self, account: Any, slot: Any, value: Any) -> bool:
        """Set a storage slot. The value must be 32 bytes, as in anvil and Hardhat."""
        slots = {_parse_word(slot, "slot"): to_bytes(value, 32, "value")}
        await self._apply(StateEdit(parse_address(account), slots=slots))
        return True

    async def set_token_balance(self, holder: Any, token: Any, amount: Any) -> None:
        """Set an ERC-20 balance, without a log or a change of the total supply."""
        await self._set_getter_result(token, "balanceOf(address)", [holder], amount)

    async def set_token_allowance(self, owner: Any, spender: Any, token: Any, amount: Any) -> None:
        """Set an ERC-20 allowance, without a log."""
        await self._set_getter_result(token, "allowance(address,address)", [owner, spender], amount)

    async def _set_getter_result(self, token: Any, getter: str, accounts: list[Any], amount: Any) -> None:
        """Find the field that the getter returns, by overriding each slot that it reads, and change only that field.

        Only the bits in which the amounts differ are flipped, so the field's width need not be known.
        """
        wanted = int.from_bytes(_parse_word(amount, "amount"))
        await self._miner.preconfirm_accepted()  # one of them may create the token
        arguments = b"".join(parse_address(each).rjust(32, b"\0") for each in accounts)
        message = {"to": data(parse_address(token)), "data": data(keccak256(getter.encode())[:4] + arguments)}
        current = await self._result(message) or 0
        accessed = (await self._calls.create_access_list(message, "pending"))["accessList"]
        slots = [(entry["address"], slot) for entry in accessed for slot in entry["storageKeys"]][:TOKEN_SLOTS_MAX]
        words = {each: int(await self._reads.storage(*each, "pending"), 16) for each in slots}
        for shift, ((address, slot), word) in product(range(0, 256, 8), words.items()):
            held = current if word else 0  # for an empty slot, the getter may return a default
            if (word >> shift) & held != held or (held ^ wanted) << shift >> 256:
                continue
            # The wanted amount alone proves nothing: the getter may return it already, or return 0 when it is paused.
            for value in (held ^ PROBE_BITS, wanted):
                changed = (word ^ (held ^ value) << shift).to_bytes(32)
                if await self._result(message, {address: {"stateDiff": {slot: data(changed)}}}) != value:
                    break
            else:
                return await self._apply(StateEdit(to_bytes(address), slots={to_bytes(slot): changed}))
        raise RpcError(
            SERVER_ERROR,
            f"no slot found that makes {getter} of {message['to']} return this amount; check the token's address, or "
            "impersonate a holder",
        )

    async def _result(self, message: dict[str, str], overrides: Any = None) -> int | None:
        """Return the word that a call returns, or None if it fails."""
        try:
            return int.from_bytes(to_bytes(await self._calls.call(message, "pending", overrides))[:32])
        except RpcError:  # the overridden slot holds something else, such as a proxy's implementation
            return None

    async def _apply(self, edit: StateEdit) -> None:
        try:
            edit.check_address()
        except InvalidTransaction as error:
            raise RpcError(INVALID_PARAMS, str(error)) from None
        await self._miner.preconfirm_accepted()  # as with automine, earlier transactions run before the edit
        await self._injector.inject_edit(edit)


def _parse_word(value: Any, name: str) -> bytes:
    try:
        return parse_quantity(value, name).to_bytes(32)
    except OverflowError:
        raise RpcError(INVALID_PARAMS, f"{name}: expected a quantity below 2^256") from None
