"""`flashblocks jaeger` from a wheel, outside the checkout and in an environment that is not activated."""

import os
import platform
import re
import shutil
import sys
from pathlib import Path

import pytest

from flashblocks.cli.install.jaeger import MACHINE
from flashblocks.tracing import names
from tests.docs.terminal import open_terminal
from tests.support.wheels import build_wheel, install_wheel, run

pytestmark = [
    pytest.mark.release,
    pytest.mark.cluster,
    pytest.mark.timeout(600),
    pytest.mark.skipif(platform.machine() != MACHINE, reason=f"the pinned Jaeger runs only on {MACHINE}"),
]

READ_ROOTS = """
import sys
from flashblocks.cli.trace.jaeger import Jaeger
from flashblocks.tracing.reader import root_span
for link in sys.argv[1:]:
    url, _, trace_id = link.partition("/trace/")
    print(root_span(Jaeger(url).by_id(trace_id)).name)
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(tmp_path_factory.mktemp("wheel"))


def install_jaeger(environment: Path, path: str) -> None:
    """Install Jaeger from conda-forge, and check that it adds one file to the environment."""
    before = set(environment.glob("bin/*"))
    variables = {"PATH": path, "HOME": str(environment.parent)}
    output = run([f"{environment}/bin/flashblocks", "jaeger", "install"], environment.parent, variables)
    assert output.endswith(f"Jaeger is installed: {environment}/bin/jaeger-all-in-one\n")
    assert {each.name for each in set(environment.glob("bin/*")) - before} == {"jaeger-all-in-one"}


@pytest.mark.parametrize("has_uv", [True, False])
def test_jaeger_is_installed_without_pip(wheel: Path, tmp_path: Path, has_uv: bool) -> None:
    package = install_wheel(wheel, tmp_path / "environment")
    (package.parent / "no_pip.pth").write_text("import sys; sys.modules['pip'] = None")
    if has_uv:
        shutil.copy(Path(sys.executable).with_name("uv"), tmp_path)
    install_jaeger(tmp_path / "environment", str(tmp_path))


def test_demo_needs_the_network_only_to_install_and_links_to_both_traces(wheel: Path, tmp_path: Path) -> None:
    install_wheel(wheel, tmp_path / "environment")
    with open_terminal(tmp_path) as terminal:  # it has no network
        terminal.variables |= {"PATH": os.defpath, "PIP_RETRIES": "0", "PIP_NO_CACHE_DIR": "1"}
        assert "Connect to the network" in terminal.run("environment/bin/flashblocks jaeger demo", status=1)
        install_jaeger(tmp_path / "environment", str(tmp_path))
        demo = terminal.start("environment/bin/flashblocks jaeger demo")
        demo.wait_until(lambda: "Ctrl-C stops" in demo.output)
        assert re.search(r"longest silence \d+ ms.*200 ms.*\nfailover pause \S+ ms", demo.output)
        (tmp_path / "read_roots.py").write_text(READ_ROOTS)
        links = " ".join(re.findall(r"http://\S+/trace/\w+", demo.output))
        assert terminal.run(f"environment/bin/python read_roots.py {links}").split() == [names.FAILOVER, names.SEND]
        assert "Traceback" not in demo.interrupt()
        assert "nothing is running" in terminal.run("environment/bin/flashblocks down")
