"""The promise of docs/reference/compatibility.md, held against what releases since 4975fc1 wrote (`record.py`)."""

import json
import os
import pkgutil
import re
import runpy
import shutil
import socket
import subprocess
import sys
import time
from dataclasses import asdict
from functools import partial
from pathlib import Path

import httpx
import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from dspark.app.chat import saved
from dspark.app.cli import app
from dspark.app.instances import loaded_model, registry
from dspark.app.launcher.cluster import NO_MOVE_STREAMS_FLAG
from dspark.app.launcher.kubernetes import manifests
from dspark.app.launcher.state import ClusterFolder
from dspark.drafters.blocks import drafter_config, phrases
from dspark.drafters.blocks.on_torch.drafter import DrafterCheckpoint
from dspark.hub.hub import locate
from dspark.process.access.api_keys import read_api_keys
from dspark.startup.speculative import DEFAULT_DRAFTER, SpeculativeConfig
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from dspark.training.dataset import Corpus
from dspark_proto import Lane
from dspark_proto.codec_pipe.runner import run_vectors
from dspark_proto.conformance import facts_from_file, facts_to_json
from dspark_proto.transports.security import read_secret
from tests.compatibility import (
    batch_output,
    embedding_server,
    everyday_state,
    generated_keys,
    kubernetes_secret,
    meanings,
    moved_stream,
    router_metrics,
    stored_prefixes,
    stored_state,
    surface,
    trainer_routes,
    user_data,
    weight_digests,
)
from tests.compatibility.added_fields import known_part
from tests.compatibility.promise import PROMISED_RELEASE, is_removed
from tests.compatibility.record_wire import RELEASES, ROOT, TRIAL_VARIABLE, serving_alone, started
from tests.compatibility.resuming import check_resumes
from tests.conftest import TinyPair
from tests.dspark.app.offered import offered
from tests.dspark.app.router.routers import private_network
from tests.dspark.hub.local_hub import hub  # noqa: F401 (a fixture)
from tests.lab.command_reference import VARIABLES
from tests.support.drafts import compatibility

pytestmark = pytest.mark.system


class Release:
    def __init__(self, commit):
        self.folder = Path(__file__).parent / commit
        self.offered = json.loads((self.folder / "offered.json").read_text())
        self.pair = TinyPair(self.folder / "target", self.folder / "run" / "checkpoint")


RECORDED = {commit: Release(commit) for commit in RELEASES[1:]}
PROMISED = RECORDED[PROMISED_RELEASE].offered
MACHINE = ("--threads", "1", "--max-context", "128")
NOT_FROM_THE_RECORDER = {"serving.dspcap", "browser.json", "prefixes-by-set.zip"}
"""`record_wire.py` writes the first. The second has a browser's storage, and `tests/e2e/page/test_saving.py` writes it.

Only 0.8.0 needs the third, because its prefix files depended on the instruction set.
"""


def check_answers(client, released, metrics_timeout_s=30):
    for route, fields in released["routes"].items():
        assert set(fields) - set(meanings.answer(client, route)) == set(), route
    assert find_missing_metrics(client, released["metrics"], metrics_timeout_s) == set()


def find_missing_metrics(client, released_metrics, timeout_s):
    """Return the released metrics that the server does not show in time.

    A figure has no series until it is known. A link's round trip is measured only while the engine is idle, so
    requests can put it off.
    """
    deadline_s = time.monotonic() + timeout_s
    while True:
        missing = set(released_metrics) - set(meanings.metrics(client.get("/metrics").text))
        if not missing or time.monotonic() >= deadline_s:
            return missing
        time.sleep(0.1)


@pytest.fixture(scope="module", params=RECORDED)
def release(request):
    return RECORDED[request.param]


