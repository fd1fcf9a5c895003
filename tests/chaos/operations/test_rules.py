"""Each rule of the operations drill fails on a scripted cluster that breaks it."""

import sys
from random import Random
from types import SimpleNamespace

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.chaos.history import FlashblockSeen, ObservedBlock
from flashblocks.chaos.operations import shell, steps
from flashblocks.chaos.operations.checks import ChainChecker
from flashblocks.chaos.operations.cluster import Block, ChainKind, Configuration, OperatedCluster
from flashblocks.chaos.operations.shell import Outcome, Shell, Violation
from flashblocks.chaos.operations.steps import Operator
from flashblocks.execution.accounts import TEST_ACCOUNTS

POLLS_MAX = 5
FAILED = Outcome(1, b"", "no")
ACCOUNT = SimpleNamespace(address="0x" + "11" * 20, private_key="0x" + TEST_ACCOUNTS[0].private_key.hex())


class ScriptedCluster(OperatedCluster):
    """A healthy chain that seals each transaction in its own block, and whose commands succeed without any effect."""

    def __init__(self, root, groups):
        super().__init__("scripted", root, ChainKind.DEFAULT, Shell())
        self.shell.run = self.run
        self.target = self
        self.groups = lambda: groups
        self.checker = ChainChecker(self)
        self.head, self.fork = 200, ""
        self.seals = self.honours = self.streams = True
        self.has_test_methods = False
        self.forked_url = ""
        self.outcomes = {}
        self.on_command = lambda: None
        self.settings = Configuration(3, 1, 1, {group.name: True for group in groups}, (1,))

    def endpoints(self):
        return SimpleNamespace(chain_id=901, accounts=[ACCOUNT], rpc_nodes=[], proxies=[None])

    rpc_url = "rpc-node"

    def client(self, url):
        return SimpleNamespace(call=self._answer)

    async def _answer(self, method, *params, timeout_s):
        if method == "evm_snapshot" and not self.has_test_methods:
            raise RpcRejected(-32601, "method not found")
        if method == "eth_sendRawTransaction" and self.seals:
            self._advance()
        return hex(self.head)

    def _advance(self):
        self.head += 1
        if self.streams:
            seen = FlashblockSeen(0.0, "stream", self.head, 0, "0x1", None, "", ("deposit", f"t{self.head}"))
            self.checker.preconfirmations.record(seen)

    async def read_blocks(self, source, url, first, last):
        transactions = ("deposit", f"t{first}") if self.honours else ("deposit",)
        return [ObservedBlock(source, first, f"h{first}", f"h{first - 1}", transactions)]

    async def block(self, url, tag):
        number = {"latest": self.head, "earliest": 0, "finalized": 0}.get(tag, tag)
        return Block(number, f"h{number}{self.fork}{'x' * (url == self.forked_url)}")

    async def wait_for_leader(self, timeout_s):
        return self.groups()[0], SimpleNamespace(epoch=1)

    async def configuration(self):
        return self.settings

    async def run(self, command, *arguments, **options):
        if command != "status":
            self.on_command()
        return self.outcomes.get(command, Outcome(0, b'{"number": 1, "hash": "h1"}', ""))

    async def call(self, url, method, *params):
        return await self.run(method)

    async def up(self, *options, interruption=None):
        return await self.run("up")

    async def wait_until(self, problem):
        for _ in range(POLLS_MAX):
            if not (found := await problem()):
                return
            if self.seals:
                self._advance()
        raise Violation(found)


@pytest.fixture
async def cluster(target, tmp_path, monkeypatch):
    monkeypatch.setattr(steps, "INTERRUPTED_SHARE", 0.0)
    monkeypatch.setattr(steps, "GROUPS_FOR_ROLLOUT_MIN", 4)  # so that a restart signals no process
    cluster = ScriptedCluster(tmp_path, target.groups()[:3])
    await cluster.checker.check()
    return cluster


