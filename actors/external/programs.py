"""Command lines for external binaries, derived without I/O from the settings of the components that they replace.

A command's placeholders are the replaced component's settings (`{rpc_port}`, `{engine_url}`, `{jwt_secret_path}`) and
chain-wide values (`{rollup_config}`, `{l1_chain_config}`, `{dependency_set}`, `{l1_url}`, `{chain_id}`).

For a binary that the operator runs, the spec has URLs instead of a command, and the cluster runs a TCP relay to them.

Upstream conductors do not distribute blocks, so their op-nodes gossip (`{p2p_…}`). One conductor bootstraps the Raft
cluster and adds the others (`{founds}`, `flashblocks.actors.external.bootstrap`).
"""

import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from pathlib import PurePath
from typing import Any, Final

import msgspec

from flashblocks.actors.component.start_directory import own_python

ROLLUP_FILE: Final = "rollup.json"
L1_CHAIN_FILE: Final = "l1-chain.json"
DEPENDENCY_SET_FILE: Final = "dependency-set.json"
GROUP_PREFIX_PATTERN: Final = re.compile(r"(\d+(?:,\d+)*)=(.+)", re.DOTALL)


class Program(msgspec.Struct, frozen=True):
    """Templates for running a binary: its command, a one-time prepare command, and the URL that it serves."""

    command: str
    prepare: str = ""
    url: str = "http://{host}:{rpc_port}"
    files: Mapping[str, str] = {}
    """Contents of the files required in the data directory, by file name."""
    if_known: tuple[str, ...] = ()
    """Flags that only some releases support; dropped unless `--help` lists them."""
    after: str = ""
    """Readiness probe `METHOD URL,URL` that must pass before starting, because the binary would not wait itself."""


RETH: Final = """{program} node --datadir={data_dir} --chain={genesis_path} --authrpc.addr={engine_host}
    --authrpc.port={engine_port} --authrpc.jwtsecret={jwt_secret_path} --http --http.addr={host}
    --http.port={rpc_port} --http.api=eth,net,web3,debug,txpool,miner --disable-discovery --port=0 --ipcdisable
    --rollup.disable-tx-pool-gossip --addr={host} --nat=none --log.file.max-files=0"""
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
            --p2p.sequencer.key={p2p_sequencer_key} --interop.dependency-set={dependency_set}""",
            after="eth_chainId {engine_url}",
            if_known=("--interop.dependency-set",),  # required once Lagoon is scheduled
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
            if_known=("--rollup.config",),  # currently required; due to be removed in March 2027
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
            files={GETH_CONFIG: '[Node.P2P]\nListenAddr = ""\n'},  # geth has no flag that disables the p2p listener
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
"""Command templates by component, then by a substring of the binary's file name. The first is the default."""
LISTEN_ADDRESS_SETTINGS: Final = {
    "op-node": [("host", "rpc_port")],
    "fallback-el": [("host", "rpc_port"), ("engine_host", "engine_port")],
}
"""The (host, port) settings that a component listens on. An operator-run binary needs one URL for each."""


class ExternalBinaryError(ValueError):
    """The spec for an external binary is invalid; the message gives the reason."""


def spec_for_group(specs: Sequence[str], group: int) -> str:
    """Return the last spec that applies to `group`, or "". `PROGRAM` applies to all groups, `0,2=PROGRAM` to some."""
    found = ""
    for spec in specs:
        match = GROUP_PREFIX_PATTERN.fullmatch(spec)
        if match is None:
            found = spec
        elif str(group) in match[1].split(","):
            found = match[2]
    return found


def groups_in_spec(spec: str) -> list[int]:
    """Return the groups listed in a spec's prefix; empty if the spec applies to all groups."""
    match = GROUP_PREFIX_PATTERN.fullmatch(spec)
    return [int(group) for group in match[1].split(",")] if match is not None else []


def executable_in_spec(spec: str) -> str:
    """Return the executable that a spec requires; empty if the spec is a URL or starts with a placeholder."""
    match = GROUP_PREFIX_PATTERN.fullmatch(spec)
    spec = spec if match is None else match[2]
    first = shlex.split(spec)[0] if "{" in spec else spec
    return "" if spec.startswith("http://") or "{" in first else first


def program_for(component: str, spec: str) -> tuple[Program, str]:
    """Return the command template and binary path for a spec: a path to a known binary, or a full command."""
    known = KNOWN_PROGRAMS[component]
    name = PurePath(spec).name
    usual = next(iter(known.values()))
    if "{" in spec:
        return Program(spec, url=usual.url, after=usual.after), ""
    return next((program for word, program in known.items() if word in name), usual), spec


def expand_placeholders(text: str, values: Mapping[str, Any]) -> list[str]:
    """Split a command into arguments and fill in its placeholders; raise ExternalBinaryError for unknown ones."""
    try:
        return [word.format_map(values) for word in shlex.split(text)]
    except (KeyError, IndexError, ValueError) as error:
        raise ExternalBinaryError(
            f"{text!r}: unknown placeholder {error}; known: {', '.join(sorted(values))}"
        ) from None


def external_settings(
    component: str, spec: str, own: Mapping[str, Any], chain: Mapping[str, Any], log_path: str
) -> dict[str, Any]:
    """Return the `ExternalBinary` settings that replace a built-in component whose settings would be `own`."""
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
    """Return the `ProgramSpec` fields for a binary that the cluster starts; raise ExternalBinaryError if invalid."""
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
    """Return the `ProgramSpec` fields for a relay to the URLs in `spec`; raise ExternalBinaryError if invalid.

    The result includes a suggested command line for the operator to start the binary at those URLs.
    """
    from yarl import URL

    try:
        urls = [URL(each) for each in spec.split(",")]
    except ValueError as error:
        raise ExternalBinaryError(f"--{component} {spec}: {error}") from None
    if any(url.user or url.password for url in urls):
        raise ExternalBinaryError(f"--{component}: the TCP relay to a binary cannot send a URL's user and password")
    places = LISTEN_ADDRESS_SETTINGS.get(component, [])
    if len(urls) != len(places) or not all(url.host and " " not in url.host for url in urls):
        raise ExternalBinaryError(
            f"--{component} {spec}: to use a binary that you run yourself, pass --op-node http://HOST:PORT, or "
            "--fallback-el http://HOST:RPC-PORT,http://HOST:ENGINE-PORT"
        )
    pairs = []
    remote = dict(values)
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
        "command": [own_python(), "-P", "-m", "flashblocks.actors.external.relay", *pairs],
        "url": known.url.format_map(values),
        "awaited": " && ".join(map(shlex.join, commands)),
    }


def _without_files(words: Sequence[str], names: Iterable[str]) -> list[str]:
    """Remove the arguments that refer to generated files, which do not exist for an operator-run binary."""
    return [word for word in words if not any(word.endswith(f"/{name}") for name in names)]


def _bootstrap_spec(own: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `BootstrapSpec` fields for the first conductor."""
    others = {name: address for name, address in own["raft_peers"].items() if name != own["name"]}
    return {"rpc_url": f"http://{own['host']}:{own['rpc_port']}", "op_node_url": own["op_node_url"], "members": others}