@pytest.fixture(scope="module")
def worker(release):
    """The addresses of today's worker, which has only the released outline and compact checkpoint."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    files = ("--target", release.folder / "outline", "--drafter", release.pair.drafter)
    with started(ROOT, "worker", *MACHINE, *files, "--listen", "tcp://127.0.0.1:0", "--http-port", port) as address:
        yield address, f"http://127.0.0.1:{port}"


@pytest.fixture(scope="module")
def clients(release, worker):
    """Clients of that worker and of today's verifier, which knows the drafter from the released facts file alone."""
    speculative = TinyPair(release.pair.target, release.folder / "facts.json").speculative(3)
    drafting = ("--worker", worker[0], "--speculative-config", speculative, "--draft-deadline-ms", "60000")
    with (
        started(
            ROOT, "spark", *MACHINE, "--target", release.pair.target, "--port", "0", "--fixed-depth", *drafting
        ) as url,
        httpx.Client(base_url=url, timeout=120, trust_env=False) as of_spark,
        httpx.Client(base_url=worker[1], timeout=120, trust_env=False) as of_worker,
    ):
        yield {"spark": of_spark, "worker": of_worker}


def test_commands_and_options_stay_and_no_further_one_is_required():
    released = {line for line in PROMISED["options"] if not is_removed(line)}
    today = set(offered(app))
    today |= {line.removesuffix("...") for line in today}  # an option may become repeatable
    optional = {line.removesuffix(" required") for line in released - today}
    assert optional - today == set()
    required = {line for line in today - set(PROMISED["options"]) if line.endswith(" required")}
    assert {line for line in required if line.rsplit(" ", 3)[0] in released} == set()


def test_exported_names_stay():
    for name in PROMISED["exports"]:
        package, _, member = name.rpartition(".")
        module = pkgutil.resolve_name(package)
        assert member in module.__all__
        assert hasattr(module, member)


def test_request_fields_stay():
    assert set(PROMISED["request_fields"]) - set(meanings.request_fields()) == set()


@pytest.mark.parametrize("release", [PROMISED_RELEASE], indirect=True)
@pytest.mark.parametrize("role", ["spark", "worker"])
def test_routes_keep_their_fields_and_metrics_their_names_types_and_labels(release, clients, role):
    check_answers(clients[role], release.offered[role])


def test_keys_of_the_speculative_config_stay():
    assert set(PROMISED["speculative_keys"]) - set(meanings.keys_of(SpeculativeConfig)) == set()


def test_the_imports_that_the_manual_showed_stay():
    assert "dspark.speculative:resolve" in PROMISED["imports"]
    assert all(callable(pkgutil.resolve_name(name)) for name in PROMISED["imports"])


def test_exports_keep_their_parameters_and_attributes():
    for name, released in PROMISED["interfaces"].items():
        assert set(released.split()) - meanings.interface(name) == set(), name


def test_environment_variables_stay():
    assert set(PROMISED["variables"]) - set(VARIABLES) == set()


def test_an_embedding_model_keeps_its_fields(with_llama_cpp):
    with embedding_server.running() as url, httpx.Client(base_url=url, timeout=120, trust_env=False) as client:
        check_answers(client, PROMISED["embeddings"])


def test_a_target_with_a_head_thinks_and_fills_in_with_the_same_fields():
    options = ("--fixed-depth", "--draft-deadline-ms", "60000", "--vllm-metrics")
    with (
        started(
            ROOT, "serve", RECORDED[PROMISED_RELEASE].folder / "head", "--threads", "1", "--port", "0", *options
        ) as url,
        httpx.Client(base_url=url, timeout=120, trust_env=False) as client,
    ):
        check_answers(client, PROMISED["head"])


def test_a_late_metric_is_awaited_and_a_removed_one_is_reported():
    pages = iter(["", 'dspark:late{worker="a"} 1', ""])
    transport = httpx.MockTransport(lambda request: httpx.Response(200, text=next(pages)))
    with httpx.Client(base_url="http://127.0.0.1", transport=transport) as client:
        check_answers(client, {"routes": {}, "metrics": ["dspark:late{worker}"]})
        with pytest.raises(AssertionError, match="dspark:removed"):
            check_answers(client, {"routes": {}, "metrics": ["dspark:removed gauge"]}, metrics_timeout_s=0)


def test_outline_compact_checkpoint_and_facts_file_draft_together(clients):
    answer = clients["spark"].post("/v1/completions", json=meanings.BODIES["/v1/completions"]).json()
    assert answer["speculation"]["accepted"] > 0


