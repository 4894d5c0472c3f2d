"""One declaration serves the command line, `--config` files and the settings classes."""

import json
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from dspark.app import cli
from dspark.app.options import binding
from dspark.app.serving import process_setup
from dspark.errors import UserError
from dspark.startup.settings import (
    DecodingOptions,
    DraftingOptions,
    HttpOptions,
    LinkOptions,
    ModelOptions,
    RequestGroups,
)
from tests.dspark.app.offered import walk


def parsed(*words):
    seen = []

    def serve(
        machine: ModelOptions,
        http: HttpOptions,
        decoding: DecodingOptions,
        drafting: DraftingOptions,
        link: LinkOptions,
    ):
        seen.extend((machine, http, decoding, drafting, link))

    app = typer.Typer()
    app.command()(binding.command(serve))
    result = CliRunner().invoke(app, list(words), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return seen


@pytest.fixture
def config(tmp_path):
    def write(content):
        file = tmp_path / "dspark.yaml"
        file.write_bytes(content.encode() if isinstance(content, str) else content)
        return f"--config={file}"

    return write


def test_an_emoji_as_json_escapes_it_is_one_character(config):
    _, http, *_ = parsed(config(json.dumps({"served-model-name": "llama 🦙"})))
    assert http.served_model_name == ["llama 🦙"]
    with pytest.raises(UserError, match=r"line 1: served-model-name: .* half of a character"):
        parsed(config(json.dumps({"served-model-name": "llama \ud83e"})))


def test_settings_reach_a_child_process_unchanged():
    settings = [
        ModelOptions("a b", "cuda", "bf16", 3, 2, 64, "int8"),
        HttpOptions(port=0, served_model_name=["a", "b"]),
        DecodingOptions("{}", 5, 0.5, False, RequestGroups.TWO),
        DraftingOptions(copy=False),
        LinkOptions(secret_file=Path("/secret"), allow_v1=True),
    ]
    assert parsed(*binding.arguments(*settings)) == settings


@pytest.mark.parametrize(
    "content",
    [
        "slots: 3\nmax-context: 99\n",
        "\ufeff# mine\r\n---\r\nslots: 3\t# few\r\n\r\nmax_context: '99'",
        "slots: 3\r--max-context:\xa099\r",
        '{\n\t"slots":3,\n\t"max_context": 99,\n}',
        "<<: {slots: 1, max-context: 99}\nslots: 3",
    ],
)
def test_files_as_people_save_them(config, content):
    assert parsed(config(content))[0] == ModelOptions(slots=3, max_context=99)


def test_a_file_of_comments_changes_nothing(config):
    assert parsed(config("# slots: 3\n")) == parsed()


def test_the_command_line_wins_wherever_it_stands(config):
    file = config("slots: 3\nthreads: 5\ndtype: bf16\ncopy: no")
    machine, _, _, drafting, _ = parsed("--slots=8", file, "--threads=1", "--copy")
    assert (machine, drafting.copy) == (ModelOptions(slots=8, threads=1, dtype="bf16"), True)


def test_every_kind_of_value(config):
    _, http, decoding, drafting, link = parsed(
        config(
            "served-model-name: [no, 1.10]\nfixed-depth: true\ncopy: off\nallow-v1: yes\nrequest-groups: 2\n"
            "secret-file: ~/link\nspeculative-config:\n  model: '7'\n  draft_temperature: 5e-1\n  draft_support:\n"
        )
    )
    assert http.served_model_name == ["no", "1.10"]
    assert (decoding.adaptive_depth, decoding.request_groups.number, drafting.copy) == (False, 2, False)
    assert link == LinkOptions(secret_file=Path.home() / "link", allow_v1=True)
    assert json.loads(decoding.speculative) == {"model": "7", "draft_temperature": 0.5, "draft_support": None}


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("port: 1\nslot: 3", "line 2: slot: .*did you mean slots"),
        ("slots: 0", "line 1: slots: .*1"),
        ("\nport: many", "line 2: port: .*int"),
        ("dtype: fp8", "line 1: dtype: .*bf16"),
        ("copy: perhaps", "line 1: copy: .*bool"),
        ("slots: [1, 2]", "line 1: slots: give one value"),
        ("slots: 1\nslots: 2", "line 2: slots: line 1 has it too"),
        ("copy: true\nno_copy: true", "line 2: no_copy: line 1 sets the same option"),
        ("speculative-config: {model: a, model: b}", r"line 1: speculative-config\.model: "),
        ("api-key-file:", "line 1: api-key-file: it has no value"),
        ("config: other.yaml", "line 1: config: .*no such option"),
        ("slots = 3", "line 1: write one `name: value`"),
        ("slots: 3\n  port: 1", "line 2: it is not valid YAML"),
        ("slots: 3".encode("utf-16"), ".*save it as UTF-8"),
    ],
)
def test_mistakes_name_file_line_and_field(config, content, message):
    with pytest.raises(UserError, match=rf"^--config \S+dspark\.yaml: {message}"):
        parsed(config(content))


def test_a_bare_model_is_the_target(config, monkeypatch):
    seen = []
    monkeypatch.setattr(process_setup, "prepare", lambda machine: machine)
    monkeypatch.setattr(
        "dspark.app.serving.groups.run_worker", lambda _place, _link, settings: seen.append(settings.model)
    )
    CliRunner().invoke(cli.app, ["worker", "org/name", config("target: other")], catch_exceptions=False)
    assert seen == [ModelOptions("org/name", n_gpu_layers=-1)]
    assert CliRunner().invoke(cli.app, ["worker", "org/name", "--target", "other"]).exit_code == 2


def test_help_shows_every_command_and_every_flag_in_full():
    for path, command in walk(typer.main.get_command(cli.app)):
        page = CliRunner().invoke(cli.app, [*path, "--help-all"], catch_exceptions=False).output
        flags = [option.opts[0] for option in command.params if option.opts[0][0] == "-" and not option.hidden]
        for name in (*getattr(command, "commands", ()), *flags):
            assert f"\n  {name}" in page or f", {name} " in page, (path, name)
        assert "<bool>" not in page


def test_a_bare_dspark_shows_its_commands_by_topic():
    assert "\nEveryday commands:\n  run " in CliRunner().invoke(cli.app, []).output
