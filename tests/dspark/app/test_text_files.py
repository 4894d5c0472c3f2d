"""Text files as editors on any system save them: read as meant, or refused with the remedy."""

import codecs
import json
import shutil

import httpx
import pytest
import typer

from dspark.app.serving import endpoints
from dspark.errors import UserError
from dspark.models.config import read_json
from dspark.models.engines.register import read_tokenizer
from dspark.startup.settings import HttpOptions, common
from dspark.targets.source import open_target
from dspark_spark.drafting import workers_file
from tests.dspark.models.gguf_files import write_gguf
from tests.support import tiny_gguf
from tests.support.processes import child

TEMPLATE = "{% for m in messages %}\n[{{ m.content }}]\n{% endfor %}\n"
QUESTION = [{"role": "user", "content": "hi"}]


def on_windows(text, encoding="utf-8-sig"):
    return text.replace("\n", "\r\n").encode(encoding)


def prompt(tokenizer):
    return tokenizer.decode(tokenizer.encode_chat(QUESTION))


@pytest.fixture
def folder(packed_pair, tmp_path):
    folder = shutil.copytree(packed_pair.target, tmp_path / "model")
    (folder / "chat_template.jinja").write_text(TEMPLATE)
    return folder


def test_a_mark_in_any_file_of_a_model_changes_nothing(folder):
    for file in (*folder.glob("*.json"), folder / "chat_template.jinja"):
        file.write_bytes(on_windows(file.read_text()))
    assert prompt(open_target(str(folder)).tokenizer()) == "[hi]\n"


@pytest.mark.parametrize("name", ["chat_template.jinja", "config.json", "tokenizer.json", "tokenizer_config.json"])
def test_utf_16_is_refused_with_the_remedy(folder, name):
    (folder / name).write_bytes(on_windows((folder / name).read_text(), "utf-16"))
    with pytest.raises(UserError, match=f"{name}: .*save it as UTF-8"):
        open_target(str(folder)).tokenizer()


def test_a_mark_that_a_converter_has_copied_is_no_part_of_the_prompt(folder):
    assert prompt(open_target(str(folder)).tokenizer().with_template("\ufeff" + TEMPLATE)) == "[hi]\n"


def test_the_mark_may_be_a_token(tmp_path):
    (tmp_path / "a.json").write_text('{"\ufeff": 1}', "utf-8-sig")
    assert read_json(tmp_path / "a.json") == {"\ufeff": 1}


def test_an_option_for_json_takes_its_file_and_a_mark(tmp_path):
    text, file = '{"method": "ngram"}', tmp_path / "speculative.json"
    file.write_bytes(on_windows(text))
    assert [common.json_text(given) for given in (text, "\ufeff" + text, str(file))] == [text] * 3
    file.write_bytes(on_windows(text, "utf-16"))
    with pytest.raises(typer.BadParameter, match="save it as UTF-8"):
        common.json_text(str(file))


def test_a_worker_needs_no_scheme(tmp_path):
    lines = workers_file.parse(b"10.0.0.7:7777\n[::1]:1 drafter\nplain+tcp://a:2", tmp_path / "workers")
    assert [line.address for line in lines] == ["tcp://10.0.0.7:7777", "tcp://[::1]:1", "plain+tcp://a:2"]


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (None, "cannot be read"),
        (on_windows(TEMPLATE, "utf-16"), "save it as UTF-8"),
        (b"", "is no template"),
        (json.dumps({"chat_template": TEMPLATE}, indent=1).encode(), "is no template"),
        (b"{{ .System }}{{ range .Messages }}", "is no template"),
        (b"\n{% for m in messages }", "not valid: line 2"),
    ],
)
def test_a_template_that_cannot_be_used_is_refused_before_anything_loads(tmp_path, content, words):
    if content is not None:
        (tmp_path / "t").write_bytes(content)
    with pytest.raises(UserError, match=f"--chat-template-file: .*{words}"):
        endpoints.open_endpoint(HttpOptions(port=0, chat_template_file=tmp_path / "t"))


def test_a_vocabulary_that_only_llama_cpp_reads_takes_a_template(tmp_path, with_llama_cpp):
    own = read_tokenizer(open_target(tiny_gguf.write_gguf(tmp_path / "m.gguf")))
    other = own.with_template(TEMPLATE)
    assert (prompt(other), other.eos_ids, type(other)) == ("[hi]\n", own.eos_ids, type(own))


@pytest.mark.expensive
@pytest.mark.system
@pytest.mark.parametrize("command", ["serve", "spark"])
def test_a_server_takes_the_template_and_the_json_of_files(tmp_path, command):
    write_gguf(tmp_path / "m.gguf", lambda writer: writer.add_chat_template("{% no jinja %}"))
    (tmp_path / "t.jinja").write_bytes(on_windows("{{ word }}" + TEMPLATE))
    (tmp_path / "v.json").write_bytes(on_windows('{"word": "so"}'))
    (tmp_path / "s.json").write_bytes(codecs.BOM_UTF8 + b'{"num_speculative_tokens": 0}')
    words = ["--chat-template-file", tmp_path / "t.jinja", "--speculative-config", tmp_path / "s.json"]
    words += ["--default-chat-template-kwargs", tmp_path / "v.json"]
    with child(command, str(tmp_path / "m.gguf"), "--port", "0", "--threads", "1", *map(str, words)) as server:
        url = server.wait_for(r"ready: (\S+)")
        tokens = httpx.post(f"{url}/tokenize", json={"messages": QUESTION}).json()["tokens"]
        assert httpx.post(f"{url}/detokenize", json={"tokens": tokens}).json() == {"prompt": "so[hi]\n"}
