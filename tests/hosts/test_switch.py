"""The switch's forwarding logic, tested without sockets or a clock."""

from random import Random

import pytest

from tests.hosts.switch import Condition, Switch

BROADCAST = b"\xff" * 6


def address(number: int) -> bytes:
    return bytes([2, 0, 0, 0, 0, number])


def frame(source: int, to: int | None, body: bytes = b"") -> bytes:
    return (BROADCAST if to is None else address(to)) + address(source) + b"\x08\x00" + body


def switch_with_ports(*ports: str, seed: int = 1, in_flight_max: int = 100) -> Switch:
    switch = Switch(Random(seed), in_flight_max)
    for port in ports:
        switch.plug(port)
    return switch


def trained_switch(ports: str = "abc", seed: int = 1, in_flight_max: int = 100) -> Switch:
    """Return a switch that has learned its addresses: address 1 on port a, address 2 on port b, and so on."""
    switch = switch_with_ports(*ports, seed=seed, in_flight_max=in_flight_max)
    for number in range(1, len(ports) + 1):
        switch.on_frame(ports[number - 1], frame(number, None), 0.0)
    return switch


def test_broadcast_goes_to_all_other_ports() -> None:
    switch = switch_with_ports("a", "b", "c")
    hello = frame(1, None)
    assert switch.on_frame("a", hello, 0.0) == [("b", hello), ("c", hello)]


def test_floods_unknown_address_but_not_learned_one() -> None:
    switch = switch_with_ports("a", "b", "c")
    unicast = frame(1, 2)
    assert [to for to, _ in switch.on_frame("a", unicast, 0.0)] == ["b", "c"]
    switch.on_frame("b", frame(2, 1), 0.0)
    assert switch.on_frame("a", unicast, 0.0) == [("b", unicast)]


def test_a_frame_to_its_own_port_goes_nowhere() -> None:
    assert trained_switch().on_frame("a", frame(1, 1), 0.0) == []


def test_unplugged_port_neither_receives_nor_sends() -> None:
    switch = trained_switch()
    switch.unplug("b")
    assert switch.on_frame("b", frame(2, 1), 0.0) == []
    assert switch.on_frame("a", frame(1, 2), 0.0) == [("c", frame(1, 2))], (
        "the address is unknown again, so it is flooded"
    )


def test_cut_applies_to_one_direction() -> None:
    switch = trained_switch()
    switch.set_conditions({("a", "b"): Condition(cut=True)})
    assert switch.on_frame("a", frame(1, 2), 0.0) == []
    assert switch.on_frame("b", frame(2, 1), 0.0) == [("a", frame(2, 1))]
    assert [to for to, _ in switch.on_frame("a", frame(1, None), 0.0)] == ["c"], "a broadcast is cut too"


def test_conditions_are_replaced_as_a_whole() -> None:
    switch = trained_switch()
    switch.set_conditions({("a", "b"): Condition(cut=True)})
    switch.set_conditions({("a", "c"): Condition(cut=True)})
    assert switch.on_frame("a", frame(1, 2), 0.0) == [("b", frame(1, 2))]
    assert switch.on_frame("a", frame(1, 3), 0.0) == []


def test_a_delayed_frame_comes_when_it_is_due_and_in_order() -> None:
    switch = trained_switch()
    switch.set_conditions({("a", "b"): Condition(delay_s=0.05)})
    frames = [frame(1, 2, bytes([number])) for number in range(3)]
    for number, each in enumerate(frames):
        assert switch.on_frame("a", each, 1.0 + number / 1000) == []
    assert switch.next_due() == pytest.approx(1.05)
    assert switch.pop_due(1.049) == []
    assert switch.pop_due(1.0511) == [("b", frames[0]), ("b", frames[1])]
    assert switch.pop_due(2.0) == [("b", frames[2])]
    assert switch.next_due() is None


def test_frames_due_at_the_same_moment_keep_their_order() -> None:
    switch = trained_switch()
    switch.set_conditions({("a", "b"): Condition(delay_s=0.05)})
    frames = [frame(1, 2, bytes([number])) for number in (9, 3, 7)]
    for each in frames:
        switch.on_frame("a", each, 1.0)
    assert [each for _, each in switch.pop_due(1.05)] == frames


def test_a_cut_made_while_a_frame_is_on_its_way_drops_it() -> None:
    switch = trained_switch()
    switch.set_conditions({("a", "b"): Condition(delay_s=0.05)})
    switch.on_frame("a", frame(1, 2), 1.0)
    switch.set_conditions({("a", "b"): Condition(cut=True)})
    assert switch.pop_due(2.0) == []
    assert switch.counts["cut"] == 1


def test_a_frame_on_its_way_to_a_port_that_was_unplugged_is_dropped() -> None:
    switch = trained_switch()
    switch.set_conditions({("a", "b"): Condition(delay_s=0.05)})
    switch.on_frame("a", frame(1, 2), 1.0)
    switch.unplug("b")
    assert switch.pop_due(2.0) == []


def lost_frames(switch: Switch, count: int) -> list[int]:
    return [number for number in range(count) if not switch.on_frame("a", frame(1, 2), 0.0)]


def test_loss_is_seeded_and_near_configured_rate() -> None:
    losses = []
    for seed in (1, 1, 2):
        switch = trained_switch(seed=seed)
        switch.set_conditions({("a", "b"): Condition(loss=0.1)})
        losses.append(lost_frames(switch, 1000))
        assert 70 <= len(losses[-1]) <= 130
        assert switch.counts["lost"] == len(losses[-1])
    assert losses[0] == losses[1] != losses[2]


def test_in_flight_frames_are_bounded() -> None:
    switch = trained_switch(in_flight_max=2)
    switch.set_conditions({("a", "b"): Condition(delay_s=1.0)})
    for _ in range(5):
        switch.on_frame("a", frame(1, 2), 0.0)
    assert len(switch.pop_due(1.0)) == 2
    assert switch.counts["overflowed"] == 3


@pytest.mark.parametrize(("delay_s", "loss"), [(-1.0, 0.0), (0.0, 1.5), (0.0, -0.1)])
def test_rejects_invalid_condition(delay_s: float, loss: float) -> None:
    with pytest.raises(ValueError, match="the delay must not be negative"):
        Condition(delay_s=delay_s, loss=loss)


def test_narrow_links_to_one_port_share_their_rate_and_a_short_queue() -> None:
    switch = trained_switch()
    narrow = Condition(bytes_per_s=len(frame(1, 3)) / 0.06)
    switch.set_conditions({("a", "c"): narrow, ("b", "c"): narrow})
    for port, source in (("a", 1), ("b", 2), ("a", 1)):
        assert switch.on_frame(port, frame(source, 3), 0.0) == []
    assert switch.pop_due(0.11) == [("c", frame(1, 3))]
    assert switch.pop_due(10.0) == [("c", frame(2, 3))]
    assert switch.counts["overflowed"] == 1
