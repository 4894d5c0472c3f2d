"""Every kind of file that grants access obeys the same rules while it changes."""

import errno
from functools import partial
from types import SimpleNamespace

import pytest
import zmq

from dspark.process.access import api_keys
from dspark_proto.transports import access_file, curve, settings_files
from tests.support.processes import wait_until

KINDS = {
    "API keys": (api_keys.follow_key_file, ["a" * 32, "b" * 32], lambda key: api_keys.digest(key.encode())),
    "CURVE keys": (
        partial(access_file.AccessFile, select=curve._select_keys),
        [zmq.curve_public(letter * 40).decode() for letter in (b"a", b"b")],
        str.encode,
    ),
}


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(
        access_file, "time", SimpleNamespace(monotonic=lambda: clock.now_s, sleep=access_file.time.sleep)
    )
    return clock


@pytest.fixture(params=KINDS)
def granted(request, tmp_path):
    follow, (old, new), as_key = KINDS[request.param]
    path = tmp_path / "keys"
    path.touch(0o600)
    path.write_text(f"{old}\n{new}\n")
    return SimpleNamespace(
        path=path, file=follow(path), new_line=f"{new}\n".encode(), both=(as_key(old), as_key(new)), new=(as_key(new),)
    )


@pytest.mark.parametrize("broken_line", [b"office:", b"# f\xfcr sp\xe4ter", b"\0\0\0", b"=====", b"two words"])
def test_a_broken_line_neither_keeps_a_revoked_key_nor_loses_a_valid_one(granted, broken_line, caplog):
    granted.path.write_bytes(broken_line + b"\n" + granted.new_line)
    assert granted.file.current() == granted.new
    assert f"{granted.path}: line 1" in caplog.text


def test_commenting_out_the_last_key_revokes_it_at_once(granted, clock):
    granted.path.write_bytes(b"# " + granted.new_line)
    assert granted.file.current() == ()


@pytest.mark.parametrize("remove", [lambda path: path.unlink(), lambda path: path.write_text("")])
def test_a_missing_or_empty_file_keeps_its_keys_for_two_seconds(clock, granted, remove):
    clock.now_s = 1000  # the time without clients before a rewrite does not count
    remove(granted.path)
    assert granted.file.current() == granted.both
    clock.now_s = 1001.9
    assert granted.file.current() == granted.both
    clock.now_s = 1002
    assert granted.file.current() == ()
    granted.path.touch(0o600)
    granted.path.write_bytes(granted.new_line)
    assert granted.file.current() == granted.new


def test_the_grace_does_not_wait_for_the_next_client(clock, granted):
    granted.path.unlink()
    wait_until(lambda: granted.file._absent_since_s is not None)
    clock.now_s = 2
    assert granted.file.current() == ()


def test_a_read_that_failed_is_tried_again(granted, monkeypatch):
    def fail(path, is_watched):
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(access_file, "GRACE_S", 0)
    with monkeypatch.context() as patch:
        patch.setattr(settings_files, "read", fail)
        granted.path.write_bytes(granted.new_line)
        assert granted.file.current() == ()
    assert granted.file.current() == granted.new
