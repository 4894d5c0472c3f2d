"""Each mistake on a link has its own remedy, at both ends; keys and certificates change under running processes."""

import itertools
import re
import shutil
import socket
import threading
import time
from contextlib import closing, contextmanager
from copy import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from dspark.app.diagnostics.worker_check import check
from dspark.process.access import certificates
from dspark.process.access.refusals import ModelNames
from dspark.targets.source import open_target
from dspark_proto import spoken_versions
from dspark_proto.transports import Security, access_file, curve, endpoint, open_client, open_server, zmq, zmq_monitor
from dspark_spark.drafting.draft_link import DraftLink
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_workers.server import run_step
from tests.support.link_keys import Keys
from tests.support.processes import wait_until
from tests.support.scribe import with_scribe
from tests.workers.verifier_side import spark_of

pytestmark = pytest.mark.system

OPEN = Security()
PATIENCE_S = 60


@pytest.fixture
def own_keys(keys, tmp_path):
    """Copies that a test may change."""
    keys.tls_of("worker")
    return Keys(shutil.copytree(keys.curve, tmp_path / "curve"), shutil.copytree(keys.tls, tmp_path / "tls"))


@contextmanager
def serving(parts, scheme, security=OPEN, names=None, worker=None):
    address, over = f"{scheme}://127.0.0.1:0", threading.Event()
    versions = spoken_versions(parts.compatibility, drafter=True)
    worker = worker or parts.worker(authentication=security.authentication(address), versions=versions)
    worker.log.names = names or ModelNames()

    def loop():
        while not over.is_set():
            run_step(worker, server, 20)

    with closing(open_server(address, security)) as server:
        worker.log.follow(server)
        thread = threading.Thread(target=loop)
        thread.start()
        try:
            yield server.endpoint
        finally:
            over.set()
            thread.join()


def problem(address, security=OPEN):
    return check(address, security, PATIENCE_S).problem


@pytest.mark.parametrize("scheme", ["tcp", "plain+tcp"])
def test_check_learns_the_identities_and_leaves_the_workers_log_alone(parts, scheme, events):
    with serving(parts, scheme) as address:
        facts = check(address, OPEN, PATIENCE_S).facts
    assert (facts["wire_version"], facts["slots"], facts["load"]) == ("2.0", 4, 0)
    assert facts["draft_identity"] == parts.compatibility.draft_identity
    assert events("dspark_workers") == []


def test_only_a_verifier_that_has_gone_is_said_to_have_left(parts, events):
    worker = parts.worker()
    with serving(parts, "plain+tcp", worker=worker) as address:
        assert check(address, OPEN, PATIENCE_S, (parts.compatibility, ModelNames())).problem is None
    worker.expire(time.monotonic_ns() + 10**12)
    assert (worker.peers, events("dspark_workers")) == ({}, [])
    worker.log.origin = lambda arrival: "desk"
    for name in b"before a restart", b"after it":
        spark_of(parts, worker, name)
    worker.expire(10**12)
    assert [one["message"] for one in events("dspark_workers")] == [
        *["verifier desk joined"] * 2,
        "verifier desk has left",
    ]


@pytest.mark.parametrize("scheme", ["", "tcp://"])
def test_a_bare_address_is_checked(parts, scheme, monkeypatch):
    with serving(parts, "tcp") as address:
        monkeypatch.setattr(endpoint, "WORKER_PORT", address.rpartition(":")[2])
        report = check(f"{scheme}127.0.0.1", OPEN, PATIENCE_S)
    assert (report.address, report.problem) == (address, None)


def test_a_drafter_of_another_kind_is_explained_without_the_wires_words(parts, events):
    draft_model = replace(parts.compatibility, **NO_TAPS)
    for ours, theirs in itertools.permutations((parts.compatibility, draft_model)):
        worker = parts.worker(versions=spoken_versions(parts.compatibility, drafter=True))
        worker.parameters = replace(
            worker.parameters, compatibility=theirs, versions=spoken_versions(theirs, drafter=True)
        )
        with serving(parts, "plain+tcp", names=ModelNames("Smol", "a"), worker=worker) as address:
            said = check(address, OPEN, PATIENCE_S, (ours, ModelNames("Smol", "b"))).problem
        for text in said, events("dspark_workers")[0]["message"]:
            assert "give both the same --drafter" in text
            assert not re.search("tap|wire|_", text)