def test_a_cluster_file_describes_the_same_cluster(release):
    # `move_streams: false` becomes a private option of the router, whose name has changed.
    clusters = json.loads(json.dumps(release.offered["clusters"]).replace("--no-relay", NO_MOVE_STREAMS_FLAG))
    for name, released in clusters.items():
        assert known_part(meanings.cluster(release.folder / name), released) == released, name


def test_a_config_file_sets_the_same_values(release):
    for command, released in release.offered["configs"].items():
        assert meanings.options(command, release.folder / "config" / f"{command}.yaml") == released, command


def test_a_facts_file_is_read_whole_and_names_the_same_models(release):
    facts, released = (
        facts_from_file(release.folder / "facts.json"),
        json.loads((release.folder / "facts.json").read_text()),
    )
    assert known_part(json.loads(facts_to_json(facts)), released) == released
    read = {name: repr(value) for name, value in asdict(facts.compatibility).items()}
    for today in (read, surface.hello_fields(release.pair.target, release.pair.drafter)):
        assert known_part(today, release.offered["hello"]) == release.offered["hello"]


@pytest.mark.parametrize("whole_files", [False, True])
def test_an_outline_stands_for_its_target(release, whole_files):
    outline, target = (open_outline(str(release.folder / name), whole_files) for name in ("outline", "target"))
    assert (outline.identity(), outline.config) == (target.identity(), target.config)


def test_a_compact_checkpoint_has_the_same_weights(release):
    assert any(name.endswith(":Q8_0") for name in load_file(release.pair.drafter / "model.safetensors"))
    tensors = DrafterCheckpoint(release.pair.drafter).tensors
    assert {name: meanings.weighted_sum(one) for name, one in tensors.items()} == pytest.approx(
        release.offered["weights"]
    )


def test_a_finished_training_run_of_4975fc1_exports_the_same_checkpoint(tmp_path):
    release = RECORDED["4975fc1"]
    copy = shutil.copytree(release.folder, tmp_path / "copy", ignore=shutil.ignore_patterns("checkpoint"))
    subprocess.run([sys.executable, "-m", "dspark.cli", "train", "--config", "config/train.yaml"], cwd=copy, check=True)
    exported, released = (load_file(one / "run" / "checkpoint" / "model.safetensors") for one in (copy, release.folder))
    torch.testing.assert_close(exported, released, rtol=0, atol=0)


def test_status_and_logs_show_a_cluster_that_the_released_launcher_runs(release, tmp_path):
    copy = shutil.copytree(release.folder / "state", tmp_path / "state")
    shown = meanings.launcher_view(copy)
    assert shown["status"]["healthy"]
    assert known_part(shown, release.offered["launcher"]) == release.offered["launcher"]


@pytest.mark.parametrize("release", [PROMISED_RELEASE], indirect=True)
def test_the_released_guide_to_the_drafting_client_holds(release, worker, tmp_path):
    guide = (release.folder / "drafting-client.txt").read_text("utf-8")
    (tmp_path / "example.py").write_text(re.search(r"```python\n(.*?)```", guide, re.S)[1])
    example, widths = runpy.run_path(str(tmp_path / "example.py")), []

    def taps(rows):
        return np.zeros((rows, 32 * len(client.drafter.config.target_layer_ids)), np.uint16)

    def count_up(position, tokens):
        widths.append(len(tokens))
        return [token + 1 for token in tokens], taps(len(tokens))

    names = example["open_client"].__globals__
    names["connect"] = partial(names["connect"], deadline_ms=60_000)  # no reply is late on a busy machine
    with example["open_client"](str(release.pair.target), str(release.pair.drafter), [worker[0]]) as client:
        assert (client.drafter.depth, tuple(client.drafter.config.target_layer_ids)) == (3, (0,))
        assert any(client.link.pump() or client.link.wait_up(0.05) for _ in range(2000))
        assert example["generate"](client, count_up, [1, 2], 40) == list(range(1, 41))
        assert max(widths) == 1 + client.drafter.depth, "drafts were verified"

        # What the text names beside the example.
        lease = client.begin(1, [5, 6, 7], lane=Lane.RATIO, temperature=1.0, seed=3, computed=0, salt="adapter")
        client.context(lease, taps(2), send=True)
        pending = client.ask([example["Ask"](lease, 2, None)])
        proposal = client.collect(pending).proposals[1]
        assert pending.reasons == {}
        assert all(len(row.ids) == len(row.counts) and row.counts.sum() == 2**24 for row in proposal.rows)
        assert len(proposal.rows) == len(proposal.tokens) > 0
        client.end(lease)

        # What it names since debe3e8.
        lease = client.begin(2, [5, 6, 7], lane=Lane.RATIO, temperature=1.0, seed=3, held_back=True)
        client.context(lease, taps(2))
        client.link.pace(64)
        client.link.feed(lease)
        assert client.taps is not None
        assert client.collect(client.ask([example["Ask"](lease, 2, None)]), tables=True).proposals[2].tokens
        client.end(lease)


