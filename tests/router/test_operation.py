"""TLS, the router's own metrics, its access log, and its replacement by a new process."""

import re
import ssl
import subprocess
from argparse import Namespace
from contextlib import ExitStack

import httpx
import pytest

from dspark.app.router import config, control, program, takeover
from dspark.app.router.settings import RouterSettings
from dspark.errors import UserError
from tests.router.fleet import CHAT, TAKE_OVER, Fleet, chat, replace_router, start_router
from tests.router.routers import haproxy_command, write_pair
from tests.router.traffic import repeating
from tests.support.processes import wait_until

pytestmark = pytest.mark.system


@pytest.fixture
def fleet(tmp_path):
    with ExitStack() as stack:
        yield Fleet(tmp_path, stack)


def skip_unless_built_for(settings):
    try:
        program.check(settings)
    except UserError as error:
        if "was built without" not in str(error):
            raise
        pytest.skip(str(error))


@pytest.mark.expensive
def test_a_takeover_under_load_fails_no_request_and_keeps_streams_and_conversations(fleet):
    def sender(headers):
        client = fleet.stack.enter_context(httpx.Client(base_url=fleet.url, headers=headers, trust_env=False))
        return lambda: client.post("/v1/completions", json={}, timeout=60).status_code

    home = fleet.route(*chat("Hi", 0))
    stream = fleet.hold(chat("Hi", 1)[1])
    with repeating([sender(headers) for headers in ({}, {"Connection": "close"}) * 3]) as statuses:
        second = replace_router(fleet)
        replace_router(fleet)
        assert second.wait(30) == 0
        count_after_exit = len(statuses)
        wait_until(lambda: len(statuses) > count_after_exit + 20, 20)
    assert set(statuses) == {200}
    with fleet.busy(home):
        assert fleet.route(*chat("Hi", 2)) == home
    fleet.released.set()
    assert stream.read() == b"ok"
    assert len(list(fleet.folder.glob("router-*.sock"))) == 2  # the first router's was stale


@pytest.mark.parametrize(("version", "has_reports"), [("2.4.0", False), ("2.4.1", False), ("2.4.14", True)])
def test_a_release_that_deadlocks_in_its_queue_gets_no_reports_of_slots(tmp_path, monkeypatch, version, has_reports):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(program, "find", lambda: ("haproxy", version))
    given = Namespace(folder=tmp_path, host="127.0.0.1", port=8000, replica=["0=http://127.0.0.1:8001"], service=[])
    program._prepare(given, RouterSettings())
    assert ("agent-port" in (tmp_path / program.CONFIG_FILE).read_text()) == has_reports


def test_conversations_follow_their_replica_to_another_seat(fleet):
    home = fleet.route(*chat("Hi", 0))
    folder = str(fleet.folder)
    seats = [(1 - home, fleet.urls[1 - home]), (5, fleet.urls[home])]
    wait_until(lambda: all(seat["is_up"] for seat in control.set_replicas(folder, seats)), 20)
    takeover.move_conversations(folder, home, 5)
    with fleet.busy(5):
        assert fleet.route(*chat("Hi", 1)) == home


@pytest.mark.expensive
def test_another_router_on_the_port_fails_and_so_does_a_takeover_from_nobody(fleet, tmp_path_factory):
    elsewhere = tmp_path_factory.mktemp("elsewhere")
    assert takeover.running_pid(str(elsewhere)) is None
    for settings, cause in ((RouterSettings(), "cannot bind"), (TAKE_OVER, "no running router offers")):
        command = haproxy_command(elsewhere, fleet.port, fleet.urls, settings)
        failed = subprocess.run(command, capture_output=True, text=True, timeout=60)
        assert failed.returncode != 0
        assert cause in failed.stderr
    assert start_router(fleet, RouterSettings()).wait(60) != 0
    assert fleet.client.get("/health").is_success


def test_a_router_starts_without_a_warning_and_outlasts_the_removal_of_its_sockets(capfd, fleet):
    warnings = re.findall(r"\[(?:ALERT|WARNING)].*", capfd.readouterr().err)
    assert [warning for warning in warnings if "root" not in warning] == []
    for path in fleet.folder.glob("*.sock"):
        path.unlink()
    wait_until(lambda: fleet.client.post(CHAT, json={}).is_success, 20)