def test_check_learns_a_drafter_of_the_final_norm(parts):
    with serving(with_scribe(parts)[0], "plain+tcp") as address:
        facts = check(address, OPEN, PATIENCE_S).facts
    assert (facts["wire_version"], facts["tap_layers"]) == ("2.2", [65535])


@pytest.mark.parametrize("scheme", ["tcp", "plain+tcp"])
def test_a_closed_port_and_a_silent_one_differ(scheme, monkeypatch):
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        address = f"{scheme}://127.0.0.1:{held.getsockname()[1]}"
        assert "nobody listens" in problem(address)
        held.listen()
        monkeypatch.setattr(zmq_monitor, "_GREETING_S", 0)
        wait_until(lambda: "not stopped" in check(address, OPEN, 0.2).problem)


@pytest.mark.parametrize(("field", "said"), [("target_identity", "not Smol: "), ("draft_identity", "not run/v2: ")])
def test_other_models_are_named(parts, field, said):
    expected = replace(parts.compatibility, **{field: "other"}), ModelNames("Smol", "run/v2")
    with serving(parts, "plain+tcp") as address:
        assert said in check(address, OPEN, PATIENCE_S, expected).problem


OTHER_PAIR = {"target_identity": "other", "draft_identity": "other"}
NO_TAPS = {"tap_layers": (), "tap_width": 0}


@pytest.mark.parametrize(
    ("changes", "name", "to_verifier", "to_worker"),
    [
        (OTHER_PAIR, "Big", "its target is Smol, and ours is Big: give both the same --target", "worker's is Smol: "),
        (OTHER_PAIR | NO_TAPS, "Big", "its target is Smol, and ours is Big", "its target is another (digest other"),
        (OTHER_PAIR, "Smol", "both call their target Smol, but the files differ", "the same --target"),
        ({"draft_identity": "other"}, "Smol", "its drafter is run/v1, and not run/v2", "the target is the same"),
        (dict.fromkeys(OTHER_PAIR, "digest-whole-files:0"), "Smol", "only one end has --digest", "only one end has"),
    ],
)
def test_both_ends_learn_whether_target_or_drafter_differs(parts, events, changes, name, to_verifier, to_worker):
    expected = replace(parts.compatibility, **changes), ModelNames(name, "run/v2")
    with serving(parts, "plain+tcp", names=ModelNames("Smol", "/home/me/run/v1")) as address:
        assert to_verifier in check(address, OPEN, PATIENCE_S, expected).problem
    assert to_worker in events("dspark_workers")[0]["message"]


def test_a_worker_knows_the_default_target_by_name_and_tells_a_stranger_nothing(parts, keys, events):
    expected = replace(parts.compatibility, target_identity=open_target("embedded").identity()), ModelNames("e", "d")
    secret = Security(keys.curve / "worker", private_network=True)
    with serving(parts, "plain+tcp", secret, ModelNames("Smol", "run/v1")) as address:
        assert "Smol" in check(address, secret, PATIENCE_S, expected).problem
        assert "Smol" not in check(address, OPEN, PATIENCE_S, expected).problem
    assert "its target is embedded (SmolLM2-135M-Instruct)" in events("dspark_workers")[0]["message"]


@pytest.mark.parametrize("scheme", ["tcp", "plain+tcp"])
@pytest.mark.parametrize("private_network", [False, True])
def test_a_wrong_secret_is_explained_at_both_ends(parts, keys, scheme, private_network, events):
    right, wrong = (Security(keys.curve / name, private_network=private_network) for name in ("worker", "spark"))
    with serving(parts, scheme, right) as address:
        assert problem(address, right) is None
        assert "the secret differs: copy the same --secret-file" in problem(address, wrong)
        assert "only the worker has a secret" in problem(address)
    if scheme == "plain+tcp" or private_network:  # libzmq does not tell a server of a handshake that CURVE ends
        assert events("dspark_workers")[0]["message"].startswith("verifier 127.0.0.1 was refused: the secret differs")


