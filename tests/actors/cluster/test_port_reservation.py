"""Ports are reserved across users and run roots, and a starter that loses the race for them chooses again."""

import os
from contextlib import ExitStack

import pytest

from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.port_reservation import is_reserved, try_reserve
from flashblocks.actors.cluster.ports import NoFreePorts
from flashblocks.actors.local import start
from tests.support.ports import free_ports


@pytest.fixture
def hold():
    """Return a function that keeps a reservation until the test ends."""
    with ExitStack() as stack:
        yield lambda descriptors: [stack.callback(os.close, each) for each in descriptors]


def test_ports_are_reserved_together_or_not_at_all_until_their_descriptors_close():
    first, second = sorted(free_ports(2))
    (descriptor,) = try_reserve([second])
    assert try_reserve([first, second]) is None
    assert (is_reserved(first), is_reserved(second)) == (False, True)
    os.close(descriptor)
    assert not is_reserved(second)


def test_starter_that_loses_the_chosen_ports_chooses_again(hold, monkeypatch):
    options = ClusterOptions(name="loser", groups=1, jaeger="jaeger")
    lost = set()

    def after_a_rival(ports):
        if not lost and (rival := try_reserve(ports)):
            hold(rival)
            lost.update(ports)
        return try_reserve(ports)

    monkeypatch.setattr(start, "try_reserve", after_a_rival)
    ports, reservation = start._reserve_ports(options)
    hold(reservation)
    assert lost and lost.isdisjoint(ports.all_ports())
    assert all(map(is_reserved, ports.all_ports()))


def test_chosen_rpc_port_that_another_cluster_has_reserved_is_refused(hold):
    (port,) = free_ports(1)
    hold(try_reserve([port]))
    with pytest.raises(NoFreePorts, match=f"port {port} is in use"):
        start._reserve_ports(ClusterOptions(name="loser", rpc_port=port))
