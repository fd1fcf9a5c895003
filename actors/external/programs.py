"""Which command puts a program into a seat; a pure function of what our own component in that seat would be told.

A command's placeholders are the settings of our component – `{rpc_port}`, `{engine_url}`, `{jwt_secret_path}` – and
what every program of the chain needs: `{rollup_config}`, `{l1_chain_config}`, `{l1_url}`, `{chain_id}`.

A program that its operator runs himself has addresses in the place of a command; a relay sits in its seat.
Upstream's conductors do not hand blocks on: their op-nodes gossip (`{p2p_…}`), and one conductor begins with itself and
takes the others in (`{founds}`, `flashblocks.actors.seats.founding`).
"""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import PurePath
from typing import Any, Final

import msgspec

ROLLUP_FILE: Final = "rollup.json"
L1_CHAIN_FILE: Final = "l1-chain.json"
GROUP_PREFIX_PATTERN: Final = re.compile(r"(\d+(?:,\d+)*)=(.+)", re.DOTALL)


class Program(msgspec.Struct, frozen=True):
    """A command, what has to run to its end before it, and the address at which the program answers when it is up."""

    command: str
    prepare: str = ""
    url: str = "http://{host}:{rpc_port}"
    files: Mapping[str, str] = {}
    """What has to lie in its data directory, by name."""
    if_known: tuple[str, ...] = ()
    """Flags that only some releases have: left out where `--help` does not name them."""
    after: str = ""
    """`METHOD URL,URL`: one of these has to answer before the program is started; it would not wait."""


RETH: Final = """{program} node --datadir={data_dir} --chain={genesis_path} --authrpc.addr={engine_host}
    --authrpc.port={engine_port} --authrpc.jwtsecret={jwt_secret_path} --http --http.addr={host}
    --http.port={rpc_port} --http.api=eth,net,web3,debug,txpool,miner --disable-discovery --port=0 --ipcdisable
    --rollup.disable-tx-pool-gossip --addr={host} --nat=none"""