@pytest.mark.parametrize("scheme", ["tcp", "plain+tcp"])
def test_ends_that_differ_in_private_network_never_link_and_name_both_settings(parts, keys, scheme):
    encrypting = Security(keys.curve / "worker")
    in_clear = replace(encrypting, private_network=True)
    with serving(parts, scheme, encrypting) as address:
        said = problem(address, in_clear)
        assert said.startswith("this end has --private-network, and the worker encrypts")
        assert "--private-network to both or to neither" in said
    with serving(parts, scheme, in_clear) as address:
        said = problem(address, encrypting)
        assert re.match("this end encrypts with --secret-file, and the worker .*has --private-network", said)
        assert "--private-network to both or to neither" in said


def test_curve_mistakes_differ_and_the_list_of_clients_is_followed(parts, own_keys, events):
    listed, public = own_keys.curve / "allowed", (own_keys.curve / "stranger.pub").read_text().strip()
    known, new = (own_keys.curve_of(name, "worker.pub") for name in ("spark", "stranger"))
    with serving(parts, "tcp", own_keys.curve_of("worker", "allowed")) as address:
        assert "--curve-server-key" in problem(address, own_keys.curve_of("spark", "stranger.pub"))
        assert "to both or to neither" in problem(address)
        assert "--curve-clients" in problem(address, new)
        assert public in events("dspark_workers")[0]["message"]
        listed.write_text(f"office:\n{public}\n")
        assert problem(address, new) is None
        assert "--curve-clients" in problem(address, known)
        listed.write_text(f"\ufeff{public}\r\n")
        assert problem(address, new) is None
        assert "--curve-clients" in problem(address, known)
        listed.write_text("# nobody\n")
        assert "--curve-clients" in problem(address, new)


def renew(keys, name, source):
    for suffix in ("pem", "key"):
        shutil.copy(keys.tls / f"{source}.{suffix}", keys.tls / f"{name}.{suffix}")


def test_tls_mistakes_differ_and_a_worker_takes_a_new_certificate(parts, own_keys, events):
    with serving(parts, "tls+tcp", own_keys.tls_of("expired")) as address:
        assert "renew the certificate" in problem(address, own_keys.tls_of("spark"))
        renew(own_keys, "expired", "worker")
        assert "--tls-ca" in problem(address, own_keys.tls_of("spark", "other"))
        report = check(address, own_keys.tls_of("spark"), PATIENCE_S)
    assert report.problem is None
    assert "the certificate of the worker ends on" in report.warnings[-1]
    assert {(one["verifier"], one["cause"]) for one in events("dspark_workers")} == {("127.0.0.1", "tls")}


@pytest.mark.parametrize("change", ["a broken block", "a broken own certificate", "no file"])
def test_a_revoked_ca_is_out_whatever_else_is_broken(parts, own_keys, change, monkeypatch):
    monkeypatch.setattr(access_file, "GRACE_S", 0)
    files = own_keys.tls_of("worker").tls
    trusted = files.ca.with_name("trusted.pem")
    revoked_ca, other_ca = (own_keys.tls_of("spark", name).tls.ca.read_text() for name in ("ca", "other"))
    broken_block = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
    certificate = files.certificate.read_text()
    trusted.write_text(revoked_ca + other_ca)
    with serving(parts, "tls+tcp", Security(tls=replace(files, ca=trusted))) as address:
        assert problem(address, own_keys.tls_of("spark")) is None
        if change == "no file":
            trusted.unlink()
        elif change == "a broken block":
            trusted.write_text(broken_block + other_ca)
        else:
            files.certificate.write_text(broken_block)
            trusted.write_text(other_ca)
        assert problem(address, own_keys.tls_of("spark")) is not None
        files.certificate.write_text(certificate)
        trusted.write_text(broken_block + revoked_ca)
        assert problem(address, own_keys.tls_of("spark")) is None


def test_a_verifier_forgets_a_worker_s_key_that_has_left_its_file(own_keys):
    server_keys = []

    def set_option(option, value):
        if option == curve.zmq.CURVE_SERVERKEY:
            server_keys.append(value)

    keys = curve.connect_curve(SimpleNamespace(setsockopt=set_option), own_keys.curve_of("spark", "worker.pub"))
    file = own_keys.curve / "worker.pub"
    worker_key = file.read_bytes().strip()
    for text in (b"revoked:\n", b"office:\n" + worker_key):
        file.write_bytes(text)
        keys.current()
    assert [key == worker_key for key in server_keys] == [True, False, True]


