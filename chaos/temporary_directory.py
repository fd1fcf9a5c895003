"""The directory of a drill's temporary clusters, which is removed with them however the drill ends."""

import contextlib
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from secrets import token_hex

from flashblocks.actors.cluster.run_directory import all_runs
from flashblocks.actors.cluster.undo import finally_run
from flashblocks.actors.local.start import stop
from flashblocks.chaos.faults.full_disk import unmount_group_disks

DATA_DIRECTORY = "data"


@contextlib.contextmanager
def temporary_directory(clusters: Sequence[str] = ()) -> Iterator[Path]:
    """Yield a new directory. The named clusters, and those whose data is in it, are stopped before it is removed."""
    root = Path(tempfile.gettempdir(), f"flashblocks-drill-{token_hex(4)}")
    with finally_run(_remove, str(root), clusters):
        root.mkdir(mode=0o700)
        yield root


def _remove(root: str, clusters: Sequence[str]) -> None:
    for run in all_runs():
        state = run.read_state()
        if run.name in clusters or (state is not None and Path(state.data_dir).is_relative_to(root)):
            stop(run)
    unmount_group_disks(Path(root, DATA_DIRECTORY))
    shutil.rmtree(root, ignore_errors=True)
