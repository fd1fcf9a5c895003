"""What an operator sees of a component's peers: a log line when one falls silent or is back, and a metric."""

from collections.abc import Iterator

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily
from prometheus_client.registry import Collector

from flashblocks.actors.links.jsonrpc.hedging import Peer, PeerGroup
from flashblocks.tracing.logs import Logger


def report_peers(registry: CollectorRegistry, log: Logger, *groups: PeerGroup) -> None:
    """Log the changes of these groups' peers, and export their calls."""

    def log_change(peer: Peer) -> None:
        if peer.is_silent:
            log.warning("peer is silent; asking others", peer=peer.group.name_of(peer.url))
        else:
            log.info("peer is no longer silent", peer=peer.group.name_of(peer.url))

    for group in groups:
        group.listeners.append(log_change)
    registry.register(_CallMetric(groups))


class _CallMetric(Collector):
    def __init__(self, groups: tuple[PeerGroup, ...]) -> None:
        self._groups = groups

    def collect(self) -> Iterator[CounterMetricFamily]:
        text = "Calls to other components for users' requests, and pings of slow components"
        metric = CounterMetricFamily("flashblocks_peer_calls", text, labels=("peer", "purpose"))
        for group in self._groups:
            for purpose, count in list(group.calls.items()):
                metric.add_metric((group.kind, purpose), count)
        yield metric
