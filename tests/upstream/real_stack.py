"""The stack of the real programs on the PATH, as processes in a network namespace without a route. anvil is the L1."""

import asyncio
import contextlib
import ctypes
import json
import shlex
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

from flashblocks.actors.external.gossip import SEQUENCER, gossip_flags
from flashblocks.actors.external.programs import DEPENDENCY_SET_FILE, KNOWN_PROGRAMS, expand_placeholders
from flashblocks.actors.links.platform import REAL_PLATFORM
from flashblocks.chaos.simulation.kernel import NULL_LOGGER
from flashblocks.execution.block.genesis import DEFAULT_CHAIN_ID
from flashblocks.execution.primitives.secp256k1 import public_key
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.l1.contracts import DEPOSIT_EVENT_TOPIC, UNSAFE_BLOCK_SIGNER_SLOT
from flashblocks.l1.headers import BATCHER, CHAIN_ID, DEPOSIT_CONTRACT, SYSTEM_CONFIG_CONTRACT, chain_config
from flashblocks.op_node.references import BlockId
from flashblocks.wire.hexadecimal import data, to_bytes, to_int
from flashblocks.wire.keccak import keccak256
from tests.support.ports import free_ports
from tests.upstream.stack import (
    BLOCK_TIME_S,
    L1_BLOCK_TIME_S,
    REMOTE_ADDRESS,
    RPC_ERRORS,
    SPARE_ACCOUNT,
    VERIFIER,
    Stack,
)

HOST = "127.0.0.1"
CONDUCTORS_ADDRESS = "10.0.0.1"
CLONE_NEWNET = 0x4000_0000
BATCHER_NAME = "l1/batcher"
DEPOSITOR_KEY = keccak256(b"depositor")
DEPOSITOR = data(keccak256(public_key(DEPOSITOR_KEY)[-64:])[12:])
DEPOSIT_CODE = f"0x365f5f375f33337f{DEPOSIT_EVENT_TOPIC.hex()}365fa4"
"""Logs its call data as a deposit from the caller to itself."""
OPAQUE_DEPOSIT = (10**9).to_bytes(32) + bytes(32) + (21_000).to_bytes(8) + b"\0"
SMALL_RETH = ("--engine.cross-block-cache-size=64", "--color=never")
L1 = "l1/anvil"
FLASHBLOCKS = str(Path(sys.executable).with_name("flashblocks"))
NOT_DEFAULTS = ("--sequencer.l1-confs=", "--health-check-interval=", "--http.api=", "--gcmode=")
"""What `flashblocks up` sets, but an operator's stack leaves to upstream."""
PROBES = {
    "anvil": "eth_chainId",
    "op-node": "optimism_syncStatus",
    "conductor": "conductor_leader",
    "batcher": "health_status",
}


def required_programs(options):
    builder = [] if options.builder == "built-in" else [options.builder]
    batcher = ["op-batcher"] if options.has_batcher else []
    return ["op-node", options.client, "rollup-boost", "op-conductor", "anvil", *builder, *batcher]


