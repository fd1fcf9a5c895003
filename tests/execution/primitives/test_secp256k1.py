"""The import of the signature library, which `up` runs while another thread imports Ray."""

import subprocess
import sys

# A name whose inspection adds a module stands for the other thread, without a race.
IMPORT = """
import sys

class Name(str):
    def startswith(self, prefix):
        sys.modules[f"other_{len(sys.modules)}"] = sys
        return False

import flashblocks.execution.primitives
sys.modules[Name("first")] = sys
import flashblocks.execution.primitives.secp256k1
assert any(str.startswith(name, "other_") for name in sys.modules)
"""


def test_import_survives_the_imports_of_another_thread() -> None:
    done = subprocess.run([sys.executable, "-c", IMPORT], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
