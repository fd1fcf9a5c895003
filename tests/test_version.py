"""A development version names its commit where that is known, and a build tells installations of one version apart."""

import shutil
import subprocess

import pytest
from packaging.version import Version

from flashblocks._version import read_build, with_commit, write_build


@pytest.mark.extended
@pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
def test_two_commits_have_different_development_versions_and_a_release_has_none(tmp_path):
    def commit():
        git = ["git", "-C", tmp_path, "-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=0"]
        subprocess.run([*git, "init", "-q"], check=True)
        subprocess.run([*git, "commit", "-q", "--allow-empty", "-m", "Change nothing"], check=True)
        return subprocess.check_output([*git, "rev-parse", "HEAD"], text=True)[:8]

    first, built = commit(), with_commit("0.4.0.dev0", tmp_path)
    assert built == str(Version(built)) == f"0.4.0.dev0+g{first}"
    second = commit()
    assert with_commit(built, tmp_path) == f"0.4.0.dev0+g{second}" != built
    assert with_commit("0.4.0", tmp_path) == "0.4.0"
    (tmp_path / "site-packages").mkdir()
    assert with_commit(built, tmp_path / "site-packages") == built, "an installed copy keeps the commit of its build"


def test_unreadable_checkout_leaves_the_version_as_it_is(tmp_path):
    (tmp_path / ".git").mkdir()
    assert with_commit("0.4.0.dev0", tmp_path) == "0.4.0.dev0"


def test_copy_of_a_built_package_keeps_its_commit(tmp_path):
    (tmp_path / "flashblocks").mkdir()
    write_build(tmp_path / "flashblocks", "0.4.0.dev0+g1a2b3c4d")
    assert with_commit("0.4.0.dev0", tmp_path) == "0.4.0.dev0+g1a2b3c4d"
    assert with_commit("0.5.0.dev0", tmp_path) == "0.5.0.dev0"


def test_build_changes_with_the_files_and_with_nothing_else(tmp_path):
    def build():
        write_build(tmp_path, "0.4.0")
        return read_build(tmp_path)

    assert read_build(tmp_path) == ("", "")
    (tmp_path / "a.py").write_text("first")
    first = build()
    (tmp_path / "a.pyc").write_text("compiled")
    assert build() == first
    (tmp_path / "a.py").write_text("other")
    second = build()
    (tmp_path / "a.py").rename(tmp_path / "b.py")
    assert len({first, second, build()}) == 3