@pytest.mark.slow
def test_the_recorder_is_ready_for_the_next_release(tmp_path, with_llama_cpp):
    trial = tmp_path / "trial_recording"
    with private_network():
        subprocess.run([sys.executable, "-m", "tests.compatibility.record", trial], cwd=ROOT, check=True)
    last = RECORDED[RELEASES[-1]]
    assert json.loads((trial / "offered.json").read_text()).keys() >= last.offered.keys()
    assert set(os.listdir(last.folder)) - set(os.listdir(trial)) <= NOT_FROM_THE_RECORDER

    for name in ("0.1.0", *RECORDED):  # the trial links to their weights
        (tmp_path / name).symlink_to(last.folder.with_name(name))
    tests = [sys.executable, "-m", "pytest", "tests/compatibility", "-k", trial.name]
    subprocess.run(tests, cwd=ROOT, env=os.environ | {TRIAL_VARIABLE: str(trial)}, check=True)


@pytest.mark.parametrize("recorded", [RECORDED[commit] for commit in RELEASES[2:]], ids=RELEASES[2:])
class TestSinceDebe3e8:
    def test_hello_names_the_shipped_drafters_alike(self, recorded):
        for name, whole_files, *released in recorded.offered["shipped_drafters"]:
            source, drafter = open_target(str(recorded.pair.target), whole_files), DEFAULT_DRAFTER.with_name(name)
            said = compatibility(source, source.tokenizer(), drafter, drafter_config.read(drafter))
            assert [said.draft_identity, said.token_map_hash.hex()] == released, name

    def test_phrases_are_read_whole(self, recorded):
        read = asdict(phrases.read(recorded.pair.drafter, drafter_config.read(recorded.pair.drafter).vocab_size))
        assert {name: meanings.weighted_sum(one) for name, one in read.items()} == recorded.offered["phrases"]

    def test_a_corpus_gives_the_teachers_entries_that_it_stores(self, recorded):
        folder = recorded.folder / "small-run" / "corpus"
        corpus = Corpus(folder, (0,), lambda: pytest.fail("the entries were computed anew"))
        stored = load_file(folder / "shard-00000.safetensors")
        answers = sorted((*corpus.training, *corpus.held_out), key=lambda answer: answer.tokens.storage_offset())
        ids, probabilities = map(torch.cat, zip(*(answer.top_tokens() for answer in answers), strict=True))
        assert torch.equal(ids, stored["best_ids"])
        assert torch.equal(probabilities, stored["best_probabilities"])

    def test_a_training_run_exports_the_same_weights_and_goes_on(self, recorded, tmp_path):
        folder = recorded.folder
        check_resumes(folder / "small-run", folder / "small-target", recorded.offered["small_run"], tmp_path)


@pytest.mark.parametrize("recorded", [RECORDED[commit] for commit in RELEASES[3:]], ids=RELEASES[3:])
class TestSinceDf77da4:
    def test_the_facts_file_of_an_mtp_head_names_the_same_models(self, recorded):
        head, facts = recorded.folder / "head", facts_from_file(recorded.folder / "head-facts.json")
        assert facts.compatibility == surface.identities(head, f"mtp:{head}")


