"""Finds the programs that `make deployment-tools` installs."""

import os
import shutil
import sys

import pytest


def find_program(name: str) -> str:
    """Return the path of a program, or skip the test."""
    path = shutil.which(name, path=os.pathsep.join([f"{sys.prefix}/deployment-tools/prefix/bin", os.environ["PATH"]]))
    return path or pytest.skip(f"needs {name}: make deployment-tools")
