"""Settings of the ingress."""

from flashblocks.actors.links.jsonrpc.limits import ServerLimits
from flashblocks.ingress.outbox import SIZE_BYTES_MAX, SIZE_BYTES_PER_SENDER_MAX


class Settings(ServerLimits, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options of an ingress. Rates are per second; 0 means no limit."""

    name: str
    group: int = 0
    host: str = "127.0.0.1"
    port: int = 8080
    data_dir: str = ""
    log_level: str = "info"
    target_urls: list[str]  # every builder's and execution client's RPC
    jwt_secret_path: str = ""  # with it, builders of ours believe the senders recovered here
    stream_urls: tuple[str, ...] = ()
    execution_urls: tuple[str, ...] = ()
    admissions_max: int = 4_096  # being taken in at the same time
    admissions_size_bytes_max: int = 64 << 20
    transactions_max: int = 20_000
    per_sender_max: int = 1_024
    size_bytes_max: int = SIZE_BYTES_MAX
    """Of all transactions that wait; when it is reached, whoever has most of them gives way to the others."""
    size_bytes_per_sender_max: int = SIZE_BYTES_PER_SENDER_MAX
    resend_after_ms: int = 4_000
    lifetime_s: float = 600.0
    rewindable: bool = False
    """A development chain that is taken back: what was withdrawn is not sent again."""
    per_ip_rate: float = 2_000.0
    per_ip_burst: int = 4_000
    per_sender_rate: float = 1_000.0
    per_sender_burst: int = 2_000
    trusted_proxy_addresses: tuple[str, ...] = ("127.0.0.1", "::1")
    """Whose X-Forwarded-For counts: addresses, networks, or `*`."""