async def test_healthy_cluster_passes_with_honoured_preconfirmations(cluster):
    await cluster.checker.check()
    tally = cluster.checker.preconfirmations.tally()
    assert (tally.honoured > 0, tally.broken, tally.unchecked) == (True, 0, 0)


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"seals": False}, "the chain does not advance: .* accepted, but not sealed"),
        ({"forked_url": "http://127.0.0.1:9013"}, "the nodes do not agree: sequencer-1/"),
        ({"fork": "other"}, "a sealed block has changed: block .* is now"),
        ({"head": 100}, "a sealed block has changed: .* but the chain is at block"),
        ({"honours": False}, "the stream and the chain differ: lost transaction"),
        ({"streams": False}, "the stream and the chain differ: .* the subscription is dead"),
        ({"outcomes": {"status": FAILED}}, "`status` reports a healthy cluster as unhealthy"),
    ],
)
async def test_check_after_a_step_fails(cluster, change, text):
    vars(cluster).update(change)
    with pytest.raises(Violation, match=text):
        await cluster.checker.check()


async def test_only_a_rewind_that_a_step_asked_for_excuses_replaced_blocks(cluster):
    cluster.head, cluster.fork = 100, "other"
    cluster.checker.went_back_to(Block(100, "h100other"))
    await cluster.checker.check()


@pytest.mark.parametrize(
    ("step", "seed", "text"),
    [
        ("scale", 0, "after scale, the cluster's groups are 3 instead of"),
        ("rollout", 0, "rollout did not restart the processes"),
        ("rotate-secrets", 0, "rotate-secrets left old secrets in place"),
        ("backup", 0, "the backup ends at block 1, but block .* was sealed before"),
        ("rewind", 0, "was done, but subscribers were notified of None"),
        ("membership", 1, "became a voter at an address where no conductor listens"),
        ("membership", 0, "after demote, the cluster's members are"),
    ],
)
async def test_command_that_succeeds_without_its_effect_fails(cluster, monkeypatch, step, seed, text):
    async def no_announcement(cluster, epoch, is_subscribed):
        is_subscribed.set()

    monkeypatch.setattr(steps, "_wait_for_rewind", no_announcement)
    with pytest.raises(Violation, match=text):
        await Operator(cluster, cluster.checker).run(step, Random(seed))


async def test_valid_command_must_not_fail(cluster):
    cluster.outcomes["leader"] = FAILED
    with pytest.raises(Violation, match="a valid command failed: no"):
        await Operator(cluster, cluster.checker).run("transfer", Random(0))


async def test_refused_command_must_change_nothing(cluster):
    cluster.outcomes["conductor_addServerAsVoter"] = FAILED
    cluster.on_command = lambda: setattr(cluster, "settings", cluster.settings._replace(secrets=(2,)))
    with pytest.raises(Violation, match="after a refused command, the cluster's secrets changed"):
        await Operator(cluster, cluster.checker).run("membership", Random(1))


async def test_failed_up_must_not_change_the_data_directory(cluster):
    cluster.outcomes["up"] = FAILED
    cluster.data_dir.mkdir()
    names = iter("ab")
    cluster.on_command = lambda: (cluster.data_dir / f"{next(names)}.json").write_text("{}")
    with pytest.raises(Violation, match="a failed `up` changed the data directory"):
        await Operator(cluster, cluster.checker).run("restart", Random(0))


async def test_restart_must_keep_the_kind_of_chain(cluster):
    cluster.kind = ChainKind.DEVELOPMENT
    with pytest.raises(Violation, match="the development chain lost the test methods"):
        await Operator(cluster, cluster.checker).run("restart", Random(0))


@pytest.mark.parametrize(
    ("code", "text"),
    [("raise KeyError", "the command crashed: KeyError"), ("import time; time.sleep(600)", "did not finish")],
)
async def test_command_must_not_crash_or_hang(monkeypatch, code, text):
    if "sleep" in code:
        monkeypatch.setattr(shell, "OPERATION_S_MAX", 0.05)
    with pytest.raises(Violation, match=text):
        await Shell([sys.executable, "-c", code]).run("status")
