"""What a load sends, where it sends it, and why it may be impossible."""

import math
from collections.abc import Sequence

import msgspec

from flashblocks.actors.cluster.endpoints import AccountEntry, Endpoints
from flashblocks.chaos.clients.senders import LOCAL_FEES, Fees

TRANSFER = "transfer"
ERC20 = "erc20"
SWAP = "swap"
MIXES = (TRANSFER, ERC20, SWAP)


class LoadError(RuntimeError):
    """The load cannot be generated; the message gives the reason."""


class StreamUnavailable(LoadError):
    """The stream accepts no subscription, so nothing was sent."""


class LoadOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Rate, duration and transaction mix of the load. A `duration_s` of 0 runs until cancelled."""

    tps: float
    duration_s: float = 0.0
    mix: tuple[str, ...] = (TRANSFER,)
    resends: bool = False
    """Whether to send again what is not sealed in time. One that the chain forgets would block its account."""

    @property
    def is_endless(self) -> bool:
        """Whether the load runs until it is cancelled, and so has no report."""
        return not self.duration_s

    def validate(self) -> None:
        """Raise LoadError unless such a load can be sent."""
        if set(self.mix) - set(MIXES) or not self.mix:
            raise LoadError(f"--mix: choose from {', '.join(MIXES)}")
        if not 0 < self.tps < math.inf:
            raise LoadError("--tps must be greater than 0")
        if not math.isfinite(self.duration_s):
            raise LoadError("--duration must be a number of seconds")
        if self.duration_s and not round(self.tps * self.duration_s):
            raise LoadError("--tps times --duration is less than one transaction")


class LoadTarget(msgspec.Struct, frozen=True):
    """The node that a load is sent to, the streams that show its preconfirmations, and who pays."""

    rpc_url: str
    streams: Sequence[str]
    chain_id: int
    accounts: Sequence[AccountEntry]
    fees: Fees = LOCAL_FEES
    has_free_ether: bool = False
    """Whether the load may fund throwaway accounts. Otherwise only `accounts` send swaps."""
    is_own_node: bool = False
    """Whether `rpc_url` is an rpc-node's root, so that the load can read at its public endpoint."""

    @classmethod
    def of(cls, endpoints: Endpoints) -> LoadTarget:
        """Return the target in one of our clusters. Raises LoadError if it has no rpc-node."""
        if endpoints.rpc is None:
            raise LoadError("the cluster has no rpc-node to send to")
        url = endpoints.rpc.http
        return cls(url, endpoints.stream, endpoints.chain_id, endpoints.accounts, has_free_ether=True, is_own_node=True)
