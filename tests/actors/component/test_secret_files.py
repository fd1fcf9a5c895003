"""A process follows its secret's files, and keeps the last good keys when they are unusable."""

import os

import pytest

from flashblocks.actors.component import secret_files
from flashblocks.actors.component.chain_files import read_jwt_secret
from flashblocks.wire.jwt import TokenError, bearer_header, derive_stream_secret, has_valid_token
from flashblocks.wire.keys import Keys, keys_of

OLD = b"o" * 32
NEW = b"n" * 32
NOW = 1_000.0


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(secret_files, "REFRESH_S", 0.0)
    (tmp_path / "jwt.hex").write_text(OLD.hex())
    return tmp_path / "jwt.hex"


@pytest.mark.parametrize("derive", [lambda secret: secret, derive_stream_secret], ids=["jwt", "stream"])
def test_tokens_follow_the_three_phases(path, derive):
    secret = derive(read_jwt_secret(str(path)))
    old, new = (bearer_header(derive(key), NOW)["Authorization"] for key in (OLD, NEW))

    def signs_and_accepts() -> tuple[str, list[str]]:
        accepted = [token for token in (old, new) if has_valid_token(secret, token, NOW)]
        return bearer_header(secret, NOW)["Authorization"], accepted

    assert signs_and_accepts() == (old, [old])
    path.with_suffix(".hex.next").write_text(NEW.hex())
    assert signs_and_accepts() == (old, [old, new])
    path.with_suffix(".hex.previous").write_text(OLD.hex())
    path.with_suffix(".hex.next").rename(path)
    assert signs_and_accepts() == (new, [old, new])
    path.with_suffix(".hex.previous").unlink()
    assert signs_and_accepts() == (new, [new])


def test_file_is_decoded_only_when_its_content_changes(path):
    decoded = []
    secret = secret_files.follow_secret(path, lambda file: decoded.append(file) or bytes.fromhex(file.read_text()))
    assert {keys_of(secret).current for _ in range(10)} == {OLD}
    assert len(decoded) == 2  # at startup and on the first refresh
    path.write_text(NEW.hex())  # the same inode and size
    assert {keys_of(secret) for _ in range(10)} == {Keys(NEW, (NEW,))}
    assert len(decoded) == 3


def test_unusable_file_keeps_the_last_keys_and_is_logged_once(path, caplog):
    secret = read_jwt_secret(str(path))
    path.write_text("half")
    assert keys_of(secret) == keys_of(secret) == Keys(OLD, (OLD,))
    assert len(caplog.records) == 1
    path.unlink()
    assert keys_of(secret).current == OLD


def test_malformed_next_secret_is_named_at_startup(path):
    path.with_suffix(".hex.next").write_text("half")
    with pytest.raises(TokenError, match=r"jwt\.hex\.next"):
        read_jwt_secret(str(path))


def test_pipe_is_read_once():
    reading, writing = os.pipe()
    os.write(writing, OLD.hex().encode())
    os.close(writing)
    assert read_jwt_secret(f"/proc/self/fd/{reading}") == OLD
    os.close(reading)
