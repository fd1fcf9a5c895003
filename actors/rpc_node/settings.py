"""Settings of the rpc-node."""

from typing import Annotated

from msgspec import Meta

from flashblocks.actors.component.options import (
    CALL_WAIT_S_DEFAULT,
    CallWaitS,
    FlashblockTimeMs,
    GenesisPath,
    Group,
    Host,
    KeepBlocks,
    LogLevel,
    Name,
)
from flashblocks.actors.component.trusted_proxies import LOCAL, named_proxies
from flashblocks.actors.links.jsonrpc.limits import CallLimits
from flashblocks.actors.links.jsonrpc.operator_methods import excluded
from flashblocks.actors.outbox.settings import Settings as IngressSettings
from flashblocks.actors.rpc_node.keys import UnlockAccounts


class Settings(CallLimits, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options of an rpc-node. Rates are calls per second per IP address; 0 means no limit."""

    name: Name
    group: Group = 0
    host: Host = "127.0.0.1"
    port: Annotated[
        int, Meta(description="Port for JSON-RPC (HTTP and WebSocket), health checks and metrics; 0 picks a free port")
    ] = 8545
    data_dir: Annotated[
        str,
        Meta(description="Directory for the chain, the standby's journal and traces; if empty, nothing is stored"),
    ] = ""
    archive: Annotated[bool, Meta(description="Serve the state of every block, not only of the last 128")] = True
    keep_blocks: KeepBlocks = 0
    log_level: LogLevel = "info"
    genesis_path: GenesisPath
    stream_urls: Annotated[
        list[str], Meta(description="WebSocket URLs of the websocket-proxies to read flashblocks from")
    ]
    execution_urls: Annotated[
        list[str], Meta(description="JSON-RPC URLs of the execution clients to fetch and confirm sealed blocks from")
    ]
    ingress_urls: Annotated[
        tuple[str, ...],
        Meta(
            description="JSON-RPC URLs of the ingresses to forward transactions to, in order of preference; if empty, "
            "the node's standby ingress forwards them to the execution clients"
        ),
    ] = ()
    conductor_urls: Annotated[
        tuple[str, ...],
        Meta(
            description="JSON-RPC URLs of a development chain's conductors; if empty, evm_snapshot, evm_revert and "
            "anvil_reset are disabled"
        ),
    ] = ()
    op_node_urls: Annotated[
        tuple[str, ...],
        Meta(
            description="JSON-RPC URLs of the op-nodes; if empty, anvil_impersonateAccount, "
            "anvil_setBalance and similar methods are disabled"
        ),
    ] = ()
    rewind_op_node_urls: Annotated[
        tuple[str, ...],
        Meta(
            description="JSON-RPC URLs of a development chain's op-nodes, from which evm_revert drops the deposits "
            "made after the snapshot; if empty, --op-node-urls is used"
        ),
    ] = ()
    state_edits: Annotated[
        bool,
        Meta(
            description="Serve anvil_setCode and similar methods if the genesis sets devChain; external execution "
            "clients cannot execute their deposits"
        ),
    ] = True
    jwt_secret_path: Annotated[
        str,
        Meta(
            description="Path to the cluster's JWT secret, which grants reserved proxy connections, authorizes "
            "rewinds at the conductors and verifies operator calls from other machines; empty means no "
            "secret"
        ),
    ] = ""
    unlock_accounts: Annotated[
        UnlockAccounts,
        Meta(
            description="When to sign with the funded development accounts: always, never, only for operators, or only "
            "if --host is loopback"
        ),
    ] = "loopback"
    operator_addresses: Annotated[
        tuple[str, ...],
        Meta(
            description="IP addresses or networks of other machines that may call the snapshot and state-changing "
            "development methods without a JWT"
        ),
    ] = ()
    block_time_s: Annotated[
        int,
        Meta(
            ge=0,
            description="Block time that eth_simulateV1 uses before Denim, in seconds; 0 infers it from the chain",
        ),
    ] = 0
    flashblock_time_ms: FlashblockTimeMs = 200
    stale_after_ms: Annotated[
        int,
        Meta(
            description="Time without a flashblock after which the stream is stale and /readyz fails, in "
            "milliseconds; 0 means three flashblock intervals"
        ),
    ] = 0
    max_unconfirmed_blocks: Annotated[
        int,
        Meta(
            description="Maximum number of 2 s blocks to follow from the stream before an execution client confirms "
            "them"
        ),
    ] = 8
    cors_origins: Annotated[
        str, Meta(description="Comma-separated origins that browsers may call from; `*` allows all, empty allows none")
    ] = "*"
    request_size_bytes_max: Annotated[int, Meta(description="Maximum size of one request, in bytes")] = 5 * 1024 * 1024
    per_ip_rate: Annotated[
        float, Meta(description="Calls per second allowed per client IP address; 0 means no limit")
    ] = 5_000.0
    per_ip_burst: Annotated[int, Meta(description="Calls allowed in one burst per client IP address")] = 10_000
    call_wait_s_max: CallWaitS = CALL_WAIT_S_DEFAULT
    trusted_proxy_addresses: Annotated[
        tuple[str, ...],
        Meta(
            description="IP addresses or networks of proxies trusted to set X-Forwarded-For; their requests need a JWT "
            "for operator methods. `*` is every peer; `local` trusts localhost's header without requiring a JWT"
        ),
    ] = (LOCAL,)

    def of_standby(self, *, is_dev_chain: bool) -> IngressSettings:
        """Return the settings of the standby ingress. Its limits are an ingress's defaults."""
        return IngressSettings(
            name=self.name,
            data_dir=self.data_dir,
            genesis_path=self.genesis_path,
            target_urls=self.execution_urls,
            jwt_secret_path=self.jwt_secret_path,
            rewindable=is_dev_chain,
            per_ip_rate=0,  # the node has its own
            trusted_proxy_addresses=(),
        )

    @property
    def deposit_urls(self) -> tuple[str, ...]:
        """The op-nodes that the test methods use."""
        return self.rewind_op_node_urls or self.op_node_urls

    @property
    def operators(self) -> list[str]:
        """The addresses of operators, which exclude the trusted proxies."""
        return [*self.operator_addresses, *excluded(named_proxies(self.trusted_proxy_addresses))]
