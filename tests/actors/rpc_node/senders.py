"""Signed transactions of one funded account, and the identity of a second client."""

from flashblocks.chaos.clients.erc20 import DEPLOY_GAS, deployment_code
from flashblocks.execution.primitives.signing import sign_transaction
from tests.actors.rpc_node.token import ALICE

OTHER_CLIENT = {"X-Forwarded-For": "10.1.2.3"}


def signed(nonce: int, to: str | None, code: bytes) -> bytes:
    return sign_transaction(
        ALICE.private_key,
        chain_id=901,
        nonce=nonce,
        to=None if to is None else bytes.fromhex(to[2:]),
        data=code,
        gas_limit=DEPLOY_GAS,
        max_fee_per_gas=10**10,
        max_priority_fee_per_gas=10**6,
    )


DEPLOY_TX = signed(0, None, deployment_code())
