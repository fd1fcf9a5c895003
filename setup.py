"""Adds the commit to a development version, and completes the package list. All other metadata is in pyproject.toml.

Five top-level directories are subpackages of `flashblocks` through symlinks. A zip archive, or git with
`core.symlinks=false`, turns these into text files, so the directories are then mapped by name.
"""

from pathlib import Path
from runpy import run_path
from typing import Any

from setuptools import Distribution, find_namespace_packages, setup

SUBPACKAGES = ("actors", "chaos", "cli", "raft", "tracing")


class WholeDistribution(Distribution):
    """A distribution that includes the subpackages whose symlinks are missing."""

    def parse_config_files(self, *args: Any, **kwargs: Any) -> None:
        """Read pyproject.toml, then add the commit and the missing subpackages."""
        super().parse_config_files(*args, **kwargs)
        self.metadata.version = run_path("flashblocks/_version.py")["with_commit"](self.metadata.version, Path())
        for name in SUBPACKAGES:
            if Path("flashblocks", name, "__init__.py").is_file():
                continue
            if not Path(name, "__init__.py").is_file():
                raise SystemExit(f"the directory {name}/ is missing; build from a complete checkout")
            self.packages += [f"flashblocks.{each}" for each in find_namespace_packages(include=[name, f"{name}.*"])]
            self.package_dir = {**(self.package_dir or {}), "flashblocks": "flashblocks", f"flashblocks.{name}": name}


setup(distclass=WholeDistribution)
