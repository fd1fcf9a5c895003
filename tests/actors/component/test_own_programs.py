"""A package's script is found wherever pip has put it."""

import sysconfig

from flashblocks.actors.component.own_programs import find_program, own_program


def test_script_of_a_user_installation_is_found(tmp_path, monkeypatch):
    site = tmp_path / ".local/lib/python3/site-packages"
    (information := site / "tool-1.dist-info").mkdir(parents=True)
    (information / "METADATA").write_text("Name: tool\nVersion: 1\n")
    (information / "RECORD").write_text("../../../bin/tool,,\n")
    (script := tmp_path / ".local/bin/tool").parent.mkdir()
    script.touch(0o755)
    monkeypatch.syspath_prepend(site)
    assert find_program("tool") == script
    assert own_program("tool") == str(script)
    monkeypatch.setenv("PATH", str(script.parent))
    assert own_program("tool") == "tool"


def test_script_of_this_environment_is_beside_its_interpreter():
    assert str(find_program("ray").parent) == sysconfig.get_path("scripts")
