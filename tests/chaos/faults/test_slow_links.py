"""Slow links with real traffic, the rights that link faults need, and what they leave on a host."""

import contextlib
import itertools
import sys

import pytest

from flashblocks.actors.cluster import net_admin
from flashblocks.actors.cluster.fault_holder import LEASE_S
from flashblocks.chaos.faults.network import SlowLink, parse_impairment
from flashblocks.chaos.target import DrillError
from tests.chaos.faults.agents import find_holders
from tests.chaos.faults.links import LAYOUTS, NAMES, Cluster, both_ways, in_network, needs_root, settles_at, shell
from tests.docs.pages import ROOT
from tests.support.endpoints import write_endpoints
from tests.support.waiting import until

pytestmark = [needs_root, pytest.mark.extended]

LARGE_BYTES = 400_000
BURST_BYTES = 100_000
"""One packet, which may be as large as 64 kB, passes before a limit applies."""
AS_USER = """
import asyncio, pathlib, socket, sys
from flashblocks.chaos.faults.network import DrillTarget, SlowLink, parse_impairment
from flashblocks.actors.cluster.errors import ClusterError

async def main():
    fault = SlowLink(DrillTarget(pathlib.Path("endpoints.json").absolute()), ["a"], ["b"], parse_impairment(1, 0.1, 1))
    try:
        await fault.inject()
        await fault.lift()
        print("done")
    except ClusterError as error:
        print(error)

asyncio.run(main())
"""


@pytest.fixture
def links(request, tmp_path):
    with contextlib.ExitStack() as stack:
        yield Cluster(tmp_path, stack, getattr(request, "param", "own-hosts"))


def layouts(*names):
    """Run a test with these layouts, and with only the first on every commit."""
    cases = [names[0], *(pytest.param(name, marks=pytest.mark.release) for name in names[1:])]
    return pytest.mark.parametrize("links", cases, indirect=True)


def slow(links, inside, outside, delay_ms=0, loss=0.0, mbit=None, seconds=None):
    impairment = parse_impairment(delay_ms, loss, mbit)
    with links.as_user():
        return SlowLink(links.target, list(inside), list(outside), impairment, seconds=seconds)


def seconds_at(mbit):
    return (LARGE_BYTES - BURST_BYTES) * 8 / (mbit * 1e6)


@layouts(*LAYOUTS)
async def test_delays_add_up_in_each_direction_of_old_and_new_connections(links):
    links.exchange("a", "b")
    async with links.under(slow(links, "a", "bc", delay_ms=60)), links.under(slow(links, "b", "a", delay_ms=40)):
        for client, server, round_trip_s in (("a", "b", 0.2), ("b", "a", 0.2), ("c", "a", 0.12)):
            assert links.exchange(client, server)[0] >= round_trip_s
        links.exchange("a", "c", up=LARGE_BYTES)
    assert links.changes() == set()


@layouts("own-hosts", "one-machine", "shared-hosts", "user-on-a-groups-host")
async def test_delay_holds_only_its_links_and_delivers_their_packets_at_its_end(links):
    await links.expect_connections(set())
    links.missing_messages()
    async with links.under(slow(links, "a", "bc", delay_ms=60_000)):
        for name in NAMES:
            links.ask(name, "send", name)
        await settles_at(links.missing_messages, both_ways("a", "bc"))
        await links.expect_connections(both_ways("a", "bc"))
    await settles_at(links.missing_messages, set())


@layouts("own-hosts", "one-machine")
async def test_loss_makes_tcp_repeat_packets(links):
    links.exchange("a", "b")
    async with links.under(slow(links, "a", "b", loss=0.2)):
        await until(lambda: links.exchange("a", "b")[1] >= 3)
    assert links.changes() == set()


@layouts("own-hosts", "one-machine", "user-on-a-groups-host")
async def test_lowest_bandwidth_applies_in_each_direction_and_outlasts_another_limit(links):
    links.exchange("a", "b")
    async with links.under(slow(links, "a", "bc", mbit=16)):
        async with links.under(slow(links, "a", "b", mbit=8, delay_ms=1)):
            for (client, server), size in itertools.product(("ab", "ba"), ("up", "down")):
                assert links.exchange(client, server, **{size: LARGE_BYTES})[0] >= seconds_at(8)
        assert links.exchange("a", "b", up=LARGE_BYTES)[0] >= seconds_at(16)
    assert links.changes() == set()


