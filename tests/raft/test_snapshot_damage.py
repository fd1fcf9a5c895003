"""A member starts with its whole snapshot or reports damage, and a leader never sends a damaged one."""

import random
import shutil

import pytest

from flashblocks.raft.journal import SNAPSHOT_FILE, JournalDamaged
from tests.raft.simulated_members import CALM_S, create_world, has_converged, run
from tests.raft.simulation_steps import wait_for_claimed_leader
from tests.raft.snapshot_stores import machine_with_blocks, store_in, write
from tests.support.damage import SEEDS, damage_each_sector, read_files, restore


@pytest.mark.parametrize("seed", SEEDS)
def test_any_damaged_sector_is_reported(tmp_path, seed):
    chance = random.Random(seed)
    versions = []
    for blocks in (2, 3):
        store = store_in(tmp_path, machine_with_blocks(blocks, chance.randbytes(chance.randrange(500, 3000))))
        write(store)
        versions.append(read_files(tmp_path))
    places = 0
    for _ in damage_each_sector(tmp_path, versions, chance):
        places += 1
        with pytest.raises(JournalDamaged):
            store.load()
    assert places > 10


def run_until_compacted(world, node, beyond):
    run(world, CALM_S, False, until=lambda: node.journal[0][1] > beyond + 5)
    assert node.journal[0][1] > beyond + 5


@pytest.mark.parametrize("is_deleted", [False, True], ids=["reverted", "deleted"])
def test_snapshot_that_ends_before_the_journal_is_damage(tmp_path, monkeypatch, is_deleted):
    with create_world(tmp_path, 0, monkeypatch) as world:
        node = world.nodes["n1"]
        run_until_compacted(world, node, 1)
        path = node.settings.data_dir / SNAPSHOT_FILE
        earlier = path.read_bytes()
        run_until_compacted(world, node, node.journal.last_index)
        node.crash()
        files = read_files(node.settings.data_dir)
        del files[SNAPSHOT_FILE]
        restore(node.settings.data_dir, files if is_deleted else files | {SNAPSHOT_FILE: earlier})
        with pytest.raises(JournalDamaged, match="the journal begins at"):
            node.start()
        node.journal._destroy()


@pytest.mark.parametrize("is_deleted", [False, True], ids=["damaged", "deleted"])
def test_member_gets_a_snapshot_although_the_leaders_file_is_unusable(tmp_path, monkeypatch, is_deleted):
    with create_world(tmp_path, 0, monkeypatch) as world:
        leader = wait_for_claimed_leader(world)
        wiped = next(node for node in world.nodes.values() if node is not leader)
        run_until_compacted(world, leader, 1)
        world.proposes = False
        run(world, 0.2, False)
        path = leader.settings.data_dir / SNAPSHOT_FILE
        path.unlink() if is_deleted else path.write_bytes(bytes(512) + path.read_bytes()[512:])
        wiped.crash()
        shutil.rmtree(wiped.settings.data_dir)
        wiped.start()
        run(world, 3.0, False, until=lambda: has_converged(world))
        assert has_converged(world)
        assert leader.consensus.state_machine.state == wiped.consensus.state_machine.state
