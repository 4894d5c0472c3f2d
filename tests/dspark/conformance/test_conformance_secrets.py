"""`dspark conformance run --drafter` against a drafter that has a secret, CURVE keys or certificates."""

import json
import re
import ssl
import threading
import time
from contextlib import contextmanager
from copy import replace

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.conformance.wrong_usage import USAGE
from dspark_proto.conformance import (
    Behaviour,
    InProcess,
    RemoteDrafter,
    Role,
    Unreachable,
    facts_to_json,
    reference_facts,
    run,
    select,
)
from dspark_proto.conformance.peers import DrafterHost
from dspark_proto.conformance.selftest import reference_factory
from dspark_proto.transports import Security, curve, opening, secret_keys, tls
from tests.support.link_keys import make_keys

pytestmark = pytest.mark.system
SECRET = "the secret of this test's drafter"


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    return make_keys(tmp_path_factory.mktemp("keys"))


@contextmanager
def drafter(scheme, secret, security=None):
    server = opening.open_server(f"{scheme}://127.0.0.1:0", security or Security(pinned_psk=secret.encode() or None))
    facts = replace(reference_facts(secret.encode()), binding=scheme)
    host = DrafterHost(server, reference_factory(Role.DRAFTER, facts))
    ended = threading.Event()

    def serve():
        while not ended.is_set():
            host.turn(time.monotonic_ns(), 5)
        host.close()

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield server.endpoint
    finally:
        ended.set()
        thread.join()
        server.close()


def run_harness(folder, address, secret, *options, deadline_ms=60_000):
    (folder / "facts.json").write_text(facts_to_json(replace(reference_facts(), deadline_ms=deadline_ms)))
    if secret:
        (folder / "secret").write_text(secret + "\n")
        (folder / "secret").chmod(0o600)
        options += ("--secret-file", folder / "secret")
    words = ["conformance", "run", "--drafter", address, "--facts", folder / "facts.json", "--json", *options]
    return CliRunner().invoke(app, [*map(str, words), "--case", "DSP2-AUT-001", "--case", "DSP2-HEL-001"])


def test_a_secret_fails_no_case_of_the_handshake():
    facts = reference_facts(SECRET.encode())
    testee = InProcess(Role.DRAFTER, facts, reference_factory(Role.DRAFTER, facts))
    results = {result.case.id: result for result in run(testee, select(Role.DRAFTER, ["HEL", "VER"]))}
    assert [name for name, result in results.items() if result.failed] == []
    assert results["DSP2-HEL-038"].behaviour is Behaviour.UNSUPPORTED
    assert {results[f"DSP2-{name}"].behaviour for name in ("HEL-062", "HEL-063", "VER-008")} == {Behaviour.PASS}


@pytest.mark.parametrize("scheme", ["plain+tcp", "tcp", "tls+tcp"])
def test_the_harness_takes_a_verifiers_options(tmp_path, keys, scheme):
    security = None
    options = []
    if scheme == "tcp":
        security = keys.curve_of("worker", "allowed")
        options = ["--curve-secret-key", keys.curve / "spark", "--curve-server-key", keys.curve / "worker.pub"]
    elif scheme == "tls+tcp":
        security = keys.tls_of("worker")
        files = keys.tls_of("spark").tls
        options = ["--tls-ca", files.ca, "--tls-certificate", files.certificate, "--tls-key", files.key]
    with drafter(scheme, SECRET, security) as address:
        result = run_harness(tmp_path, address, SECRET, *options)
    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout)["cases"] == 2


@pytest.mark.parametrize(
    ("drafters", "given", "said"),
    [(SECRET, "", "only the worker has"), (SECRET, SECRET.upper(), "the secret differs"), ("", SECRET, "no secret")],
)
def test_a_missing_wrong_or_needless_secret_is_one_message(tmp_path, drafters, given, said):
    with drafter("plain+tcp", drafters) as address:
        # Without the secret, the harness tries to connect until its deadline.
        result = run_harness(tmp_path, address, given, deadline_ms=60_000 if given else 5_000)
    # The runner captures the whole process's output, so a log line of another thread may stand beside the message.
    messages = [line for line in result.output.splitlines() if not re.match(r"\d{4}-\d\d-\d\dT", line)]
    assert (result.exit_code, [said in line and "--secret-file" in line for line in messages]) == (USAGE, [True]), (
        result.output
    )


def test_a_drafter_that_only_authenticates_passes_on_a_private_network(tmp_path):
    with drafter("tcp", SECRET, Security()) as address:
        assert run_harness(tmp_path, address, SECRET, "--private-network").exit_code == 0
        assert "refuses the proof" in run_harness(tmp_path, address, SECRET.upper(), "--private-network").output


@pytest.mark.parametrize("scheme", ["plain+tcp", "tcp"])
def test_a_drafter_that_admits_any_key_fails(tmp_path, scheme, monkeypatch):
    def careless_context(secret, name, *, is_server):
        context = secret_keys.tls_context(secret, name, is_server=is_server)
        if is_server:
            context.verify_mode = ssl.CERT_NONE
        return context

    monkeypatch.setattr(tls, "tls_context", careless_context)
    monkeypatch.setattr(curve.CurveGate, "_verdict", lambda _, request, __: [*request[:2], b"200", b"OK", b"", b""])
    with drafter(scheme, SECRET) as address:
        result = run_harness(tmp_path, address, SECRET)
    assert (result.exit_code, "REQ-ENC-3" in result.output) == (1, True)


def test_a_case_is_repeated_once_if_its_connection_comes_too_late():
    def refuse_once(*frames):
        del late.send
        raise Unreachable("the testee takes no frames")

    with drafter("plain+tcp", "") as address:
        testee = RemoteDrafter(address, replace(reference_facts(), deadline_ms=60_000))
        late = testee.connect()
        late.send = refuse_once
        testee.connect = [testee.connect(), late].pop
        (result,) = run(testee, select(Role.DRAFTER, ["DSP2-HEL-001"]))
    assert (result.behaviour, result.attempts) == (Behaviour.PASS, 2)


def test_a_secret_is_refused_where_it_would_be_ignored():
    assert CliRunner().invoke(app, ["conformance", "run", "--self", "--secret-file", "secret"]).exit_code == USAGE