@layouts("one-machine", "own-hosts")
async def test_bandwidth_of_other_links_is_not_limited(links):
    async with links.under(slow(links, "a", "b", mbit=0.001)):
        for other in ("c", "edge", "user"):  # at the limit, each would take an hour
            links.exchange("a", other, up=LARGE_BYTES, down=LARGE_BYTES)


async def test_interface_with_its_own_queue_discipline_is_refused_and_no_host_changes(links):
    links.on("b", "tc qdisc add dev eth0 root tbf rate 1gbit burst 1mb latency 1s; nft add table inet theirs")
    before = links.changes()
    fault = slow(links, "a", "b", mbit=1)
    with pytest.raises(DrillError, match=r"10\.9\.0\.2: eth0 has a queue discipline of its own \(tbf\)"):
        await fault.inject()
    assert links.changes() == before
    fault.abandon()
    async with links.under(slow(links, "a", "b", delay_ms=50)):
        assert links.exchange("a", "b")[0] >= 0.1
    assert links.changes() == before


@pytest.mark.release
@layouts("shared-hosts")
async def test_bandwidth_of_part_of_a_host_is_refused(links):
    with pytest.raises(DrillError, match="cannot tell a from the other components of its host"):
        async with links.under(slow(links, "a", "d", mbit=1)):
            pass
    async with links.under(slow(links, "ac", "d", mbit=8)):
        assert links.exchange("a", "d", down=LARGE_BYTES)[0] >= seconds_at(8)


@pytest.mark.release
async def test_killed_holders_and_the_deadline_leave_nothing(links):
    killed = slow(links, "a", "b", delay_ms=1, mbit=1)
    await killed.inject()
    for holder in links.holders():
        holder.kill()
    async with links.under(slow(links, "a", "b", delay_ms=1, mbit=1, seconds=1)):
        await until(lambda: links.changes() == set())
    killed.abandon()


@pytest.mark.release
async def test_kernel_ends_the_cut_of_holders_that_hang(links):
    fault = links.partition("a", "b")
    with contextlib.ExitStack() as stack:
        stack.callback(fault.abandon)
        await fault.inject()
        await links.expect_connections(both_ways("a", "b"))
        for holder in links.holders():
            stack.callback(holder.resume)
            holder.suspend()
        await until(
            lambda: not any("expires" in links.on(name, "nft list ruleset") for name in "ab"), wait_s_max=4 * LEASE_S
        )
        await links.expect_connections(set())


@pytest.mark.release
async def test_lift_says_so_if_a_firewall_has_flushed_the_rules(links):
    with pytest.raises(DrillError, match=r"ended early on 10\.9\.0\.1"):
        async with links.under(links.partition("a", "b")):
            links.on("a", "nft flush ruleset")
            await until(lambda: not find_holders(links.agents.directories[links.hosts["a"]] / "endpoints.json"))


@pytest.mark.release
@pytest.mark.skipif(not all(path.stat().st_mode & 1 for path in ROOT.parents), reason="only root can read the checkout")
def test_user_who_is_not_root_is_told_a_grant_that_is_documented_and_works(tmp_path):
    assert all(part in (ROOT / "docs/how-to/deploy.md").read_text() for part in net_admin.GRANT.split(" && "))
    groups = [
        {"name": name, "actors": {"conductor": {"pid": 0, "raft": f"127.0.0.1:{port}"}}}
        for name, port in (("a", 1), ("b", 2))
    ]
    write_endpoints(tmp_path / "endpoints.json", groups=groups)
    (tmp_path / "user.py").write_text(AS_USER)
    as_user = f"env PATH=/usr/bin:/bin setpriv --reuid 65534 --regid 65534 --clear-groups {sys.executable} user.py"
    grant = net_admin.GRANT.replace("sudo ", "").replace("$(id -g)", "65534")
    (tmp_path / "steps.sh").write_text(
        f"mount -t tmpfs -o mode=755 tmpfs /usr/local/bin; mount -t tmpfs tmpfs /mnt; cp {tmp_path}/* /mnt; cd /mnt\n"
        f"ip link set lo up; {as_user}; {grant}; {as_user}"
    )
    with in_network():
        refusal, result = shell(f"unshare --mount sh -e {tmp_path}/steps.sh").splitlines()
    assert net_admin.GRANT in refusal
    assert result == "done"
