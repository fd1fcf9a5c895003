"""`up --set`: overrides reach every instance, and mistakes are refused before anything starts."""

from pathlib import Path

import msgspec
import pytest

from flashblocks.actors.cluster.overrides import OVERRIDABLE, SOMETIMES_PLANNED, check_overrides, parse_overrides
from flashblocks.actors.cluster.placement import Placement
from flashblocks.actors.cluster.plan import ClusterOptions, OptionsError, build_plan
from flashblocks.actors.cluster.ports import cluster_ports
from flashblocks.actors.component.process import settings_type
from flashblocks.actors.component.settings import load


def checked(*assignments, **fields):
    options = ClusterOptions(overrides=parse_overrides(assignments), **fields)
    check_overrides(options)
    return options


def plan_of(options, placement=None):
    return build_plan(options, cluster_ports(**options.counts), Path("/d"), placement)


def test_override_reaches_every_instance_of_its_component():
    plan = plan_of(checked("builder.max-gas-per-txn=50000", "websocket-proxy.per_ip_connection_limit=3"))
    settings = [load(settings_type(each.component), each.settings) for each in plan if each.component != "conductor"]
    assert [each.max_gas_per_txn for each in settings if hasattr(each, "max_gas_per_txn")] == [50_000] * 5
    assert [each.per_ip_connection_limit for each in settings if hasattr(each, "per_ip_connection_limit")] == [3, 3]


@pytest.mark.parametrize(
    ("flashblock_time_ms", "assignments", "expected"),
    [(200, (), 5_000), (1_500, (), 5_000), (8_000, (), 24_000), (8_000, ("websocket-proxy.stale_after_ms=9",), 9)],
)
def test_proxy_stays_ready_between_slow_flashblocks_unless_overridden(flashblock_time_ms, assignments, expected):
    plan = plan_of(checked(*assignments, block_time_s=24, flashblock_time_ms=flashblock_time_ms))
    proxies = [load(settings_type(each.component), each.settings) for each in plan if "proxy" in each.component]
    assert [each.stale_after_ms for each in proxies] == [expected] * 2


@pytest.mark.parametrize(
    ("assignment", "message"),
    [
        ("builder", "expected COMPONENT.KEY=VALUE"),
        ("max_gas_per_txn=1", "expected COMPONENT.KEY=VALUE"),
        ("bulder.x=1", "did you mean builder\\? The components are op-node"),
        ("builder.max_gas=1", "did you mean max_gas_per_txn\\? The settings are .*end_buffer_ms"),
        ("builder.max_gas_per_txn=much", "expected a whole number, got 'much'"),
        ("builder.log_level=loud", "unknown level"),
        ("conductor.raft_peers=a=b", "must agree"),
        ("builder.keep_blocks=5", "must agree"),
        ("op-node.rewindable=true", "must agree"),
        ("l1.port=1", "runs no built-in l1"),
    ],
)
def test_mistakes_are_refused(assignment, message):
    with pytest.raises(OptionsError, match=message):
        checked(assignment)


def test_external_binary_takes_no_override():
    with pytest.raises(OptionsError, match="runs no built-in builder"):
        checked("builder.end_buffer_ms=1", seats={"builder": ["op-rbuilder"]})


def test_no_setting_that_another_option_adds_can_be_overridden():
    def keys(options, placement=None):
        return {(each.component, key) for each in plan_of(options, placement) for key in each.settings}

    plain = ClusterOptions(groups=1, proxies=1, host="0.0.0.0")
    placement = Placement(groups=("10.0.0.1",), proxies=("10.0.0.2",), rpc_nodes=("10.0.0.2",), ingresses=("10.0.0.2",))
    changes = ({"rewindable": True, "host": "127.0.0.1"}, {"keep_blocks": 9, "skip_gap_before": 1, "size_revision": 1})
    added = keys(plain, placement).union(*(keys(msgspec.structs.replace(plain, **each)) for each in changes))
    assert {key for _, key in added - keys(plain)} <= SOMETIMES_PLANNED | OVERRIDABLE


def test_a_later_value_wins_unless_the_setting_is_a_list():
    assert parse_overrides(["builder.log_level=info", "builder.log-level=debug"]) == {"builder": {"log_level": "debug"}}
    with pytest.raises(OptionsError, match="api_keys is repeated"):
        parse_overrides(["websocket-proxy.api_keys=a:1", "websocket-proxy.api_keys=b:2"])
