"""The exposed listeners and endpoints.json derived from a cluster spec."""

import msgspec

from flashblocks.actors.hosts.endpoints import describe_hosts, exposed_listeners
from tests.actors.hosts.example_spec import cluster_spec


def test_exposed_listeners_have_host_and_clients() -> None:
    found = exposed_listeners(cluster_spec(), cluster_spec().plan())
    by_host = {host: {each.port for each in found if each.address == host} for host in {each.address for each in found}}
    for index in range(5):
        assert by_host[f"10.0.0.1{index}"] == {5050, 7300, 8543, 8544, 8546, 8547, 9545}
    assert by_host["10.0.0.21"] == {8070, 8080, 8545, 8550, 8560}
    assert "10.0.0.1" not in by_host
    assert all(each.for_whom for each in found)


def test_endpoints_report_which_hosts_are_alive() -> None:
    spec = cluster_spec()
    plan = spec.plan()
    found = describe_hosts(
        spec, plan, pids={plan[0].actor_name: 7}, restarts={}, chain={}, alive={"10.0.0.10", "10.0.0.21"}
    )
    found = msgspec.to_builtins(found)
    assert [host["alive"] for host in found["hosts"]] == [True, False, False, False, False, True]
    assert found["hosts"][5]["for"] == "edge"
    assert found["groups"][0]["actors"]["conductor"]["host"] == "10.0.0.10"
    assert found["groups"][0]["actors"]["conductor"]["pid"] == 7
    assert found["groups"][1]["actors"]["conductor"]["pid"] == 0
    assert found["keeper"] == ["http://10.0.0.21:8070"]
    assert found["rpc"]["http"] == "http://10.0.0.21:8545"
