"""An installation that cannot run in the cluster's Ray is refused with the reason."""

import msgspec
import pytest

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.component.version import VERSION, Version
from flashblocks.actors.operations.installation import inspect_installation, own_installation


def prints(**changes: str) -> str:
    return f"echo '{msgspec.json.encode(msgspec.structs.replace(own_installation(), **changes)).decode()}'"


def interpreter(directory, script: str) -> str:
    path = directory / "python"
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o700)
    return str(path)


def test_compatible_installation_reports_its_version(tmp_path):
    python = interpreter(tmp_path, f"echo a warning; {prints()}")
    assert msgspec.convert(inspect_installation(None, python), Version) == VERSION


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        (prints(python="3.99"), r"has Python 3.99, but the cluster runs 3\.\d+; to change it, stop the whole cluster"),
        (prints(ray="9.0.0"), r"has Ray 9.0.0, but the cluster runs 2\."),
        ("echo 'SyntaxError: bad' >&2", "cannot load flashblocks: SyntaxError: bad"),
    ],
    ids=["python", "ray", "broken"],
)
def test_unusable_installation_is_refused(tmp_path, script, reason):
    with pytest.raises(ClusterError, match=reason):
        inspect_installation(None, interpreter(tmp_path, script))


def test_directory_is_not_an_interpreter(tmp_path):
    with pytest.raises(ClusterError, match="is not an executable file; pass an interpreter"):
        inspect_installation(None, str(tmp_path))
