"""Tests for `flashblocks up --jaeger`: the binary, its ports, and its place in the plan."""

import json
import re
import sys
from pathlib import Path

import msgspec
import pytest

from flashblocks.actors.cluster.jaeger import (
    DOWNLOAD_PAGE,
    JaegerError,
    JaegerPorts,
    choose_jaeger_ports,
    find_jaeger,
)
from flashblocks.actors.cluster.plan import ClusterOptions, build_plan
from flashblocks.actors.cluster.ports import OFFSET_MAX, OFFSET_STEP, cluster_ports
from flashblocks.actors.component.terminal import wrap
from flashblocks.actors.external.actor import Settings
from flashblocks.actors.external.jaeger_capacity import SPAN_BYTES, TRANSACTION_SPANS
from flashblocks.cli.main import main
from flashblocks.cli.trace.jaeger import TRACES_MAX


def program_that_prints(directory: Path, text: str) -> str:
    path = directory / "jaeger"
    path.write_text(f"#!/bin/sh\necho '{text}'\n")
    path.chmod(0o700)
    return str(path)


def test_finds_v2_on_the_path(tmp_path, monkeypatch):
    path = program_that_prints(tmp_path, "Jaeger backend v2")
    monkeypatch.setenv("PATH", str(tmp_path))
    assert find_jaeger("jaeger") == (path, 2)


def test_finds_v1_on_the_path_under_its_own_name(tmp_path, monkeypatch):
    path = Path(program_that_prints(tmp_path, "Usage: jaeger-all-in-one [flags]")).rename(
        tmp_path / "jaeger-all-in-one"
    )
    monkeypatch.setenv("PATH", str(tmp_path))
    assert find_jaeger("jaeger") == (str(path), 1)


@pytest.mark.parametrize("help_text", ["Usage: jaeger-query [flags]", "usage: ls"])
def test_rejects_other_programs(tmp_path, help_text):
    with pytest.raises(JaegerError, match="neither Jaeger v2 nor jaeger-all-in-one"):
        find_jaeger(program_that_prints(tmp_path, help_text))


def test_without_a_binary_prints_the_download_page_and_the_docker_command(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("flashblocks.actors.cluster.jaeger.INSTALLED_JAEGER", tmp_path / "absent")
    assert main(["up", "--jaeger"]) == 1
    error = wrap(capsys.readouterr().err, 80)
    assert f"\n  {Path(sys.executable).with_name('flashblocks')} jaeger install\n" in error, "it is not on the PATH"
    assert DOWNLOAD_PAGE in error
    assert re.search(r"\n  docker run --rm -d -p 127.0.0.1:16686:16686 .* jaegertracing/jaeger:latest\n", error)


@pytest.mark.parametrize("program", ["absent", "/bin/true"])
def test_remedy_in_a_container_is_compose(program, monkeypatch, capsys):
    monkeypatch.setenv("FLASHBLOCKS_CONTAINER", "1")
    assert main(["up", "--jaeger", program]) == 1
    error = capsys.readouterr().err
    assert "docker compose up" in error and "jaeger install" not in error and "127.0.0.1" not in error


@pytest.mark.parametrize("words", [["--otlp", "http://127.0.0.1:1"], ["http://127.0.0.1:1"]])
def test_conflicting_options_point_to_otlp(words, capsys):
    assert main(["up", "--jaeger", *words]) == 2
    assert "--otlp" in capsys.readouterr().err


def test_ports_collide_with_no_other_jaeger_and_no_cluster():
    sizes = {"groups": 9, "proxies": 9, "rpc_nodes": 9, "ingresses": 9}
    offsets = range(0, OFFSET_MAX + 1, OFFSET_STEP)
    clusters = {port for offset in offsets for port in cluster_ports(**sizes, offset=offset).all_ports()}
    assert choose_jaeger_ports(clusters, lambda port: True) == JaegerPorts(16686, 4318)
    assert choose_jaeger_ports(clusters | {16686}, lambda port: port != 5318) == JaegerPorts(18686, 6318)
    with pytest.raises(JaegerError, match="in use"):
        choose_jaeger_ports((), lambda port: False)


def test_jaeger_stays_on_loopback_when_the_cluster_is_public():
    ports = cluster_ports(groups=1, proxies=1, rpc_nodes=1, ingresses=1)
    ports = msgspec.structs.replace(ports, jaeger=JaegerPorts(17686, 5318))
    options = ClusterOptions(groups=1, proxies=1, host="0.0.0.0", jaeger="/opt/jaeger")
    plan = build_plan(options, ports, Path("/data"))[0]
    program = msgspec.convert(plan.settings, Settings).program
    config = program.files["config.yaml"]
    assert program.command == ["/opt/jaeger", f"--config=file:{plan.settings['data_dir']}/config.yaml"]
    assert set(re.findall(r'"endpoint": "(.*)"', config)) == {"127.0.0.1:17686", "127.0.0.1:5318", "127.0.0.1:0"}
    assert json.loads(config)["service"]["telemetry"]["metrics"]["level"] == "none"  # or it would bind port 8888
    assert {17686, 5318} <= set(ports.all_ports())
    assert program.environment["OTEL_TRACES_SAMPLER"] == "always_off"  # or it would send spans to port 4317


@pytest.mark.parametrize(
    ("options", "spans"),
    [
        (ClusterOptions(), 228),
        (ClusterOptions(groups=1, proxies=1, block_time_s=0.2), 30),
        (ClusterOptions(groups=9, proxies=9, rpc_nodes=9), 504),
        (ClusterOptions(block_time_s=60), 5738),
    ],
)
def test_stored_traces_fit_below_the_memory_limits(options, spans):
    ports = msgspec.structs.replace(cluster_ports(**options.counts), jaeger=JaegerPorts(1, 2))
    program = build_plan(msgspec.structs.replace(options, jaeger="jaeger"), ports, Path("/data"))[0].settings["program"]
    config = json.loads(program["files"]["config.yaml"])
    kept = config["extensions"]["jaeger_storage"]["backends"]["memory"]["memory"]["max_traces"]
    limiter = config["processors"]["memory_limiter"]
    collects_at_mib = int(program["environment"]["GOMEMLIMIT"].removesuffix("MiB"))
    refuses_at_mib = limiter["limit_mib"] - limiter["spike_limit_mib"]
    spans_per_trace = max(TRANSACTION_SPANS, spans / (1 + program["failover_keeper"]["padding_per_block"]))
    assert (
        200
        < kept * spans_per_trace * SPAN_BYTES / 2**20
        < collects_at_mib
        < refuses_at_mib
        < limiter["limit_mib"]
        < 400
    )
    assert kept >= TRACES_MAX
    assert config["service"]["pipelines"]["traces"]["processors"][0] == "memory_limiter"