@pytest.mark.parametrize("scheme", ["tcp", "tls+tcp"])
def test_a_running_verifier_takes_new_keys(parts, own_keys, scheme, monkeypatch):
    monkeypatch.setattr(zmq, "_RENEW_S", 0.6)
    ours, theirs, remedy = {
        "tcp": (own_keys.curve_of("stranger", "worker.pub"), own_keys.curve_of("worker", "allowed"), "--curve-clients"),
        "tls+tcp": (own_keys.tls_of("expired"), own_keys.tls_of("worker"), "renew the certificate"),
    }[scheme]
    with (
        serving(parts, scheme, theirs) as address,
        closing(DraftLink(address, parts.parameters(), 1000, open_client(address, ours))) as link,
    ):
        wait_until(lambda: link.pump() or remedy in str(link.last_error))
        assert link.state == "refused"
        renew(own_keys, "expired", "spark")
        shutil.copy(own_keys.curve / "spark", own_keys.curve / "stranger")
        wait_until(lambda: link.pump() or link.up)


def test_the_alarm_follows_the_certificates_file(own_keys, monkeypatch):
    monkeypatch.setattr(certificates, "CHECK_INTERVAL_S", 0.01)
    files, alarms = own_keys.tls_of("expired", "future").tls, ServerMetrics(1).alarms
    with certificates.watch_expiry(files, alarms):
        assert "expired.pem ended on 2020-02-01 00:00 UTC" in alarms.raised["certificate_ending"]
        end_timestamp = alarms.registry.get_sample_value("dspark:certificate_end_timestamp_seconds")
        assert end_timestamp == datetime(2020, 2, 1, tzinfo=UTC).timestamp()
        renew(own_keys, "expired", "future")
        wait_until(lambda: not alarms.raised)
    assert certificates.earliest_expiry(files)[0] == datetime(2091, 1, 1, tzinfo=UTC)
    assert certificates.warning(datetime.now(UTC) + timedelta(days=29), "it")
    assert not certificates.warning(datetime.now(UTC) + timedelta(days=31), "it")


@pytest.mark.expensive
@pytest.mark.parametrize("scheme", ["tcp", "plain+tcp"])
@pytest.mark.parametrize(
    ("name", "said"),
    [("org/Größer" + "x" * 99, "its target is org/Gr??er"), ("Smol", "both call their target Smol, but the files")],
)
def test_a_worker_learns_the_name_of_any_verifier_s_target(parts, keys, caplog, scheme, name, said):
    secret, other = Security(keys.curve / "worker"), replace(parts.compatibility, **OTHER_PAIR)
    with serving(parts, scheme, secret, ModelNames("Smol", "run/v1")) as address:
        parameters = replace(parts.parameters(authentication=secret.authentication(address)), compatibility=other)
        link = DraftLink(address, parameters, 1000, open_client(address, secret), names=ModelNames(name, "run/v2"))

        def told():
            link.pump()
            return [r for r in caplog.records if r.name.startswith("dspark_workers") and said in r.getMessage()]

        with closing(link):
            wait_until(lambda: len(told()) > 1)  # also at the verifier's next attempt
            assert ("give both the same" in link.last_error, link.state) == (True, "refused")


@pytest.mark.parametrize("scheme", ["tcp", "plain+tcp"])
def test_a_running_verifier_follows_a_rotated_secret(parts, own_keys, scheme, monkeypatch):
    monkeypatch.setattr(zmq, "_RENEW_S", 0.6)
    ours, theirs = (Security(own_keys.curve / name) for name in ("spark", "worker"))
    with serving(parts, scheme, theirs) as address:
        parameters = parts.parameters(authentication=ours.authentication(address))
        with closing(DraftLink(address, parameters, 1000, open_client(address, ours))) as link:
            wait_until(lambda: link.pump() or "the secret differs" in str(link.last_error))
            assert link.state == "refused"
            shutil.copy(theirs.psk_file, ours.psk_file)
            wait_until(lambda: link.pump() or link.up)
