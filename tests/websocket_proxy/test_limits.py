import pytest
from hypothesis import given
from hypothesis import strategies as st

from flashblocks.websocket_proxy.limits import (
    INTERNAL_CONNECTIONS_MAX,
    ApiKey,
    ConnectionLimits,
    ConnectionSlot,
    Rejection,
    parse_api_keys,
)


def test_parses_api_keys_with_optional_limit():
    assert parse_api_keys(["shop:k1:10", "desk : k2"]) == [ApiKey("shop", "k1", 10), ApiKey("desk", "k2")]


@pytest.mark.parametrize("entry", ["k1", "shop:", ":k1", "shop:k1:many", "shop:k1:-1", "shop:k1:1:2", ""])
def test_rejects_malformed_api_key_without_revealing_it(entry):
    with pytest.raises(ValueError, match="API key") as error:
        parse_api_keys([entry])
    assert "many" not in str(error.value)


def test_one_key_belongs_to_one_app():
    with pytest.raises(ValueError, match="already the key of 'shop'"):
        parse_api_keys(["shop:k", "desk:k"])


@pytest.mark.parametrize(
    ("taken", "attempt", "message"),
    [
        ([("a", None), ("b", None), ("c", None)], ("d", None), "Global limit"),
        ([("a", None)] * 2, ("a", None), "IP limit exceeded"),
        ([("a", "k")], ("b", "k"), "App limit exceeded"),
        ([("a", None)] * 2 + [("b", "k")], ("a", "k"), "Global limit"),
    ],
)
def test_each_limit_has_its_message_and_rejection_holds_no_slot(taken, attempt, message):
    limits = ConnectionLimits(instance=3, per_ip=2, api_keys=[ApiKey("shop", "k", 1)])
    slots = [limits.acquire(*each) for each in taken]
    for _ in range(5):
        assert limits.acquire(*attempt) == Rejection(429, message)
    limits.check()
    for slot in slots:
        assert isinstance(slot, ConnectionSlot)
        limits.release(slot)
    assert limits.active == 0
    assert isinstance(limits.acquire(*attempt), ConnectionSlot)


def test_an_unknown_key_is_unauthorized_before_any_limit():
    limits = ConnectionLimits(instance=0, per_ip=1, api_keys=[ApiKey("shop", "k", 1)])
    assert limits.acquire("a", "guess") == Rejection(401, "Invalid API key")
    assert limits.acquire("a", "k") == Rejection(429, "Global limit")


def test_zero_per_ip_is_unlimited_and_zero_per_key_rejects_all():
    limits = ConnectionLimits(instance=50, per_ip=0, api_keys=[ApiKey("shop", "k")])
    assert all(isinstance(limits.acquire("a", "k"), ConnectionSlot) for _ in range(50))
    shut = ConnectionLimits(instance=50, per_ip=0, api_keys=parse_api_keys(["shop:k:0"]))
    assert shut.acquire("a", "k") == Rejection(429, "App limit exceeded")


def test_internal_slots_are_reserved():
    limits = ConnectionLimits(instance=2, per_ip=1)
    external = [limits.acquire("a", None), limits.acquire("b", None)]
    internal = [limits.acquire_internal() for _ in range(INTERNAL_CONNECTIONS_MAX)]
    assert all(isinstance(each, ConnectionSlot) for each in external + internal)
    assert limits.acquire_internal() == limits.acquire("c", None) == Rejection(429, "Global limit")
    limits.release(external[0])
    assert isinstance(limits.acquire("c", None), ConnectionSlot), "internal connections use no public slots"
    assert limits.active == 2 + INTERNAL_CONNECTIONS_MAX
    limits.check()


def test_total_connections_per_app_are_counted():
    limits = ConnectionLimits(instance=2, per_ip=1, api_keys=[ApiKey("shop", "k")])
    for _ in range(3):
        limits.release(limits.acquire("a", "k"))
    assert (limits.active, limits.total_by_app()) == (0, {"shop": 3})


@given(st.lists(st.tuples(st.sampled_from("abc"), st.sampled_from([None, "k", "l", "x"]), st.booleans()), max_size=80))
def test_no_connection_sequence_leaks_a_slot_or_exceeds_a_limit(steps):
    limits = ConnectionLimits(instance=5, per_ip=3, api_keys=[ApiKey("shop", "k", 2), ApiKey("desk", "l")])
    held = []
    for ip, key, leaves in steps:
        if leaves and held:
            limits.release(held.pop(0))
        else:
            got = limits.acquire(ip, key)
            if got == Rejection(429, "App limit exceeded"):
                assert sum(t.app == "shop" for t in held) == 2
            held += [got] if isinstance(got, ConnectionSlot) else []
        limits.check()
        assert limits.active == len(held) <= 5
        assert all(sum(t.ip == each for t in held) <= 3 for each in "abc")
        assert sum(t.app == "shop" for t in held) <= 2
