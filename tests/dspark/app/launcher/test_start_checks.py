"""What a role would refuse at its start, `--check` and preflight refuse."""

import shutil
import subprocess
import sys

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.launcher import protocol
from dspark.errors import UserError
from tests.support.link_keys import make_keys

pytestmark = pytest.mark.system


@pytest.fixture
def checked(tmp_path, packed_pair):
    def run(group="", pool="", top="", mode="--check"):
        (tmp_path / "c.yaml").write_text(
            f"target: {packed_pair.target}\ngroups:\n  main:\n    port: 0\n    {group}\n"
            f"workers:\n  pool:\n    drafter: {packed_pair.drafter}\n    {pool}\n{top}"
        )
        return CliRunner().invoke(app, ["launch", str(tmp_path / "c.yaml"), mode], catch_exceptions=False)

    return run


@pytest.mark.parametrize(
    ("group", "pool", "said"),
    [
        (
            "speculative_config: {num_speculative_tokens: 9}",
            "",
            r"line 5: groups.main.speculative_config: .*use \d or less",
        ),
        ("draft_max: 9", "", r"line 5: groups.main.draft_max: .*use \d or less"),
        ("max_model_len: 9000", "", "line 5: groups.main.max_model_len: 9000 is longer .* at most 8192"),
        ("ranks: 64", "", "line 5: groups.main.ranks: .*attention heads"),
        ("", "ranks_per_worker: 64", "line 9: workers.pool.ranks_per_worker: .*attention heads"),
        ("engine: pakced", "", "line 5: groups.main.engine: use dspark or vllm or auto or packed or cuda"),
        ("engine: torch\n    quantization: int8", "", "line 6: groups.main.quantization: .*torch does not run"),
        ("", "engine: packed\n    dtype: bf16", "line 9: workers.pool.engine: .*bf16"),
        ("target: ./nothing", "", "line 5: groups.main.target: .*no file or folder"),
    ],
)
def test_check_refuses_with_the_line(checked, group, pool, said):
    with pytest.raises(UserError, match=said):
        checked(group, pool)


def test_check_takes_short_names_but_prefers_a_folder_beside_the_file(checked, tmp_path, packed_pair):
    assert "files that are not here: gpt-oss:20b" in checked("target: gpt-oss:20b").output
    (tmp_path / "qwen3.5").symlink_to(packed_pair.drafter)  # as a short name, it would be ambiguous
    assert checked("drafter: qwen3.5").exit_code == 0


def test_the_drafter_that_ships_bounds_the_depth_too(tmp_path):
    (tmp_path / "c.yaml").write_text("model: embedded\ngroups: {g: {draft_max: 9}}\nworkers: {p: {}}")
    result = CliRunner().invoke(app, ["launch", str(tmp_path / "c.yaml"), "--check"])
    assert "line 2: groups.g.draft_max: num_speculative_tokens 9 is more" in str(result.exception)


def test_check_says_what_it_could_not_look_at_and_downloads_nothing(checked, monkeypatch):
    monkeypatch.setattr("dspark.hub.hub._on_hub", lambda *_: pytest.fail("a download"))
    assert "files that are not here: nobody/nothing" in checked("target: nobody/nothing").output
    assert checked().output.count("\n") == 1


def test_a_pool_may_have_a_shorter_context_than_its_group(checked):
    assert checked("max_context: 256", pool="max_context: 128").output.count("\n") == 1


def test_preflight_asks_the_host(checked):
    result = checked("draft_max: 9", mode="--preflight")
    assert result.exit_code == 3
    assert "main: --speculative-config: num_speculative_tokens 9 is more" in result.output


@pytest.mark.parametrize("version", [[], [str(protocol.VERSION + 1)]])
def test_a_host_answers_no_launcher_of_another_protocol_version(version):
    command = [sys.executable, "-m", "dspark.app.launcher.inspection", '{"ram": {"pids": {}}}', *version]
    ended = subprocess.run(command, capture_output=True, text=True)
    assert (ended.returncode, ended.stdout, ended.stderr.strip()) == (1, "", protocol.OTHER_VERSION)


@pytest.fixture
def files(tmp_path):
    """The files lie beside the cluster file, whose folder is the roles' working directory."""
    make_keys(tmp_path).tls_of("worker")
    (tmp_path / "hot").mkdir()
    (tmp_path / "hot/generation_config.json").write_text('{"temperature": 99}')
    (tmp_path / "two.pub").write_text(2 * (tmp_path / "curve/worker.pub").read_text())
    (tmp_path / "empty").touch(0o600)
    (tmp_path / "trainer.key").touch(0o600)
    (tmp_path / "trainer.key").write_text("the-key-that-only-the-trainer-has")