GETH_CONFIG: Final = "geth.toml"
KNOWN_PROGRAMS: Final[Mapping[str, Mapping[str, Program]]] = {
    "op-node": {
        "op-node": Program(
            """{program} --l1={l1_url} --l1.beacon.ignore --l1.http-poll-interval=500ms --l1.epoch-poll-interval=12s
            --l2={engine_url} --l2.jwt-secret={jwt_secret_path} --rollup.config={rollup_config}
            --rollup.l1-chain-config={l1_chain_config} --sequencer.enabled --sequencer.stopped --sequencer.l1-confs=0
            --verifier.l1-confs=0 --conductor.enabled --conductor.rpc={conductor_url} --rpc.addr={host}
            --rpc.port={rpc_port} --rpc.enable-admin --metrics.enabled=false --p2p.disable={p2p_disabled}
            --p2p.listen.ip={host} --p2p.listen.tcp={p2p_port} --p2p.no-discovery --p2p.bootnodes=,
            --p2p.peerstore.path=memory --p2p.discovery.path=memory --p2p.priv.raw={p2p_key} --p2p.static={p2p_peers}
            --p2p.sequencer.key={p2p_sequencer_key}""",
            after="eth_chainId {engine_url}",
        ),
    },
    "conductor": {
        "op-conductor": Program(
            """{program} --consensus.addr={host} --consensus.port={raft_port} --raft.server.id={name}
            --raft.storage.dir={data_dir} --raft.bootstrap={founds} --node.rpc={op_node_url}
            --execution.rpc={rollup_boost_url} --rollup-boost.enabled --healthcheck.interval=1
            --healthcheck.unsafe-interval=5 --healthcheck.min-peer-count=1 --rollup.config={rollup_config}
            --rpc.addr={host} --rpc.port={rpc_port} --rollupboost.ws-url={rollup_boost_ws_url}
            --websocket.server-port={ws_port} --metrics.enabled=false""",
            after="optimism_version {op_node_url}",
            if_known=("--rollup.config",),  # required so far, and to go in March 2027
        ),
    },
    "rollup-boost": {
        "rollup-boost": Program(
            """{program} --rpc-host={host} --rpc-port={engine_port} --debug-host={host} --debug-server-port={debug_port}
            --l2-url={l2_url} --l2-jwt-path={jwt_secret_path} --builder-url={builder_url}
            --builder-jwt-path={jwt_secret_path} --health-check-interval=2 --flashblocks
            --flashblocks-builder-url={builder_ws_url} --flashblocks-host={host} --flashblocks-port={ws_port}""",
            url="http://{host}:{engine_port}",
        ),
    },
    "builder": {
        "op-rbuilder": Program(
            f"""{RETH} --rollup.chain-block-time={{block_time_s}}000 --flashblocks.enabled
            --flashblocks.addr={{engine_host}} --flashblocks.port={{ws_port}}
            --flashblocks.block-time={{flashblock_time_ms}}"""
        ),
    },
    "fallback-el": {
        "geth": Program(
            """{program} --config={data_dir}/geth.toml --datadir={data_dir} --networkid={chain_id}
            --authrpc.addr={engine_host}
            --authrpc.port={engine_port} --authrpc.jwtsecret={jwt_secret_path} --authrpc.vhosts=* --http
            --http.addr={host} --http.port={rpc_port} --http.api=eth,net,web3,debug,txpool,miner --http.vhosts=*
            --nodiscover --maxpeers=0 --nat=none --ipcdisable --syncmode=full --gcmode=archive
            --rollup.disabletxpoolgossip=true""",
            "{program} init --datadir={data_dir} --state.scheme=hash {genesis_path}",
            files={GETH_CONFIG: '[Node.P2P]\nListenAddr = ""\n'},  # no flag says that it need not listen for peers
        ),
        "reth": Program(RETH),
    },
    "batcher": {
        "op-batcher": Program(
            """{program} --l1-eth-rpc={l1_url} --l2-eth-rpc={execution_urls} --rollup-rpc={op_node_urls}
            --private-key={private_key} --max-channel-duration=1 --sub-safety-margin=4 --poll-interval=1s
            --num-confirmations=1 --data-availability-type=calldata --rpc.addr={host} --rpc.port={rpc_port}
            --metrics.enabled=false""",
            after="admin_sequencerActive {op_node_urls}",
        ),
    },
}
"""By seat, then by a word in the program's file name; the first is taken where none fits."""
LISTEN_ADDRESS_SETTINGS: Final = {
    "op-node": [("host", "rpc_port")],
    "fallback-el": [("host", "rpc_port"), ("engine_host", "engine_port")],
}
"""Where a program listens: as many addresses does it have when its operator runs it himself."""


class ExternalBinaryError(ValueError):
    """The program cannot sit there; the text says why."""


def spec_for_group(specs: Sequence[str], group: int) -> str:
    """What an operator wishes for a group: `PROGRAM` is for all, `0,2=PROGRAM` for some; the last that fits counts."""
    found = ""
    for spec in specs:
        match = GROUP_PREFIX_PATTERN.fullmatch(spec)
        if match is None:
            found = spec
        elif str(group) in match[1].split(","):
            found = match[2]
    return found


def groups_in_spec(spec: str) -> list[int]:
    """The groups that a wish names; none where it is for all."""
    match = GROUP_PREFIX_PATTERN.fullmatch(spec)
    return [int(group) for group in match[1].split(",")] if match is not None else []


def executable_in_spec(spec: str) -> str:
    """The program that has to be there for a wish; empty where it runs elsewhere, or depends on the seat."""
    match = GROUP_PREFIX_PATTERN.fullmatch(spec)
    spec = spec if match is None else match[2]
    first = shlex.split(spec)[0] if "{" in spec else spec
    return "" if spec.startswith("http://") or "{" in first else first


