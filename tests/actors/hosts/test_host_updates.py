"""How a rollout on the head reads what `ray up` has installed there."""

import pytest

from flashblocks.actors.hosts import host_updates, ray_cluster

HEAD = "192.0.2.10"


@pytest.fixture(autouse=True)
def on_the_head(monkeypatch):
    node = {"Alive": True, "NodeID": "1", "NodeManagerAddress": HEAD, "Resources": {"node:__internal_head__": 1.0}}
    monkeypatch.setattr(ray_cluster, "nodes", lambda: [node])
    monkeypatch.setattr(ray_cluster, "own_address", lambda: HEAD)


def test_head_that_was_installed_by_hand_has_no_tree(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    setup = host_updates.read_head_setup("default", ["/opt/venv/bin/python"])
    assert (setup["is_managed"], setup["tree"], setup["matching"]) == (False, "", [])


def test_unusable_home_directory_does_not_fail_the_rollout(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path / ("x" * 300)))  # root may enter any directory, but not this one
    assert host_updates.read_head_setup("default", [])["tree"] == ""
