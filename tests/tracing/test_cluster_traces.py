"""Tests that a real cluster sends complete traces to an OTLP receiver, even if the leader dies mid-block."""

import json
import re
import secrets
import threading
import time
import urllib.request
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from flashblocks.actors.component.chain_files import read_cluster_run_id
from flashblocks.chaos.clients.senders import Sender
from flashblocks.tracing import names
from flashblocks.tracing.context import set_run_name, transaction_root
from flashblocks.tracing.reader import Span, orphan_spans, outline, root_span
from flashblocks.wire.jsonrpc import request_object
from tests.promises.survey import missing_keys
from tests.system.command_line import Cluster, running_cluster
from tests.tracing import jaeger

pytestmark = [pytest.mark.cluster, pytest.mark.extended, pytest.mark.timeout(400)]

NAME = "traces"
ARRIVAL_S_MAX = 30.0
BURST = 60
PROTOBUF = "application/x-protobuf"
GRAFANA = Path(__file__).parents[2] / "docs/grafana"
TRANSACTION_SERVICES = {"rpc-node", "ingress", "builder", "rollup-boost", "conductor", "websocket-proxy"}
TRANSACTION_PATH = set(
    pairwise(("rpc-node", "ingress", "builder", "rollup-boost", "conductor", "websocket-proxy", "rpc-node"))
)
OTHER_LINKS = {
    *(("conductor", "op-node"), ("conductor", "rollup-boost"), ("op-node", "rollup-boost")),
    *(("rollup-boost", "builder"), ("rollup-boost", "fallback-el")),
}


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 128  # twenty processes connect once a second


class Receiver:
    """An OTLP/HTTP receiver on a free port that optionally forwards to another receiver."""

    def __init__(self, forward_url: str | None = None) -> None:
        self.spans: list[Span] = []
        received = self.spans

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                raw = self.rfile.read(int(self.headers["Content-Length"]))
                assert self.path == "/v1/traces"
                received.extend(spans_from_request(ExportTraceServiceRequest.FromString(raw)))
                self.send_response(200)
                self.end_headers()
                if forward_url is not None:
                    request = urllib.request.Request(forward_url + self.path, raw, {"Content-Type": PROTOBUF})
                    urllib.request.urlopen(request, timeout=ARRIVAL_S_MAX).close()

            def log_message(self, *_: Any) -> None: ...

        self._server = _Server(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self._server.server_address[1]}"
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def traces(self) -> dict[str, list[Span]]:
        found: dict[str, dict[str, Span]] = defaultdict(dict)
        for span in list(self.spans):
            found[span.trace_id][span.span_id] = span
        return {trace_id: list(spans.values()) for trace_id, spans in found.items()}

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


def spans_from_request(request: ExportTraceServiceRequest) -> Iterator[Span]:
    for resource in request.resource_spans:
        resource_attributes = {each.key: each.value.string_value for each in resource.resource.attributes}
        for scope in resource.scope_spans:
            for span in scope.spans:
                values = {each.key: each.value for each in span.attributes}
                yield Span(
                    trace_id=span.trace_id.hex(),
                    span_id=span.span_id.hex(),
                    parent_id=span.parent_span_id.hex(),
                    name=span.name,
                    service=resource_attributes["service.name"],
                    instance=resource_attributes["service.instance.id"],
                    start=span.start_time_unix_nano / 1e9,
                    end=span.end_time_unix_nano / 1e9,
                    attributes={key: value.string_value or value.int_value for key, value in values.items()},
                    error=span.status.message if span.status.code == 2 else None,
                    links=tuple((link.trace_id.hex(), link.span_id.hex()) for link in span.links),
                )


@pytest.fixture(scope="module")
def jaeger_server() -> Iterator[jaeger.Jaeger | None]:
    instance = jaeger.Jaeger() if jaeger.find_binary() is not None else None
    yield instance
    if instance is not None:
        instance.close()


@pytest.fixture(scope="module")
def receiver(jaeger_server: jaeger.Jaeger | None) -> Iterator[Receiver]:
    instance = Receiver(None if jaeger_server is None else jaeger_server.otlp_url)
    yield instance
    instance.close()


