"""Adds the commit to a development version, and completes the package. All other metadata is in pyproject.toml.

Five top-level directories are subpackages of `flashblocks` through symlinks. A zip archive, or git with
`core.symlinks=false`, turns these into text files, so the directories are then mapped by name.

The package also gets a copy of the root's files that `ray up` needs; see cli/launcher_file.py. A hash of its
files tells it from other builds of the same version.
"""

import shutil
from pathlib import Path
from runpy import run_path
from typing import Any

from setuptools import Distribution, find_namespace_packages, setup
from setuptools.command.build_py import build_py

SUBPACKAGES = ("actors", "chaos", "cli", "raft", "tracing")
PROJECT_FILES = ("cluster.yaml", "cluster-setup.sh", "pyproject.toml", "setup.py", "requirements.lock", "README.md")
VERSION_MODULE = run_path("flashblocks/_version.py")


class WholeDistribution(Distribution):
    """A distribution that includes the subpackages whose symlinks are missing."""

    def parse_config_files(self, *args: Any, **kwargs: Any) -> None:
        """Read pyproject.toml, then add the commit and the missing subpackages."""
        super().parse_config_files(*args, **kwargs)
        self.metadata.version = VERSION_MODULE["with_commit"](self.metadata.version, Path())
        for name in SUBPACKAGES:
            if Path("flashblocks", name, "__init__.py").is_file():
                continue
            if not Path(name, "__init__.py").is_file():
                raise SystemExit(f"the directory {name}/ is missing; build from a complete checkout")
            self.packages += [f"flashblocks.{each}" for each in find_namespace_packages(include=[name, f"{name}.*"])]
            self.package_dir = {**(self.package_dir or {}), "flashblocks": "flashblocks", f"flashblocks.{name}": name}


class BuildWithProjectFiles(build_py):
    """Copies PROJECT_FILES into the package. The trees of a container and of a cluster's hosts lack the first two."""

    def get_source_files(self) -> list[str]:
        """Return the files for a source distribution."""
        return [*super().get_source_files(), *_find_project_files()]

    def run(self) -> None:
        """Build the package. An editable installation uses the files in the checkout."""
        super().run()
        if not self.editable_mode:
            directory = Path(self.build_lib, "flashblocks", "_project")
            directory.mkdir(exist_ok=True)
            for name in _find_project_files():
                shutil.copyfile(name, directory / name)
            VERSION_MODULE["write_build"](directory.parent, self.distribution.get_version())


def _find_project_files() -> list[str]:
    return [name for name in PROJECT_FILES if Path(name).is_file()]


setup(distclass=WholeDistribution, cmdclass={"build_py": BuildWithProjectFiles})