@pytest.mark.parametrize("recorded", [RECORDED[commit] for commit in RELEASES[4:]], ids=RELEASES[4:])
class TestSince09af47bd:
    @pytest.fixture
    def stored(self, recorded, tmp_path):
        return stored_state.unpack(recorded.folder / "stored.zip", tmp_path)

    @pytest.fixture
    def vectors(self, recorded, tmp_path):
        shutil.unpack_archive(recorded.folder / "vectors.zip", tmp_path)
        return tmp_path

    def test_the_codec_passes_the_released_vectors(self, vectors):
        results = run_vectors([sys.executable, "-m", "dspark_proto.codec_pipe.testee"], vectors, timeout_s=60)
        assert {result.verdict.name for result in results} == {"PASSED"}

    def test_the_vectors_of_the_join_protocol_stay(self, vectors):
        """`tests/proto/test_join_vectors.py` runs both ends against today's vectors, which must include these."""
        released = json.loads((vectors / "join.json").read_text())["vectors"]
        today = json.loads((ROOT / "proto" / "vectors" / "join.json").read_text())["vectors"]
        assert [vector for vector in released if vector not in today] == []

    def test_pairings_are_read_whole(self, recorded, stored):
        released = recorded.offered["pairings"]
        assert known_part(stored_state.read_pairings(stored), released) == released

    @pytest.mark.expensive_except("09af47bd")
    def test_paired_machines_join_without_a_code_and_name_their_downloads_alike(self, recorded, stored):
        with (
            stored_state.joined_server(stored, recorded.pair, invite=False) as url,
            httpx.Client(base_url=url, timeout=120, trust_env=False) as client,
        ):
            assert stored_state.complete(url)["speculation"]["accepted"] > 0
            if recorded.offered is PROMISED:
                check_answers(client, PROMISED["joined"])
        assert stored_state.downloaded_tasks(stored) == recorded.offered["downloaded_tasks"]

    def test_remembered_answers_are_read_whole(self, recorded, stored):
        assert stored_state.read_answers(stored, recorded.pair) == recorded.offered["answers"]

    def test_a_client_finds_its_scope_of_remembered_answers_again(self, recorded, stored):
        stored_state.remember_an_answer(stored, recorded.pair)
        today = stored_state.read_answers(stored, recorded.pair)
        for role, released in recorded.offered["answers"].items():
            assert today[role]["scopes"].keys() == released["scopes"].keys(), role
            for scope, tokens in released["scopes"].items():
                assert today[role]["scopes"][scope].startswith(f"{tokens} "), "the new answer follows the stored one"

    def test_prefix_files_give_the_same_hit(self, recorded, stored):
        """The miss comes first, because the toy target accepts only KV entries that it has computed itself."""
        assert stored_prefixes.cached(stored / "empty") == 0
        assert stored_prefixes.cached(stored / "prefixes") == recorded.offered["cached_tokens"] > 0


@pytest.mark.parametrize("recorded", [RECORDED[commit] for commit in RELEASES[6:]], ids=RELEASES[6:])
class TestAfter06ac9416:
    __test__ = bool(RELEASES[6:])  # without a recording, pytest would report these as skipped

    @pytest.fixture(autouse=True)
    def unpack(self, recorded, tmp_path, monkeypatch):
        subprocess.run(["tar", "xzf", recorded.folder / user_data.ARCHIVE, "-C", tmp_path], check=True)
        monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))

    def test_a_server_of_several_models_reads_its_config_and_keeps_its_fields(self, recorded):
        with (
            user_data.serve_several_models(recorded.folder) as url,
            httpx.Client(base_url=url, timeout=120, trust_env=False) as client,
        ):
            if recorded.offered is PROMISED:
                check_answers(client, PROMISED["gateway"])
            assert client.get("/v1/models/alias").json()["max_model_len"] == 128

    def test_a_saved_conversation_is_listed_and_read_whole(self, recorded):
        released = recorded.offered["conversation"]
        assert known_part(user_data.read_conversation(), released) == released
        assert user_data.CONVERSATION_NAME in saved.describe_all()

    def test_each_tag_keeps_its_file_and_its_version_without_asking_the_hub(self, recorded, hub):  # noqa: F811
        for name, content in recorded.offered["tags"].items():
            assert locate(name).download().read_bytes().hex() == content
        assert hub.asked == []

    def test_a_released_server_is_outdated_only_once_its_files_change(self, recorded, tmp_path):
        subprocess.run(["tar", "xzf", recorded.folder / everyday_state.ARCHIVE, "-C", tmp_path, "./state"], check=True)
        (folder,) = tmp_path.glob("state/dspark/_servers/*/")
        target = shutil.copytree(recorded.pair.target, tmp_path / "target")
        record = json.loads((folder / "server.json").read_text()) | {"target": str(target)}
        server = registry.ServerInstance(folder, registry.InstanceRecord(**record))
        stamps = json.loads((folder / "model-files.json").read_text())
        for file in target.iterdir():
            _, modified_ns = stamps[file.name]
            os.utime(file, ns=(modified_ns, modified_ns))
        assert not loaded_model.is_outdated(server)
        os.utime(target / "model.safetensors", (1, 1))
        assert loaded_model.is_outdated(server)