def private_network():
    """Move this thread to a new network namespace with only loopback, and return a context that moves it back.

    The programs' defaults use public discovery. A call to CONDUCTORS_ADDRESS comes from REMOTE_ADDRESS.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    with contextlib.ExitStack() as undo:
        previous = undo.enter_context(open("/proc/thread-self/ns/net"))
        if libc.unshare(CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "cannot create a network namespace")
        undo.callback(libc.setns, previous.fileno(), CLONE_NEWNET)
        commands = f"""link set lo up
            address add {REMOTE_ADDRESS} dev lo
            route add local {CONDUCTORS_ADDRESS} dev lo src {REMOTE_ADDRESS}"""
        subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)
        return undo.pop_all()


def format_setting(value):
    if isinstance(value, dict):
        return ",".join(f"{key}={each}" for key, each in value.items())
    return ",".join(value) if isinstance(value, list) else str(value)


class RealStack(Stack):
    def __init__(self, directory, options, programs=None):
        super().__init__(REAL_PLATFORM, directory, options)
        self._programs = programs or {}  # paths, by name
        self.op_conductor_flags = None
        """If set, a conductor that is started is op-conductor, with these further flags."""
        self._ports = defaultdict(lambda: free_ports(1)[0])
        self._processes = {}
        self.cleanup.push_async_callback(self._kill_all)

    def address(self, name, port):
        return f"{HOST}:{self._ports[name, port]}"

    def remote_url(self, name):
        return f"http://{CONDUCTORS_ADDRESS}:{self.port(name)}"

    def remote_client(self, name):
        client = self.platform.rpc_client(self.remote_url(name))
        self.cleanup.push_async_callback(client.close)
        return client

    async def start_all(self):
        await self.start(L1)
        signer = data(SEQUENCER.address.rjust(32, b"\0"))
        await self.call(L1, "anvil_setCode", data(SYSTEM_CONFIG_CONTRACT), "0x00")
        await self.call(L1, "anvil_setStorageAt", data(SYSTEM_CONFIG_CONTRACT), UNSAFE_BLOCK_SIGNER_SLOT, signer)
        await self.call(L1, "anvil_setCode", data(DEPOSIT_CONTRACT), DEPOSIT_CODE)
        await self.call(L1, "anvil_setBalance", DEPOSITOR, hex(10**20))
        await self.call(L1, "evm_mine")
        first = await self.call(L1, "eth_getBlockByNumber", "latest", False)
        self.create_chain(to_int(first["timestamp"]), BlockId(to_int(first["number"]), to_bytes(first["hash"])))
        (self.directory / "l1.json").write_text(json.dumps(chain_config()))
        (self.directory / DEPENDENCY_SET_FILE).write_text(json.dumps({"dependencies": {DEFAULT_CHAIN_ID: {}}}))
        await super().start_all()
        if self.options.has_batcher:
            self.run_in_background(self._send_deposits())

    async def wait_until_steady(self, groups=None):
        leader = await super().wait_until_steady(groups)
        if self.options.has_batcher and BATCHER_NAME not in self._processes:  # it exits without an active sequencer
            await self.start(BATCHER_NAME)
        return leader

    async def _send_deposits(self):
        encoded = (32).to_bytes(32) + len(OPAQUE_DEPOSIT).to_bytes(32) + OPAQUE_DEPOSIT.ljust(96, b"\0")
        deposit = {
            "chain_id": CHAIN_ID,
            "to": DEPOSIT_CONTRACT,
            "data": encoded,
            "gas_limit": 100_000,
            "max_fee_per_gas": 10**10,
        }
        while True:
            with contextlib.suppress(*RPC_ERRORS):
                nonce = to_int(await self.call(L1, "eth_getTransactionCount", DEPOSITOR, "pending"))
                await self.call(
                    L1, "eth_sendRawTransaction", data(sign_transaction(DEPOSITOR_KEY, nonce=nonce, **deposit))
                )
            await asyncio.sleep(L1_BLOCK_TIME_S / 2)

    async def count_deposits(self, number):
        """Return how many deposits the verifier's chain has up to a block, and how many its L1 origins have."""
        block = await self.call(f"{VERIFIER}/op-node", "optimism_outputAtBlock", hex(number))
        origin = hex(block["blockRef"]["l1origin"]["number"])
        on_l2 = await self.call(f"{VERIFIER}/client", "eth_getTransactionCount", DEPOSITOR, hex(number))
        return to_int(on_l2), to_int(await self.call(L1, "eth_getTransactionCount", DEPOSITOR, origin))

    async def start(self, name):
        (self.directory / name).mkdir(parents=True, exist_ok=True)
        *preparations, command = self._commands(name)
        with (self.directory / f"{name}.log").open("a") as log:
            for each in preparations:
                await asyncio.to_thread(subprocess.run, each, check=True, stdout=log, stderr=log)
            self._processes[name] = await asyncio.create_subprocess_exec(*command, stdout=log, stderr=log)

        async def responds():
            assert self._processes[name].returncode is None, (self.directory / f"{name}.log").read_text()[-2000:]
            await self.call(name, PROBES.get(name.partition("/")[2], "eth_chainId"))
            return True

        await self.until(responds, f"{name} responds")
        if command[0] in (
            "op-reth",
            "op-rbuilder",
        ):  # the first execution of a debug build exceeds the engine's timeouts
            await self.client(name).call("eth_call", {"to": DEPOSITOR}, "latest", timeout_s=60)

    async def serve(self, name, methods):
        server = self.platform.rpc_server(HOST, self.port(name), methods, name=name, log=NULL_LOGGER)
        await server.start()
        self.cleanup.push_async_callback(server.close)

    async def kill(self, name):
        process = self._processes.pop(name)
        if process.returncode is None:
            process.kill()
        await process.wait()

    async def _kill_all(self):
        await asyncio.gather(*map(self.kill, list(self._processes)))

    async def l1_hash(self, number):
        return to_bytes((await self.call(L1, "eth_getBlockByNumber", hex(number), False) or {}).get("hash", "0x"))

    async def reorganise_l1(self, depth):
        """Replace the newest blocks with empty ones. Their transactions return to the pool, which anvil leaves out."""
        head = to_int(await self.call(L1, "eth_blockNumber"))
        numbers = range(max(0, head - depth) + 1, head + 1)
        blocks = [await self.call(L1, "eth_getBlockByNumber", hex(number), False) for number in numbers]
        hashes = [each for block in blocks for each in block["transactions"]]
        removed = [await self.call(L1, "eth_getRawTransactionByHash", each) for each in hashes]
        await self.call(L1, "anvil_reorg", depth, [])
        for raw in removed:
            with contextlib.suppress(*RPC_ERRORS):
                await self.call(L1, "eth_sendRawTransaction", raw)

    def resets_requested(self, owner):
        return (self.directory / f"{owner}/op-node.log").read_text().count("Derivation pipeline is manually reset")

    def _commands(self, name):
        """Return the commands that prepare a process, followed by its own."""
        owner, _, component = name.partition("/")
        match component:
            case "anvil":
                flags = f"--host {HOST} --port {self.port(name)} --chain-id {CHAIN_ID} --block-time {L1_BLOCK_TIME_S}"
                return [["anvil", "--quiet", "--hardfork=prague", *flags.split()]]
            case "batcher":
                conductors = ",".join(self.remote_url(f"{group}/conductor") for group in self.groups)
                values = {"l1_url": self.url(L1), "execution_urls": conductors, "op_node_urls": conductors}
                values |= {"private_key": BATCHER.private_key.hex(), "rpc_port": self.port(name)}
                return [[*self._known(component, "op-batcher", name, values), "--txmgr.receipt-query-interval=1s"]]
            case "conductor" if self.op_conductor_flags is not None:
                values = self.conductor_settings(owner) | {"rollup_boost_url": self.url(f"{owner}/rollup-boost")}
                values["founds"] = str(owner == self.groups[0]).lower()
                flags = ["--rpc.addr=0.0.0.0", *shlex.split(self.op_conductor_flags)]
                return [self._known("conductor", "op-conductor", name, values) + flags]
            case "conductor":
                return [self._ours(component, self.conductor_settings(owner) | {"host": "0.0.0.0"})]
            case "builder" if self.options.builder == "op-rbuilder":
                flags = [] if self.options.has_state_roots else ["--flashblocks.disable-state-root"]
                if self.options.has_batcher:
                    flags.append(f"--rollup.builder-secret-key={SPARE_ACCOUNT.private_key.hex()}")
                return [[*self._reth_command("builder", "op-rbuilder", name), *flags]]
            case "builder":
                return [self._ours(component, self.builder_settings(owner))]
            case "rpc-node":
                return [self._ours(component, self.rpc_node_settings(name))]
            case "client" if self.options.client == "op-reth":
                _, *arguments = self._reth_command("fallback-el", "reth", name)
                if self.options.has_reth_peers:
                    arguments.remove("--port=0")
                    arguments += self._reth_peer_flags(name)
                return [["op-reth", *arguments, f"--http.api={','.join(self.options.client_apis)}"]]
            case "client":
                return self._geth_commands(name)
            case "rollup-boost" if self.options.has_own_rollup_boost:
                return [self._ours(component, self.rollup_boost_settings(owner))]
            case "rollup-boost":
                flags = [] if self.options.has_state_roots else ["--external-state-root"]
                flags += self.options.rollup_boost_flags
                return [self._known(component, "rollup-boost", name, self.rollup_boost_settings(owner)) + flags]
        return [self._op_node_command(owner, name)]

    def _ours(self, component, settings):
        flags = [f"--{key.replace('_', '-')}={format_setting(value)}" for key, value in settings.items()]
        return [FLASHBLOCKS, "run", component, *flags]

    def _reth_command(self, component, program, name):
        values = {"engine_host": HOST, "engine_port": self.port(name, "engine"), "rpc_port": self.port(name)}
        values |= {"genesis_path": self.genesis_path, "ws_port": self.port(name, "ws")}
        values |= {"block_time_s": BLOCK_TIME_S, "flashblock_time_ms": 200}
        kept = self.options.blocks_in_memory
        memory = [f"--engine.memory-block-buffer-target={kept}", f"--engine.persistence-threshold={kept + 2}"]
        return [*self._known(component, program, name, values), *SMALL_RETH, *(memory if kept else ())]

    def _reth_peer_flags(self, name):
        """Connect a client to all others, from which it fetches the blocks that its op-node has missed."""
        keys = {f"{owner}/client": keccak256(f"{owner}/p2p".encode()) for owner in (*self.groups, VERIFIER)}
        own = keys.pop(name)
        peers = (f"enode://{public_key(key)[-64:].hex()}@{self.address(each, 'p2p')}" for each, key in keys.items())
        return [
            f"--port={self.port(name, 'p2p')}",
            f"--p2p-secret-key-hex={own.hex()}",
            f"--trusted-peers={','.join(peers)}",
        ]

    def _geth_commands(self, name):
        values = {"engine_host": HOST, "engine_port": self.port(name, "engine"), "rpc_port": self.port(name)}
        command = [*self._known("fallback-el", "geth", name, values), "--cache=64"]
        command += [f"--http.api={','.join(self.options.client_apis)}"]
        command[0] = "op-geth"
        directory = self.directory / name
        if (directory / "geth").exists():
            return [command]
        for file, text in KNOWN_PROGRAMS["fallback-el"]["geth"].files.items():
            (directory / file).write_text(text)
        return [["op-geth", "init", f"--datadir={directory}", self.genesis_path], command]

    def _op_node_command(self, owner, name):
        owners = [*self.groups, VERIFIER]
        addresses = [(HOST, self.port(f"{each}/op-node", "p2p")) for each in owners]
        values = gossip_flags(addresses, owners.index(owner), disabled=False) | {
            "l1_url": self.url(L1),
            "l1_chain_config": str(self.directory / "l1.json"),
            "dependency_set": str(self.directory / DEPENDENCY_SET_FILE),
            "engine_url": self.url(f"{owner}/client", "engine")
            if owner == VERIFIER
            else self.url(f"{owner}/rollup-boost"),
            "conductor_url": self.url(f"{owner}/conductor"),
            "rpc_port": self.port(name),
        }
        command = self._known("op-node", "op-node", name, values)
        if self.options.client == "op-reth":
            command.append("--l2.enginekind=reth")
        if self.options.follows_source and owner != VERIFIER:
            command.append(f"--l2.follow.source={self.url(f'{VERIFIER}/op-node')}")
        if not self.options.has_admin_api:
            command.remove("--rpc.enable-admin")
        sequencer_flags = ("--sequencer.", "--conductor.", "--p2p.sequencer.")
        return [word for word in command if owner != VERIFIER or not word.startswith(sequencer_flags)]

    def _known(self, component, program, name, values):
        shared = {
            "program": self._programs.get(program, program),
            "host": HOST,
            "data_dir": str(self.directory / name),
            "chain_id": DEFAULT_CHAIN_ID,
            "jwt_secret_path": self.secret_path(name),
            "rollup_config": self.rollup_path,
        }
        words = expand_placeholders(KNOWN_PROGRAMS[component][program].command, shared | values)
        return [word for word in words if not word.startswith(NOT_DEFAULTS)]
