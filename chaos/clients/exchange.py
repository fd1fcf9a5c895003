"""A Uniswap-V2-like exchange for load tests: its deployment, its traders and their swaps.

The contracts' Vyper sources are in `contracts/`, beside their compiled form, so that a load needs no compiler.
`make contracts` compiles them again.
"""

import json
from collections.abc import Awaitable, Callable, Sequence
from functools import cache
from importlib.resources import files
from itertools import pairwise
from typing import Any, Final, NamedTuple

from flashblocks.chaos.clients.senders import Sender
from flashblocks.execution.evm.assembler import selector

SWAP_GAS: Final = 220_000
APPROVE_GAS: Final = 60_000
DEPLOY_GAS: Final = 2_000_000
DEPLOY_TRANSACTIONS: Final = 14
"""The number of transactions that `deploy_exchange` sends, each with a limit of DEPLOY_GAS."""
FUNDED_PER_TRANSACTION: Final = 100
FUND_GAS: Final = 110_000
"""The gas limit for funding one trader."""
SUPPLY: Final = 10**33
LIQUIDITY: Final = 10**30
TRADER_TOKENS: Final = 10**24
SWAP_AMOUNT: Final = 10**15
UNLIMITED: Final = 2**256 - 1

Confirm = Callable[[Sequence[bytes]], Awaitable[list[dict[str, Any]]]]
"""Sends raw transactions, and returns their receipts once all have succeeded."""
Argument = int | bytes | list[bytes] | str


class Exchange(NamedTuple):
    """The addresses of a deployed exchange. A swap goes through two pools, from the first token to the third."""

    tokens: list[bytes]
    router: bytes
    faucet: bytes

    def sign_swap(self, trader: Sender) -> tuple[bytes, int]:
        """Return a trader's next swap and its nonce."""
        signature = "swapExactTokensForTokens(uint256,uint256,address[],address,uint256)"
        data = _calldata(signature, SWAP_AMOUNT, 0, self.tokens, _address(trader.address), UNLIMITED)
        return trader.sign(to=self.router, data=data, gas_limit=SWAP_GAS)


@cache
def compiled(name: str) -> dict[str, Any]:
    """Return a contract's `abi`, and its `bytecode` or `blueprint_bytecode` in hexadecimal."""
    return dict(json.loads((files(__package__) / "contracts" / "compiled.json").read_bytes())[name])


async def deploy_exchange(owner: Sender, confirm: Confirm) -> Exchange:
    """Deploy three tokens, and a router with a liquid pool for each neighbouring pair."""

    async def create(*initcodes: bytes) -> list[bytes]:
        receipts = await confirm([owner.sign(to=None, data=code, gas_limit=DEPLOY_GAS)[0] for code in initcodes])
        return [_address(receipt["contractAddress"]) for receipt in receipts]

    def call(to: bytes, signature: str, *arguments: Argument) -> bytes:
        return owner.sign(to=to, data=_calldata(signature, *arguments), gas_limit=DEPLOY_GAS)[0]

    *tokens, faucet, blueprint = await create(
        *(_initcode("token", f"Token {symbol}", symbol, SUPPLY) for symbol in "ABC"),
        _initcode("faucet"),
        bytes.fromhex(compiled("pair")["blueprint_bytecode"][2:]),
    )
    (factory,) = await create(_initcode("factory", blueprint))
    (router,) = await create(_initcode("router", factory))
    allowances = [(tokens[0], faucet), (tokens[-1], faucet), *((token, router) for token in tokens)]
    approvals = [call(token, "approve(address,uint256)", spender, UNLIMITED) for token, spender in allowances]
    signature = "addLiquidity(address,address,uint256,uint256,address,uint256)"
    terms = (LIQUIDITY, LIQUIDITY, _address(owner.address), UNLIMITED)
    await confirm([*approvals, *(call(router, signature, *pair, *terms) for pair in pairwise(tokens))])
    return Exchange(tokens, router, faucet)


async def prepare_traders(
    exchange: Exchange, owner: Sender, traders: Sequence[Sender], wei_each: int, confirm: Confirm
) -> None:
    """Give each trader `wei_each` and tokens, and let the router spend those tokens.

    Traders get some of the token that they buy, so that their first swap uses as much gas as the later ones.
    """
    sold, *_, bought = exchange.tokens
    approval = _calldata("approve(address,uint256)", exchange.router, UNLIMITED)
    approvals: list[bytes] = []
    for start in range(0, len(traders), FUNDED_PER_TRANSACTION):
        batch = traders[start : start + FUNDED_PER_TRANSACTION]
        receivers = [_address(trader.address) for trader in batch]
        data = _calldata("fund(address[2],uint256,address[])", sold, bought, TRADER_TOKENS, receivers)
        gas_limit = FUND_GAS * (len(batch) + 1)
        funding, _ = owner.sign(to=exchange.faucet, value=wei_each * len(batch), data=data, gas_limit=gas_limit)
        await confirm([funding, *approvals])
        approvals = [trader.sign(to=sold, data=approval, gas_limit=APPROVE_GAS)[0] for trader in batch]
    await confirm(approvals)


def _address(text: str) -> bytes:
    return bytes.fromhex(text[2:])


def _initcode(name: str, *arguments: Argument) -> bytes:
    return bytes.fromhex(compiled(name)["bytecode"][2:]) + _abi_encode(arguments)


def _calldata(signature: str, *arguments: Argument) -> bytes:
    return selector(signature) + _abi_encode(arguments)


def _abi_encode(arguments: Sequence[Argument]) -> bytes:
    """Encode integers, addresses, lists of addresses, and ASCII strings of up to 32 characters."""
    head = tail = b""
    for argument in arguments:
        if isinstance(argument, int):
            head += argument.to_bytes(32)
        elif isinstance(argument, bytes):
            head += argument.rjust(32, b"\0")
        else:
            head += (32 * len(arguments) + len(tail)).to_bytes(32)
            tail += len(argument).to_bytes(32)
            tail += argument.encode().ljust(32, b"\0") if isinstance(argument, str) else _abi_encode(argument)
    return head + tail