@pytest.fixture(scope="module")
def cluster(receiver: Receiver) -> Iterator[Cluster]:
    with running_cluster("--groups", "3", "--otlp", receiver.url, name=NAME) as started:
        set_run_name(read_cluster_run_id(Path(started.endpoints["data_dir"])))  # trace ids are derived from it
        try:
            yield started
        finally:
            set_run_name(b"")


def wait_for_traces(
    receiver: Receiver,
    wanted: Callable[[dict[str, list[Span]]], Any],
    what: str,
    why: Callable[[dict[str, list[Span]]], str] = lambda _: "",
) -> Any:
    deadline = time.monotonic() + ARRIVAL_S_MAX
    while not (found := wanted(receiver.traces())):
        late = time.monotonic() > deadline
        assert not late, f"{what}: not found in {len(receiver.spans)} received spans: {why(receiver.traces())}"
        time.sleep(0.2)
    return found


def describe_spans(spans: list[Span]) -> str:
    return "; ".join(f"{span.stage} ({span.service} {span.instance}) {span.attributes}" for span in spans)


def roots_named(traces: dict[str, list[Span]], name: str) -> list[list[Span]]:
    return [spans for spans in traces.values() if (top := root_span(spans)) is not None and top.name == name]


def post(url: str, body: Any, **headers: str) -> Any:
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json", **headers})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=ARRIVAL_S_MAX) as response:
        return json.load(response)


def sign_payment(endpoints: dict[str, Any], account: dict[str, str], ahead: int) -> str:
    """Sign a transfer whose nonce is `ahead` of the account's next."""
    count = request_object("eth_getTransactionCount", account["address"], "pending")
    sender = Sender(endpoints["chain_id"], account["address"], account["private_key"])
    sender.nonce = int(post(endpoints["rpc"]["http"], count)["result"], 16) + ahead
    return "0x" + sender.sign(to=bytes(20))[0].hex()


def check_tree(spans: list[Span]) -> None:
    assert [span.stage for span in spans if not span.parent_id] == [names.SEND]
    assert not orphan_spans(spans)
    tx_hash = next(span.attributes[names.TX_HASH] for span in spans if not span.parent_id)
    assert spans[0].trace_id == f"{transaction_root(bytes.fromhex(tx_hash[2:])).trace_id:032x}"


def test_every_transaction_has_one_complete_trace(cluster: Cluster, receiver: Receiver) -> None:
    report = cluster.json("load", "--tps", "5", "--duration", "4")
    assert report["sealed"] == 20

    def missing(spans: list[Span]) -> set[str]:
        """Return the services missing from a trace.

        A fallback block has no flashblock stages, and a fallback flashblock has no builder or validation span.
        """
        streamed = root_span(spans).attributes[names.OUTCOME] == "ok"  # type: ignore[union-attr]
        services = {span.service for span in spans}
        made_by = {"fallback-el"} if "fallback-el" in services else {"builder", "rollup-boost"}
        wanted = TRANSACTION_SERVICES - {"builder", "rollup-boost"} | made_by
        return wanted - services if streamed else set()

    def complete(traces: dict[str, list[Span]]) -> list[list[Span]]:
        found = roots_named(traces, names.SEND)
        # Each process exports on its own, so the second proxy's span may precede the first one's, which is a parent.
        return found if len(found) >= 20 and not any(map(missing, found)) and not any(map(orphan_spans, found)) else []

    def why(traces: dict[str, list[Span]]) -> str:
        found = roots_named(traces, names.SEND)
        rootless = [
            spans for spans in traces.values() if root_span(spans) is None and names.TX_HASH in spans[0].attributes
        ]
        lines = [f"{len(found)} roots of transactions"]
        lines += [
            f"without {' and '.join(sorted(missing(spans)))}: {describe_spans(spans)}"
            for spans in found
            if missing(spans)
        ]
        lines += [f"without a parent: {describe_spans(orphans)}" for orphans in map(orphan_spans, found) if orphans]
        lines += [f"without a root: {describe_spans(spans)}" for spans in rootless]
        return "\n".join(lines)

    trees = wait_for_traces(receiver, complete, "twenty traces of transactions", why)
    assert len(trees) == 20
    for spans in trees:
        check_tree(spans)
    include = next(span for spans in trees for span in spans if span.stage == names.INCLUDE)
    assert include.links and include.links[0][0] != include.trace_id
    assert include.links[0] in {(span.trace_id, span.span_id) for span in receiver.spans if span.stage == names.BUILD}