@pytest.mark.expensive
def test_a_failed_takeover_leaves_the_old_router_as_it_was(fleet):
    old_pid = takeover.running_pid(str(fleet.folder))
    taken_port = fleet.replicas[0].server_port
    assert start_router(fleet, RouterSettings(take_over=True, metrics_port=taken_port)).wait(60) != 0
    assert not takeover.hand_over(str(fleet.folder), old_pid)
    if program.find()[1].startswith("2.4."):
        pytest.xfail("HAProxy 2.4.0 binds its Unix sockets anew, so even a failed start replaces them")
    assert [seat["is_up"] for seat in fleet.use(0, 1)] == [True, True]
    assert fleet.client.post(CHAT, json={}).raise_for_status().headers.get("Connection") != "close"


@pytest.mark.expensive
def test_tls_ends_at_the_router(fleet):
    certificate, key = write_pair(fleet.folder / "pair")
    settings = RouterSettings(tls_certificate=certificate, tls_key=key, take_over=True)
    skip_unless_built_for(settings)
    replace_router(fleet, settings)
    with httpx.Client(verify=ssl.create_default_context(cafile=certificate), trust_env=False) as client:
        answer = client.post(f"https://127.0.0.1:{fleet.port}{CHAT}", json={}, headers={"X-Forwarded-Proto": "ftp"})
    headers, _ = fleet.replicas[int(answer.headers["X-Replica"])].received
    assert headers.get_all("X-Forwarded-Proto") == ["https"]


def test_bad_files_and_a_build_without_a_feature_are_named(tmp_path, monkeypatch):
    certificate, key = write_pair(tmp_path / "one")
    _, other_key = write_pair(tmp_path / "other")
    locked_key = str(tmp_path / "locked.pem")
    subprocess.run(["openssl", "pkey", "-in", key, "-aes128", "-passout", "pass:word", "-out", locked_key], check=True)
    monkeypatch.setenv("PATH", str(tmp_path))
    haproxy = tmp_path / "haproxy"
    haproxy.write_text("#!/bin/sh\necho HAProxy version 3.0.1 +OPENSSL\n")
    haproxy.chmod(0o755)
    causes = {other_key: "does not belong", locked_key: "passphrase", certificate: "PEM", "none": "cannot read"}
    for bad_key, cause in causes.items():
        with pytest.raises(UserError, match=cause):
            program.check(RouterSettings(tls_certificate=certificate, tls_key=bad_key))
    haproxy.write_text("#!/bin/sh\necho HAProxy version 3.0.1 -OPENSSL\n")
    for settings in (RouterSettings(tls_certificate=certificate, tls_key=key), RouterSettings(metrics_port=9)):
        with pytest.raises(UserError, match="was built without"):
            program.check(settings)


@pytest.mark.parametrize("fields", [{"tls_key": "k"}, {"metrics_port": 0}, {"relay_socket": "a\nb"}])
def test_impossible_settings_are_refused(fields):
    with pytest.raises(UserError):
        RouterSettings(**fields)


@pytest.mark.expensive
def test_metrics_leave_out_free_seats_and_the_log_has_one_safe_line_for_each_request(tmp_path):
    log = tmp_path / "log"
    settings = RouterSettings(metrics_port=9100, access_log=True)
    with ExitStack() as stack:
        fleet = Fleet(tmp_path, stack, settings, stack.enter_context(log.open("w")))
        seat = fleet.route(f"{CHAT}?key=canary", {"prompt": "canary"}, {"Authorization": "Bearer canary"})
        for path in (b"/\x1b[2J", b"/\xc2\x9b2J"):
            fleet.send(b"GET " + path + b" HTTP/1.1\r\nHost: localhost\r\n\r\n").recv(1)
        metrics = fleet.client.get("http://127.0.0.1:9100/metrics").raise_for_status().text
        assert fleet.client.get("http://127.0.0.1:9100/health").status_code == 404
        fleet.client.get("/last")
        wait_until(lambda: "/last" in log.read_text("latin-1"), 20)
    assert f'server="{config.seat_name(1)}"' in metrics
    assert f'server="{config.seat_name(2)}"' not in metrics
    lines = log.read_text("ascii").splitlines()
    (line,) = [line for line in lines if CHAT in line]
    assert f'client=127.0.0.1 method=POST path="{CHAT}" status=200' in line
    assert f" seat={seat} " in line
    assert all(line.isprintable() and "canary" not in line for line in lines)
