"""The steps of the drill. Each runs an operator's commands, and checks that they did what they said or nothing."""

import asyncio
import shlex
import signal
import socket
from collections.abc import Awaitable, Callable, Iterable
from enum import StrEnum
from pathlib import Path
from random import Random

from flashblocks.actors.cluster.endpoints import GROUP_COMPONENTS, Group
from flashblocks.actors.cluster.ray_actor import identify_component
from flashblocks.actors.cluster.reaper import signal_process
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.links.stream_reader import stream_messages
from flashblocks.actors.local.start import signal_supervisor
from flashblocks.chaos.operations.checks import ChainChecker
from flashblocks.chaos.operations.cluster import (
    FIRST_BLOCKS,
    POLL_S,
    WAIT_S_MAX,
    Block,
    ChainKind,
    Configuration,
    OperatedCluster,
)
from flashblocks.chaos.operations.shell import Interruption, Outcome, Violation, send_signal
from flashblocks.wire.frames import RewindFrame

GROUPS_MAX = 4
GROUPS_FOR_ROLLOUT_MIN = 3
INTERRUPTED_SHARE = 0.4
ANNOUNCEMENT_S_MAX = 5.0
"""How long after a failed rewind the drill waits for an announcement, which only an interrupted one may cause."""
OTHER_OPTIONS = (("--dev",), ("--keep-blocks", 32), ("--block-time", 1), ("--proxies", 2), ("--skip-gap",), ())


class Result(StrEnum):
    """How a step ended."""

    DONE = "done"
    REFUSED = "refused"
    INTERRUPTED = "interrupted"