def test_block_trace_spans_seven_services_on_every_group(cluster: Cluster, receiver: Receiver) -> None:
    services = (TRANSACTION_SERVICES - {"ingress"}) | {"op-node", "fallback-el"}

    def groups(spans: list[Span], name: str, service: str) -> int:
        return len({span.instance for span in spans if (span.stage, span.service) == (name, service)})

    def complete(traces: dict[str, list[Span]]) -> list[list[Span]]:
        return [
            spans
            for spans in roots_named(traces, names.BLOCK)
            if {span.service for span in spans} >= services
            and not orphan_spans(spans)
            and groups(spans, names.IMPORT, "op-node") == 3
            and groups(spans, names.APPLY, "fallback-el") == 3
            and groups(spans, names.NEW_PAYLOAD, "rollup-boost") == 3  # the ELs already have the flashblocks
        ]

    def why(traces: dict[str, list[Span]]) -> str:
        seen = Counter((span.stage, span.service) for spans in roots_named(traces, names.BLOCK)[-1:] for span in spans)
        return "\n".join(f"{stage} ({service}): {count}" for (stage, service), count in seen.items())

    for spans in wait_for_traces(receiver, complete, "a complete block trace", why):
        assert {names.FORKCHOICE_UPDATED, names.GET_PAYLOAD, names.SEAL} <= stage_names(spans)
        built = {span.attributes[names.FLASHBLOCK_INDEX] for span in spans if span.stage == names.BUILD}
        committed = {span.attributes[names.FLASHBLOCK_INDEX] for span in spans if span.stage == names.COMMIT}
        assert committed
        assert committed <= built


def test_parents_follow_the_links_between_the_components(cluster: Cluster, receiver: Receiver) -> None:
    spans = [span for span in list(receiver.spans) if span.service != names.EVENTS]
    services = {(span.trace_id, span.span_id): span.service for span in spans}
    edges = {(services.get((span.trace_id, span.parent_id), span.service), span.service) for span in spans}
    assert {edge for edge in edges if edge[0] != edge[1]} == TRANSACTION_PATH | OTHER_LINKS
    assert {"on proxy-0", "on proxy-1"} <= {span.name for span in spans}


def test_leader_kill_keeps_traces_complete_and_adds_failover_trace(cluster: Cluster, receiver: Receiver) -> None:
    result = cluster.json("drill", "kill-leader", "--count", "1", "--tps", "10")
    assert result["verdict"] == "pass", result
    assert not missing_keys("drill kill-leader", result)

    def lost(traces: dict[str, list[Span]]) -> list[list[Span]]:
        failovers = roots_named(traces, names.FAILOVER)
        return [spans for spans in failovers if root_span(spans).attributes[names.CAUSE] == "leader lost"]  # type: ignore[union-attr]

    steps = wait_for_traces(receiver, lost, "the failover")[-1]
    assert not orphan_spans(steps)
    assert "leader lost: conductor: connection closed" in {span.name for span in steps}
    steps = outline(steps)
    own = sorted((span for span in steps if span.parent_id), key=lambda span: (span.start, span.end))
    assert {span.stage for span in own} == {
        names.STILL_LEADING,
        names.DETECT,
        names.ELECT,
        names.CLAIM,
        names.CATCH_UP,
        names.RESUME,
        names.FIRST_FLASHBLOCK,
    }
    top = root_span(steps)
    assert top is not None
    assert own[0].start == top.start
    assert own[-1].end == top.end
    (fault,) = [span for span in receiver.spans if span.stage == names.FAULT]
    assert (fault.name, fault.service) == ("fault kill", "conductor")
    assert fault.attributes[names.FAULT_TARGET] == f"{top.attributes[names.PREVIOUS_LEADER]}/conductor"
    assert top.start <= fault.start <= top.end
    from_files = cluster.json("trace", "last-failover")
    assert (from_files["cluster"], from_files["complete"]) == (NAME, True)
    time.sleep(3.0)  # wait for spans that are still being exported
    for spans in roots_named(receiver.traces(), names.SEND):
        check_tree(outline(spans))  # the hops after the killed conductor may have lost their parent


