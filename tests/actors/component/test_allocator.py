"""Large buffers go back to the system, also when smaller ones that were allocated later stay."""

import platform
import subprocess
import sys

import pytest

PROGRAM = """
import sys
from pathlib import Path
from flashblocks.actors.component.allocator import release_large_buffers

def resident_mb():
    return int(Path("/proc/self/statm").read_text().split()[1]) * 4096 // 10**6

if sys.argv[1] == "released":
    release_large_buffers()
size = 8_000_000
b"x" * (2 * size)
before = resident_mb()
large, small = zip(*[(b"x" * size, b"x" * (size // 16)) for _ in range(8)])
del large
print(resident_mb() - before)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_freed_buffers_are_not_kept():
    kept_mb = [int(subprocess.check_output([sys.executable, "-c", PROGRAM, each])) for each in ("released", "default")]
    assert kept_mb[0] < 32 < kept_mb[1]
