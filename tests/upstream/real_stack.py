"""The stack of the real programs on the PATH, as processes on loopback. anvil is the L1."""

import asyncio
import json
import shlex
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

from flashblocks.actors.external.gossip import SEQUENCER, gossip_flags
from flashblocks.actors.external.programs import KNOWN_PROGRAMS, expand_placeholders
from flashblocks.actors.links.platform import REAL_PLATFORM
from flashblocks.execution.block.genesis import DEFAULT_CHAIN_ID
from flashblocks.l1.contracts import UNSAFE_BLOCK_SIGNER_SLOT
from flashblocks.l1.headers import CHAIN_ID, SYSTEM_CONFIG_CONTRACT, chain_config
from flashblocks.op_node.references import BlockId
from flashblocks.wire.hexadecimal import data, to_bytes, to_int
from tests.ports import free_ports
from tests.upstream.stack import L1_BLOCK_TIME_S, VERIFIER, Stack

PROGRAMS = ("op-node", "op-geth", "rollup-boost", "op-conductor", "anvil")
HOST = "127.0.0.1"
L1 = "l1/anvil"
FLASHBLOCKS = str(Path(sys.executable).with_name("flashblocks"))
NOT_DEFAULTS = ("--sequencer.l1-confs=", "--health-check-interval=", "--http.api=", "--gcmode=")
"""What `flashblocks up` sets, but an operator's stack leaves to upstream."""
PROBES = {"anvil": "eth_chainId", "op-node": "optimism_syncStatus", "conductor": "conductor_leader"}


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

    async def start_all(self):
        await self.start(L1)
        signer = data(SEQUENCER.address.rjust(32, b"\0"))
        await self.call(L1, "anvil_setCode", data(SYSTEM_CONFIG_CONTRACT), "0x00")
        await self.call(L1, "anvil_setStorageAt", data(SYSTEM_CONFIG_CONTRACT), UNSAFE_BLOCK_SIGNER_SLOT, signer)
        await self.call(L1, "evm_mine")
        first = await self.call(L1, "eth_getBlockByNumber", "latest", False)
        self.create_chain(to_int(first["timestamp"]), BlockId(to_int(first["number"]), to_bytes(first["hash"])))
        (self.directory / "l1.json").write_text(json.dumps(chain_config()))
        await super().start_all()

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

    async def kill(self, name):
        process = self._processes.pop(name)
        if process.returncode is None:
            process.kill()
        await process.wait()

    async def _kill_all(self):
        await asyncio.gather(*map(self.kill, list(self._processes)))

    async def reorganise_l1(self, depth):
        await self.call(L1, "anvil_reorg", depth, [])

    def resets_requested(self, owner):
        return (self.directory / f"{owner}/op-node.log").read_text().count("Derivation pipeline is manually reset")

    def _commands(self, name):
        """Return the commands that prepare a process, followed by its own."""
        owner, _, component = name.partition("/")
        match component:
            case "anvil":
                flags = f"--host {HOST} --port {self.port(name)} --chain-id {CHAIN_ID} --block-time {L1_BLOCK_TIME_S}"
                return [["anvil", "--quiet", "--hardfork=prague", *flags.split()]]
            case "conductor" if self.op_conductor_flags is not None:
                values = self.conductor_settings(owner) | {"rollup_boost_url": self.url(f"{owner}/rollup-boost")}
                values["founds"] = str(owner == self.groups[0]).lower()
                return [self._known("conductor", "op-conductor", name, values) + shlex.split(self.op_conductor_flags)]
            case "conductor" | "builder":
                settings = self.conductor_settings(owner) if component == "conductor" else self.builder_settings(owner)
                flags = [f"--{key.replace('_', '-')}={format_setting(value)}" for key, value in settings.items()]
                return [[FLASHBLOCKS, "run", component, *flags]]
            case "client":
                return self._client_commands(name)
            case "rollup-boost":
                values = {
                    "engine_port": self.port(name),
                    "debug_port": self.port(name, "debug"),
                    "ws_port": self.port(name, "ws"),
                    "l2_url": self.url(f"{owner}/client", "engine"),
                    "builder_url": self.url(f"{owner}/builder", "engine"),
                    "builder_ws_url": self.url(f"{owner}/builder", "ws", "ws"),
                }
                return [self._known(component, "rollup-boost", name, values)]
        return [self._op_node_command(owner, name)]

    def _client_commands(self, name):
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
            "engine_url": self.url(f"{owner}/client", "engine")
            if owner == VERIFIER
            else self.url(f"{owner}/rollup-boost"),
            "conductor_url": self.url(f"{owner}/conductor"),
            "rpc_port": self.port(name),
        }
        command = self._known("op-node", "op-node", name, values)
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
            "jwt_secret_path": self.secret_path,
            "rollup_config": self.rollup_path,
        }
        words = expand_placeholders(KNOWN_PROGRAMS[component][program].command, shared | values)
        return [word for word in words if not word.startswith(NOT_DEFAULTS)]