@pytest.mark.parametrize("recorded", [RECORDED[commit] for commit in RELEASES[7:]], ids=RELEASES[7:])
class TestAfter96fce268:
    __test__ = bool(RELEASES[7:])  # without a recording, pytest would report these as skipped

    def test_a_released_server_of_an_embedding_model_is_known_as_such(self, recorded):
        folder = recorded.folder / embedding_server.STATE_FOLDER
        record = registry.InstanceRecord(**json.loads((folder / "server.json").read_text()))
        assert registry.ServerInstance(folder, record).serves_embeddings()

    def test_a_guest_that_was_a_pipeline_stage_finds_its_pieces_again(self, recorded):
        assert stored_state.describe_stage_download(recorded.folder / "head") == recorded.offered["stage_download"]


@pytest.mark.parametrize("recorded", [RECORDED[commit] for commit in RELEASES[8:]], ids=RELEASES[8:])
class TestAfterC302d9f0:
    __test__ = bool(RELEASES[8:])  # without a recording, pytest would report these as skipped

    def test_a_stream_of_a_released_replica_continues_on_todays(self, recorded):
        released = recorded.offered["moved_stream"]
        assert released["rest"]["text"]
        assert moved_stream.resume(recorded.pair.target, released["journal"]) == released["rest"]

    def test_an_exported_gguf_drafts(self, recorded):
        drafting = ("--drafter", recorded.folder / "drafter.gguf", "--fixed-depth", "--draft-deadline-ms", "60000")
        with started(ROOT, "serve", recorded.pair.target, *MACHINE, "--port", "0", *drafting) as url:
            body = meanings.BODIES["/v1/completions"]
            answer = httpx.post(f"{url}/v1/completions", json=body, timeout=120, trust_env=False).json()
        assert answer["speculation"]["accepted"] > 0

    def test_a_router_keeps_its_metrics_and_the_labels_of_its_scrape_targets(self, recorded, tmp_path, monkeypatch):
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
        command = [sys.executable, "-m", "dspark.cli"]
        with private_network():
            subprocess.run([*command, "launch", "tiny.yaml", "--detach"], cwd=recorded.folder, check=True)
            try:
                today = router_metrics.describe()
            finally:
                subprocess.run([*command, "stop"], check=True)
        released = recorded.offered["router"]
        assert released["relay_metrics"]
        assert set(released["relay_metrics"]) - set(today["relay_metrics"]) == set()
        labels = {role: released["labels_by_role"][role] for role in router_metrics.ROLES}
        assert known_part(today["labels_by_role"], labels) == labels