CURVE = "curve_secret_key: curve/spark, curve_server_key: curve/worker.pub, curve_clients: curve/allowed"
TLS = "tls_ca: tls/ca.pem, tls_certificate: tls/spark.pem, tls_key: tls/spark.key"


@pytest.mark.parametrize(
    ("group", "secrets", "said"),
    [
        ("generation_config: nowhere", "", "5: groups.main.generation_config: .*a folder that has"),
        ("generation_config: hot", "", "5: groups.main.generation_config: .*temperature 99"),
        ("chat_template_file: nowhere", "", "5: groups.main.chat_template_file: .*cannot be read"),
        ("chat_template_file: empty", "", "5: groups.main.chat_template_file: .*is no template"),
        ("", CURVE.replace("curve/worker.pub", "two.pub"), "10: secrets.curve_server_key: .*2 keys"),
        ("", CURVE.replace("curve/allowed", "tls/ca.pem"), "10: secrets.curve_clients: .*no CURVE key"),
        ("", CURVE.replace("curve/spark", "two.pub"), "10: secrets.curve_secret_key: "),
        ("", TLS.replace("tls/ca.pem", "two.pub"), "10: secrets.tls_ca: .*no CA certificate"),
        ("", TLS.replace("spark.key", "worker.key"), "10: secrets.tls_certificate: .*no certificate with its key"),
        ("", "api_key_file: empty", "10: secrets.api_key_file: "),
        ("weights_dir: hot", "", "5: groups.main.weights_dir: needs a key"),
        ("weights_key_file: trainer.key", "", "5: groups.main.weights_key_file: has no effect"),
        ("weights_dir: hot", "weights_key_file: nowhere", "10: secrets.weights_key_file: no such file"),
        (
            "weights_dir: hot",
            "weights_key_file: trainer.key, api_key_file: trainer.key",
            "10: secrets.weights_key_file: .*it has an API key",
        ),
        ("", "secret_file: hunter2hunter2hunter2", "10: secrets.secret_file: no such file [^2]*$"),
    ],
)
def test_check_reads_the_files_of_this_machine_as_the_roles_will(checked, files, group, secrets, said):
    with pytest.raises(UserError, match=f"line {said}"):
        checked(group, top=f"secrets: {{{secrets}}}")


def test_good_files_pass_and_those_of_other_hosts_are_left_to_preflight(checked, files, tmp_path):
    for secrets in (CURVE, TLS):
        assert checked(top=f"secrets: {{{secrets}}}").output.count("\n") == 1
    result = checked("generation_config: nowhere", top="backend: slurm\nsecrets: {secret_file: nothing}")
    assert "secret_file, generation_config" in result.output
    (tmp_path / "t.jinja").write_text("{{ messages }}")
    chats = "chat_template_file: t.jinja\n    default_chat_template_kwargs: {enable_thinking: false}"
    assert checked(f"{chats}\n    reasoning_budget: -1").output.count("\n") == 1
    assert "chat_template_file" in checked(chats, top="backend: slurm\nsecrets: {secret_file: nothing}").output


def test_preflight_looks_for_the_trainers_folder(checked, files):
    output = checked("weights_dir: nowhere", top="secrets: {weights_key_file: trainer.key}", mode="--preflight").output
    assert "--weights-dir nowhere: it is no folder" in output


@pytest.mark.parametrize(
    ("group", "said"),
    [
        ("chat_template_file: nowhere", "nowhere cannot be read"),
        ("mmproj: nowhere", "--mmproj nowhere: there is no such file"),
        ("answers_folder: c.yaml/answers", "c.yaml is no folder that you can write"),
        ("target: ./cut", "not a whole safetensors file"),
    ],
)
def test_preflight_fails_for_a_file_that_would_end_the_start(checked, packed_pair, tmp_path, group, said):
    weights = shutil.copytree(packed_pair.target, tmp_path / "cut") / "model.safetensors"
    weights.write_bytes(weights.read_bytes()[:-100])
    result = checked(group, mode="--preflight")
    assert result.exit_code == 3
    assert said in result.output


def test_preflight_reads_the_files_on_the_host(checked, files):
    secrets = CURVE.replace("curve/allowed", "tls/ca.pem")
    output = checked("generation_config: hot", top=f"secrets: {{{secrets}}}", mode="--preflight").output
    assert "main: --generation-config hot: temperature 99" in output
    assert "pool: --curve-clients tls/ca.pem" in output