def program_for(component: str, spec: str) -> tuple[Program, str]:
    """The program and its path: a known one by its path alone, any other by a whole command."""
    known, name = KNOWN_PROGRAMS[component], PurePath(spec).name
    usual = next(iter(known.values()))
    if "{" in spec:
        return Program(spec, url=usual.url, after=usual.after), ""
    return next((program for word, program in known.items() if word in name), usual), spec


def expand_placeholders(text: str, values: Mapping[str, Any]) -> list[str]:
    """The words of a command with their placeholders filled in; raises SeatError for one that is unknown."""
    try:
        return [word.format_map(values) for word in shlex.split(text)]
    except (KeyError, IndexError, ValueError) as error:
        raise ExternalBinaryError(f"{text!r}: no placeholder {error}; known: {', '.join(sorted(values))}") from None


def external_settings(
    component: str, spec: str, own: Mapping[str, Any], chain: Mapping[str, Any], log_path: str
) -> dict[str, Any]:
    """The settings of the actor that hosts the program in the place of ours, which would have the settings `own`."""
    values = {**own, **chain}
    hosted = (
        _relayed_program(component, spec, values)
        if spec.startswith("http://")
        else _managed_program(component, spec, values)
    )
    return {
        **{name: own[name] for name in ("name", "group", "host", "data_dir", "log_level")},
        "program": {"seat": component, "log_path": log_path, **hosted},
    }


def _managed_program(component: str, spec: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """A program that the seat starts. Raises SeatError."""
    program, path = program_for(component, spec)
    first = values["group"] == 0
    values = {**values, "program": path, "founds": str(first).lower()}
    return {
        "prepare": expand_placeholders(program.prepare, values),
        "command": expand_placeholders(program.command, values),
        "url": program.url.format_map(values),
        "files": dict(program.files),
        "if_known": list(program.if_known),
        "after": program.after.format_map(values),
        "founding": _bootstrap_spec(values) if first and "{founds}" in program.command else None,
    }


def _relayed_program(component: str, spec: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """A relay to the addresses in `wish`, and how the operator may start his program there. Raises SeatError."""
    from yarl import URL

    urls, places = [URL(each) for each in spec.split(",")], LISTEN_ADDRESS_SETTINGS.get(component, [])
    if len(urls) != len(places) or not all(url.host for url in urls):
        raise ExternalBinaryError(
            f"--{component} {spec}: a program that runs elsewhere is --op-node http://HOST:PORT, or "
            "--fallback-el http://HOST:RPC-PORT,http://HOST:ENGINE-PORT"
        )
    pairs, remote = [], dict(values)
    for (host, port), url in zip(places, urls, strict=True):
        pairs.append(f"{values[host]}:{values[port]}={url.host}:{url.port}")
        remote |= {host: url.host, port: url.port}
    name, known = next(iter(KNOWN_PROGRAMS[component].items()))
    remote["program"] = name
    commands = (
        _without_files(expand_placeholders(text, remote), known.files)
        for text in (known.prepare, known.command)
        if text
    )
    return {
        "prepare": [],
        "command": [sys.executable, "-m", "flashblocks.actors.external.relay", *pairs],
        "url": known.url.format_map(values),
        "awaited": " && ".join(map(shlex.join, commands)),
    }


def _without_files(words: Sequence[str], names: Iterable[str]) -> list[str]:
    """A command for where nobody writes these files."""
    return [word for word in words if not any(word.endswith(f"/{name}") for name in names)]


def _bootstrap_spec(own: Mapping[str, Any]) -> dict[str, Any]:
    """Whom the first conductor takes in, as `flashblocks.actors.seats.founding` wants it."""
    others = {name: address for name, address in own["raft_peers"].items() if name != own["name"]}
    return {"rpc_url": f"http://{own['host']}:{own['rpc_port']}", "op_node_url": own["op_node_url"], "members": others}