@pytest.mark.parametrize("recorded", [RECORDED[commit] for commit in RELEASES[9:]], ids=RELEASES[9:])
class TestAfterC42d8d41:
    __test__ = bool(RELEASES[9:])  # without a recording, pytest would report these as skipped

    def test_reranking_and_decisions_keep_their_fields(self, recorded):
        assert set(recorded.offered["request_fields"]) - set(meanings.request_fields()) == set()
        with (
            serving_alone(recorded.pair.target) as url,
            httpx.Client(base_url=url, timeout=120, trust_env=False) as client,
        ):
            check_answers(client, recorded.offered["reading"])

    def test_a_cross_encoder_keeps_its_fields(self, recorded):
        with (
            embedding_server.running_cross_encoder() as url,
            httpx.Client(base_url=url, timeout=120, trust_env=False) as client,
        ):
            check_answers(client, recorded.offered["cross_encoder"])

    def test_an_interrupted_batch_keeps_its_answers_and_sends_only_the_rest(self, recorded, tmp_path, monkeypatch):
        if recorded is RECORDED["9f27983e"]:
            batch_output.report_torch_of_0_10_0(tmp_path, monkeypatch)
        folder = shutil.copytree(recorded.folder / batch_output.FOLDER, tmp_path / "batch")
        released = batch_output.read_lines_by_id(folder)
        with serving_alone(recorded.pair.target) as url:
            batch_output.run(folder, url)
        today = batch_output.read_lines_by_id(folder)
        statuses = {custom_id: json.loads(line)["response"]["status_code"] for custom_id, line in today.items()}
        assert statuses == {"answered": 200, 7: 200, "refused": 400, "cut": 200}
        assert len((folder / batch_output.OUTPUT_FILE).read_text("utf-8").splitlines()) == len(today)
        for custom_id in ("answered", 7):
            assert today[custom_id] == released[custom_id]

    def test_a_server_and_a_cluster_keep_their_generated_keys(self, recorded, tmp_path):
        subprocess.run(["tar", "xzf", recorded.folder / generated_keys.ARCHIVE, "-C", tmp_path], check=True)
        assert generated_keys.read_or_create(tmp_path) == recorded.offered["generated_keys"]

    def test_todays_pods_find_their_keys_in_the_released_secret(self, recorded, tmp_path):
        folder = recorded.folder / kubernetes_secret.FOLDER
        secret = json.loads((folder / kubernetes_secret.SECRET_FILE).read_text())
        cluster = kubernetes_secret.read_cluster(folder)
        assert manifests.new_generated_secret(cluster)["metadata"] == secret["metadata"]
        references = set(kubernetes_secret.find_secret_references(manifests.objects(cluster)))
        assert references == {(secret["metadata"]["name"], key) for key in secret["stringData"]}
        for key, text in secret["stringData"].items():
            (tmp_path / key).touch(0o600)
            (tmp_path / key).write_text(text)
        assert list(read_api_keys(tmp_path / "api-key")) == [secret["stringData"]["api-key"].strip()]
        assert read_secret(tmp_path / "link-secret") == secret["stringData"]["link-secret"].strip().encode()

    def test_the_digest_of_all_weights_is_the_same_and_comes_from_the_cache(self, recorded, tmp_path):
        released = recorded.offered["weights_digest"]
        assert weight_digests.compute(recorded.pair.target / "model.safetensors", tmp_path / "empty") == released
        cache = shutil.copytree(recorded.folder / weight_digests.FOLDER, tmp_path / "cache")
        other_file = recorded.pair.target / "config.json"  # only a hit can give it the digest of the weights
        assert weight_digests.compute(other_file, cache) == released


@pytest.mark.parametrize("recorded", [RECORDED[commit] for commit in RELEASES[10:]], ids=RELEASES[10:])
class TestAfter9f27983e:
    __test__ = bool(RELEASES[10:])  # without a recording, pytest would report these as skipped

    def test_the_trainers_routes_keep_their_fields(self, recorded):
        with (
            trainer_routes.running(recorded.pair.target) as url,
            httpx.Client(base_url=url, headers=trainer_routes.HEADERS, timeout=120, trust_env=False) as client,
        ):
            check_answers(client, recorded.offered["trainer"])

    def test_a_line_of_checkpoints_keeps_its_workers_and_its_remembered_answers(self, recorded):
        assert stored_state.describe_checkpoint_line(recorded.pair.target) == recorded.offered["checkpoint_line"]

    def test_the_status_token_is_derived_and_stored_alike(self, recorded, monkeypatch):
        assert stored_state.derive_status_token() == recorded.offered["status_token"]
        monkeypatch.setenv("XDG_STATE_HOME", str(recorded.folder / "state"))
        assert ClusterFolder("tiny").status_token_file.read_text()
        record = json.loads((recorded.folder / embedding_server.STATE_FOLDER / "server.json").read_text())
        assert registry.InstanceRecord(**record).status_token
