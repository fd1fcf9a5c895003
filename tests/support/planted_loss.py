"""A bug to plant in the source: a new leader builds the open block anew, and so loses its preconfirmations."""

from tests.docs.pages import ROOT

VIOLATION = r"  violation: (equivocation|lost|reordered|came later)"
"""How a report shows it."""
BUG = {
    # The claim forgets the open block, as under op-conductor.
    "flashblocks/replicated_state/state_machine.py": (
        "epoch=claim.epoch, owner=claim.node)",
        "epoch=claim.epoch, owner=claim.node, open_block=None)",
    ),
    # That alone loses nothing, because the new leader's other components have the flashblocks too.
    "actors/builder/source.py": (
        'Raises InvalidAttributes."""\n        followed = ',
        'Raises InvalidAttributes."""\n'
        "        if self.core.payload_id != payload_id:\n"
        "            self._live.executor._followed.pop(payload_id, None)\n"
        "        followed = ",
    ),
    "actors/rollup_boost/engine.py": (
        '        identifier = b"" if requested is None else payload_id(forkchoice.head, requested)\n',
        '        identifier = b"" if requested is None else payload_id(forkchoice.head, requested)\n'
        "        followed = self._dispatch.__self__.core.blocks.get(identifier)\n"
        "        if followed is not None and followed.attributes is None:\n"
        "            followed.truncate_from(0)\n",
    ),
    "flashblocks/execution/chain/flashblock_executor.py": (
        "            if known.committed:\n",
        "            if False:\n",
    ),
}


def faulty_files() -> dict[str, str]:
    """Return the text of each file that has the bug, by its path in the repository."""
    files = {}
    for name, (right, wrong) in BUG.items():
        text = (ROOT / name).read_text()
        assert text.count(right) == 1, f"{name} has changed; plant the bug anew"
        files[name] = text.replace(right, wrong)
    return files