def test_an_apps_trace_leads_to_its_send_in_a_burst(cluster: Cluster) -> None:
    endpoints = cluster.endpoints
    for account, url in enumerate((endpoints["rpc"]["http"], endpoints["ingress"][0]["http"])):
        app = secrets.token_hex(16)
        crowd, own = (endpoints["accounts"][2 * account + each] for each in (0, 1))
        payments = [sign_payment(endpoints, crowd, ahead) for ahead in range(BURST)]
        last = sign_payment(endpoints, own, 0)
        post(url, [request_object(names.SEND, each) for each in payments])
        tx_hash = post(url, request_object(names.SEND, last), traceparent=f"00-{app}-{'12' * 8}-01")["result"]
        trace = cluster.json("trace", app)
        root, *hops = trace["spans"]
        assert (root["attributes"][names.TX_HASH], root["attributes"][names.CALLER_TRACE_ID]) == (tx_hash, app)
        assert names.SAMPLE_WEIGHT not in root["attributes"]
        if root["attributes"][names.OUTCOME] == "ok":
            assert {names.ADMIT, names.POOL, names.INCLUDE, names.COMMIT, names.FAN_OUT} <= {
                hop["name"] for hop in hops
            }


@pytest.mark.skipif(jaeger.find_binary() is None, reason=jaeger.SKIP_REASON)
def test_jaeger_returns_the_same_spans(cluster: Cluster, receiver: Receiver, jaeger_server: jaeger.Jaeger) -> None:
    sent = roots_named(receiver.traces(), names.SEND)[0]
    tx_hash = next(span.attributes[names.TX_HASH] for span in sent if not span.parent_id)
    spans = jaeger_server.search("rpc-node", names.SEND, {names.TX_HASH: tx_hash, names.CLUSTER: NAME})
    assert {(span.span_id, span.stage, span.service) for span in spans} == {
        (span.span_id, span.stage, span.service) for span in sent
    }
    assert not orphan_spans(spans)
    assert jaeger_server.services() >= TRANSACTION_SERVICES | {"op-node"}
    graph = jaeger.get_json(f"{jaeger_server.url}/api/dependencies?endTs={int(time.time() * 1000)}&lookback=3600000")[
        "data"
    ]
    edges = {(edge["parent"], edge["child"]) for edge in graph if edge["child"] not in (edge["parent"], names.EVENTS)}
    assert TRANSACTION_PATH <= edges <= TRANSACTION_PATH | OTHER_LINKS
    output = cluster.json("trace", "last-failover", "--jaeger", jaeger_server.url)
    assert output["complete"] and output["jaeger"].startswith(jaeger_server.url)


def metrics_in_query(expression: str) -> set[str]:
    """Return the metric names in a PromQL expression: words outside selectors that are not functions or labels."""
    bare = re.sub(r"\{[^}]*\}|\[[^\]]*\]|\bby \([^)]*\)", "", expression)
    return set(re.findall(r"[a-z_]+(?![a-z_]*\()\b", bare)) - {"sum", "min", "max", "by", "and", "or", "unless"}


def stage_names(spans: list[Span]) -> set[str]:
    return {span.stage for span in spans}


def test_dashboard_and_alerts_query_only_exported_metrics(cluster: Cluster) -> None:
    exported = {
        *re.findall(r"^[\w:]+", cluster.run("metrics").stdout, re.MULTILINE),
        "up",
    }  # Prometheus adds it for every target
    dashboard = json.loads((GRAFANA / "dashboard.json").read_text())
    expressions = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    expressions += re.findall(r"^ +expr: (.+)$", (GRAFANA / "alerts.yml").read_text(), re.MULTILINE)
    assert len(expressions) > 30
    for expression in expressions:
        wanted = metrics_in_query(expression)
        assert wanted, expression
        assert wanted <= exported, f"{expression}: no component exports {wanted - exported}"


def test_every_component_is_a_reachable_scrape_target(cluster: Cluster) -> None:
    found = json.loads(cluster.run("metrics", "--targets").stdout)
    assert len(found) == 3 * 5 + 2 + 1 + 1
    assert len({target["targets"][0] for target in found}) == len(found)
    up = re.findall(r"^flashblocks_scrape_up\{.*\} (\d)$", cluster.run("metrics").stdout, re.MULTILINE)
    assert up == ["1"] * len(found)