class Operator:
    """Runs steps on a healthy cluster. Each draws its choices from its own generator, so that a seed repeats them."""

    def __init__(self, cluster: OperatedCluster, checker: ChainChecker) -> None:
        self._cluster = cluster
        self._checker = checker
        self._backups: list[tuple[Path, Block, ChainKind]] = []
        self._is_restored = False
        self._is_rotating = False
        self._may_be_pruned = cluster.kind is ChainKind.PRUNED
        self._random = Random()
        self._before: Configuration

    def steps(self) -> dict[str, tuple[int, Callable[[], Awaitable[Result]]]]:
        """Return each step with its weight, by name."""
        return {
            "scale": (4, self._scale),
            "rewind": (4, self._rewind),
            "restart": (4, self._restart),
            "membership": (3, self._change_membership),
            "backup": (2, self._back_up),
            "restore": (2, self._restore),
            "rollout": (2, self._roll_out),
            "rotate-secrets": (2, self._rotate_secrets),
            "kill": (2, self._kill),
            "transfer": (1, self._transfer),
        }

    async def run(self, name: str, random: Random) -> Result:
        """Run one step, then the checks. Raises Violation."""
        self._random = random
        self._before = await self._cluster.configuration()
        result = await self.steps()[name][1]()
        await self._checker.check()
        if result is Result.REFUSED:
            await self._expect(self._before, "a refused command")
        return result

    # Commands and their interruptions

    def _interruption(self, lines_max: int, *, of_cluster: bool = True) -> Interruption | None:
        """Choose whether and how to interrupt a command that prints about *lines_max* lines of progress."""
        random = self._random
        actions = {"Ctrl-C": send_signal(signal.SIGINT), "SIGKILL": send_signal(signal.SIGKILL)}
        if of_cluster:
            actions |= {"the leader is killed": self._kill_leader, "the cluster is restarted": self._down_and_up}
        description = random.choice(list(actions))
        lines = random.randint(min(1, lines_max), lines_max)
        interruption = Interruption(description, lines, random.uniform(0, 0.3 if lines else 1.0), actions[description])
        return interruption if random.random() < INTERRUPTED_SHARE else None

    async def _kill_leader(self, _: object) -> None:
        self._send(signal.SIGKILL, await self._cluster.leader(), ["conductor"])

    async def _down_and_up(self, _: object) -> None:
        _require(await self._cluster.run("down"))
        _require(await self._cluster.up())

    def _send(self, number: signal.Signals, group: Group, components: Iterable[str]) -> None:
        for component in components:
            self._cluster.shell.comment(f"{number.name} to {group.name}/{component}")
            signal_process(identify_component(self._cluster.directory.pid_dir, group.actors[component].pid), number)

    async def _operate(self, *arguments: object, lines_max: int, may_refuse: bool = False) -> Result:
        """Run an operation. After an interruption, either run it again as its message says, or leave it unfinished."""
        interruption = self._interruption(lines_max)
        is_repeated = self._random.random() < 0.5
        outcome = await self._cluster.run(*arguments, interruption=interruption)
        if outcome.was_interrupted and not outcome.succeeded:
            if not is_repeated:
                return Result.INTERRUPTED
            await self._checker.check()
            self._before = await self._cluster.configuration()
            outcome = await self._cluster.run(*arguments)
        return _result(outcome, may_refuse=may_refuse)

    async def _expect(self, wanted: Configuration, after: str) -> None:
        found = await self._cluster.configuration()
        for field, value, expected in zip(Configuration._fields, found, wanted, strict=True):
            if value != expected:
                change = "changed" if field == "secrets" else f"are {value} instead of {expected}"
                raise Violation(f"after {after}, the cluster's {field} {change}")

    async def _followers(self) -> list[Group]:
        leader = await self._cluster.leader()
        groups = self._cluster.target.groups()
        return [each for each in groups if each.name != leader.name and each.name in self._before.members]

    @property
    def _voters(self) -> int:
        return sum(self._before.members.values())

    # Steps

    async def _scale(self) -> Result:
        groups = self._random.choice([each for each in range(1, GROUPS_MAX + 1) if each != self._before.groups])
        proxies, rpc_nodes = self._random.choice([(1, 1), (1, 1), (2, 1), (1, 2)])
        result = await self._operate(
            "scale", "--groups", groups, "--proxies", proxies, "--rpc-nodes", rpc_nodes, lines_max=4
        )
        if result is Result.DONE:
            members = {f"sequencer-{index}": True for index in range(groups)}
            await self._expect(Configuration(groups, proxies, rpc_nodes, members, self._before.secrets), "scale")
        return result

    async def _roll_out(self) -> Result:
        def pids() -> set[int]:
            return {actor.pid for group in self._cluster.target.groups() for actor in group.actors.values()}

        before = pids()
        has_outsiders = len(self._before.members) < self._before.groups
        may_refuse = self._voters < GROUPS_FOR_ROLLOUT_MIN or has_outsiders
        result = await self._operate("rollout", lines_max=6, may_refuse=may_refuse)
        if result is Result.DONE and (kept := before & pids()):
            raise Violation(f"rollout did not restart the processes {sorted(kept)}")
        await self._expect(self._before, "rollout")
        return result

    async def _rotate_secrets(self) -> Result:
        secrets = self._before.secrets
        result = await self._operate("rotate-secrets", lines_max=3)
        after = await self._cluster.configuration()
        # A run that only finishes an earlier rotation removes the previous secrets, and keeps the current ones.
        left = [path.name for suffix in ("next", "previous") for path in self._cluster.data_dir.glob(f"*.{suffix}")]
        if result is Result.DONE and (left or (after.secrets == secrets and not self._is_rotating)):
            raise Violation(f"rotate-secrets left old secrets in place: {left or 'the current ones'}")
        self._is_rotating = bool(left)
        await self._expect(self._before._replace(secrets=after.secrets), "rotate-secrets")
        return result

    async def _rewind(self) -> Result:
        cluster, random = self._cluster, self._random
        head = await cluster.chain_block("latest")
        earliest = await cluster.chain_block("earliest")
        depth = random.choice(
            [0, random.randint(1, 10), random.randint(11, 128), *[random.randint(129, FIRST_BLOCKS)] * 2]
        )
        number = max(head.number - depth, earliest.number)
        is_reset = cluster.kind is ChainKind.DEVELOPMENT and random.random() < 0.3
        target = await cluster.chain_block("earliest" if is_reset else number)
        may_refuse = (
            self._may_be_pruned
            or self._is_restored
            or (target.number < (await cluster.chain_block("finalized")).number and not is_reset)
        )
        interruption = self._interruption(0)
        announced = asyncio.create_task(
            _wait_for_rewind(cluster, await self._epoch(), is_subscribed := asyncio.Event())
        )
        try:
            await asyncio.wait_for(is_subscribed.wait(), WAIT_S_MAX)
            self._checker.expect_going_back()
            if is_reset:
                outcome = await cluster.call(cluster.rpc_url, "anvil_reset")
            else:
                outcome = await cluster.run("rewind", number, "--reason", "drill", "--yes", interruption=interruption)
            await asyncio.wait([announced], timeout=WAIT_S_MAX if outcome.succeeded else ANNOUNCEMENT_S_MAX)
            announcement = announced.result() if announced.done() else None
        finally:
            announced.cancel()
        result = _result(outcome, may_refuse=may_refuse)
        if announcement != {Result.DONE: target, Result.REFUSED: None}.get(result, announcement and target):
            raise Violation(f"the rewind to {target} was {result}, but subscribers were notified of {announcement}")
        if announcement is not None:
            self._checker.went_back_to(target)
        return result

    async def _epoch(self) -> int:
        return (await self._cluster.target.wait_for_leader(WAIT_S_MAX))[1].epoch

    async def _back_up(self) -> Result:
        return await self._take_backup(self._interruption(2))

    async def _take_backup(self, interruption: Interruption | None) -> Result:
        cluster = self._cluster
        path = cluster.new_directory("backup")
        sealed = await cluster.chain_block("latest")
        outcome = await cluster.run("backup", path, "--json", interruption=interruption)
        if outcome.succeeded:
            saved = Block(outcome.json()["number"], outcome.json()["hash"])
            if saved.number < sealed.number:
                raise Violation(f"the backup ends at block {saved.number}, but block {sealed.number} was sealed before")
            self._checker.record(saved)  # the next check compares it with the chain
            self._backups.append((path, saved, cluster.kind))
        return _result(outcome)

    async def _restore(self) -> Result:
        cluster, random = self._cluster, self._random
        interruption = self._interruption(1, of_cluster=False)
        groups = random.randint(1, GROUPS_MAX - 1)
        if not self._backups:
            await self._take_backup(None)
            await self._checker.check()
        path, saved, cluster.kind = random.choice(self._backups)
        self._checker.expect_going_back()
        _require(await cluster.run("down"))
        cluster.data_dir = cluster.new_directory("data")
        words = ("restore", path, "--data-dir", cluster.data_dir, "--json")
        outcome = await cluster.shell.run(*words, interruption=interruption)
        if outcome.was_interrupted and not outcome.succeeded:
            cluster.data_dir = (
                cluster.new_directory("data") if (cluster.data_dir / "chain.json").exists() else cluster.data_dir
            )
            outcome = await cluster.shell.run(*words[:3], cluster.data_dir, "--json")
        printed_options = shlex.split(_require(outcome).json()["command"])[4:]
        _require(await cluster.up(*printed_options, "--groups", groups, "--proxies", 1, "--skip-gap"))
        self._checker.went_back_to(saved)
        self._is_restored = True
        self._is_rotating = False
        await self._expect_same_kind()
        return Result.DONE

    async def _restart(self) -> Result:
        """Stop the cluster, sometimes while a follower is behind, and start it with options that it did not have."""
        cluster, random = self._cluster, self._random
        options = [
            *random.choice([(), *(("--groups", count) for count in (1, 1, 2, 5))]),
            *random.choice(OTHER_OPTIONS),
        ]
        stop, start = self._interruption(0, of_cluster=False), self._interruption(12, of_cluster=False)
        is_crash, has_stale_follower = random.random() < 0.2, random.random() < 0.5
        if has_stale_follower and self._voters >= GROUPS_FOR_ROLLOUT_MIN:
            await self._leave_first_group_behind()
        if is_crash:
            cluster.shell.comment("SIGKILL to the supervisor")
            signal_supervisor(cluster.directory, signal.SIGKILL)
        if not (await cluster.run("down", interruption=stop)).succeeded:
            _require(await cluster.run("down"))
        files = _read_files(cluster.data_dir)
        outcome = await cluster.up(*options, interruption=start)
        if not outcome.succeeded and not outcome.was_interrupted and _read_files(cluster.data_dir) != files:
            raise Violation(f"a failed `up` changed the data directory: {outcome.message}")
        if outcome.was_interrupted:
            _require(await cluster.run("down"))
        if outcome.was_interrupted or not outcome.succeeded:
            _require(await cluster.up())
        await self._checker.check()
        proxies = len(cluster.target.endpoints().proxies) if "--proxies" in options else self._before.proxies
        await self._expect(self._before._replace(proxies=proxies), "`down` and `up`")
        if outcome.succeeded or outcome.was_interrupted:  # these two options convert an ordinary chain
            if "--dev" in options and cluster.kind is not ChainKind.PRUNED and await self._has_test_methods():
                cluster.kind = ChainKind.DEVELOPMENT
            if "--keep-blocks" in options and cluster.kind is not ChainKind.DEVELOPMENT:
                self._may_be_pruned = True
        await self._expect_same_kind()
        return Result.DONE

    async def _leave_first_group_behind(self) -> None:
        cluster = self._cluster
        first = cluster.target.groups()[0]
        self._send(signal.SIGSTOP, first, GROUP_COMPONENTS)
        before = self._checker.newest.number

        async def problem() -> str:
            return "" if self._checker.newest.number > before + 2 else "the chain stops while one group is suspended"

        try:
            await cluster.wait_until(problem)
        finally:
            self._send(signal.SIGKILL, first, GROUP_COMPONENTS)

    async def _expect_same_kind(self) -> None:
        """Check that a development chain is still one, and that no other chain has become one."""
        kind = self._cluster.kind
        if (has_methods := await self._has_test_methods()) != (kind is ChainKind.DEVELOPMENT):
            raise Violation(f"the {kind} chain {'now has' if has_methods else 'lost'} the test methods")

    async def _has_test_methods(self) -> bool:
        try:
            await self._cluster.target.client(self._cluster.rpc_url).call("evm_snapshot", timeout_s=WAIT_S_MAX)
        except RpcRejected:
            return False
        return True

    async def _change_membership(self) -> Result:
        cluster, random = self._cluster, self._random
        leader = await cluster.leader()
        followers = await self._followers()
        url = leader.conductor.rpc
        change = random.choice(["add", "move", "remove leader", "demote", "remove and add"][: 5 if followers else 3])
        if change == "remove leader":
            method = random.choice(["conductor_removeServer", "conductor_demoteVoter"])
            return _result(await cluster.call(url, method, leader.name, 0), may_refuse=True)
        if change in ("add", "move"):
            name = "sequencer-8" if change == "add" else random.choice([leader, *followers]).name
            with socket.create_server(("127.0.0.1", 0)) as other_service:
                cluster.shell.comment("the next address belongs to a service that is no conductor")
                address = f"127.0.0.1:{other_service.getsockname()[1]}"
                if (await cluster.call(url, "conductor_addServerAsVoter", name, address, 0)).succeeded:
                    await self._checker.check()
                    raise Violation(f"{name} became a voter at an address where no conductor listens")
            return Result.REFUSED
        follower = random.choice(followers)
        name, address = follower.name, follower.conductor.raft
        if change == "demote":
            _require(await cluster.call(url, "conductor_demoteVoter", name, 0))
        else:
            _require(await cluster.call(url, "conductor_removeServer", name, 0))
            await self._checker.check()
            url = (await cluster.leader()).conductor.rpc
            _require(await cluster.call(url, "conductor_addServerAsNonvoter", name, address, 0))
        await self._expect(self._before._replace(members=self._before.members | {name: False}), change)
        if random.random() < 0.5:  # otherwise the following steps meet a non-voter

            async def promote() -> str:
                conductor = (await cluster.leader()).conductor.rpc
                return (await cluster.call(conductor, "conductor_addServerAsVoter", name, address, 0)).message

            await self._checker.check()
            await cluster.wait_until(promote)
            await self._expect(self._before._replace(members=self._before.members | {name: True}), "the promotion")
        return Result.DONE

    async def _kill(self) -> Result:
        cluster, random = self._cluster, self._random
        groups = random.choice(
            [[await cluster.leader()], [random.choice(cluster.target.groups())], cluster.target.groups()]
        )
        components = random.choice([GROUP_COMPONENTS, [random.choice(GROUP_COMPONENTS)]])
        for group in groups:
            self._send(signal.SIGKILL, group, components)
        await asyncio.sleep(POLL_S)
        await self._checker.check()
        await self._expect(self._before, "a kill")
        return Result.DONE

    async def _transfer(self) -> Result:
        followers = await self._followers()
        name = self._random.choice(followers).name if followers else "sequencer-1"
        outcome = await self._cluster.run("leader", "transfer", "--to", name)
        return _result(outcome, may_refuse=not self._before.members.get(name))


def _result(outcome: Outcome, *, may_refuse: bool = False) -> Result:
    """Classify an outcome. Raises Violation if the command refused what it must be able to do."""
    if outcome.succeeded:
        return Result.DONE
    if outcome.was_interrupted:
        return Result.INTERRUPTED
    if not may_refuse:
        raise Violation(f"a valid command failed: {outcome.message}")
    return Result.REFUSED


def _require(outcome: Outcome) -> Outcome:
    if not outcome.succeeded:
        raise Violation(f"a valid command failed: {outcome.message}")
    return outcome


def _read_files(data_dir: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in data_dir.glob("*.json") if path.name != "endpoints.json"}


async def _wait_for_rewind(cluster: OperatedCluster, epoch: int, is_subscribed: asyncio.Event) -> Block:
    """Return the target of the first rewind after *epoch* that the stream announces."""
    async for message in stream_messages(cluster.target.endpoints().stream, resume=True):
        is_subscribed.set()
        if isinstance(message, RewindFrame) and message.epoch > epoch:
            return Block(message.number, "0x" + message.block_hash.hex())
    raise AssertionError("the stream never ends")
