"""A checkpoint like Qwen4's, whose fast tokenizer and chat template lie in `tokenizer-compat/`."""

import json

import pytest

from dspark.app.pairing import task_files
from dspark.models.text.tokenizer_files import tokenizer_file
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target

HELLO = [{"role": "user", "content": "hi"}]


@pytest.fixture
def compat_hub(hub):
    """The hub's model, with a tokenizer at the top that only Python code could read."""
    for name in ("tokenizer.json", "tokenizer_config.json"):
        hub.files[f"tokenizer-compat/{name}"] = hub.files.pop(name)
    hub.files["tokenizer-compat/chat_template.jinja"] = b"compat: {{ messages[0].content }}"
    hub.files["tokenizer_config.json"] = json.dumps({"chat_template": "of the Python tokenizer"}).encode()
    hub.files["qwen.tiktoken"] = b"ranks"
    return hub


def test_it_is_downloaded_once_and_read_from_a_local_folder_too(compat_hub):
    source = open_target("org/Tiny")
    compat_hub.asked.clear()
    for name in ("org/Tiny", str(source.path)):
        assert open_target(name).tokenizer().apply_chat_template(HELLO) == "compat: hi"
    assert compat_hub.asked == []


def test_workers_and_paired_machines_get_the_same_tokenizer(compat_hub, tmp_path):
    outline = open_outline("org/Tiny")
    outline.write(tmp_path / "outline")
    source = open_target("org/Tiny")
    expected = source.tokenizer().encode("Hello there")
    for one in (outline, open_outline(str(tmp_path / "outline"))):
        assert one.tokenizer().encode("Hello there") == expected
    task = task_files.describe_model(source.path, lambda _: False, False, is_outline=True)
    paths = {file.name: path for file, path in task.items()}
    for name in ("tokenizer.json", "tokenizer_config.json"):
        assert paths[name] == source.path / "tokenizer-compat" / name


def test_a_tokenizer_at_the_top_takes_precedence(tmp_path):
    (tmp_path / "tokenizer-compat").mkdir()
    for name in ("tokenizer.json", "tokenizer-compat/tokenizer.json", "tokenizer-compat/chat_template.jinja"):
        (tmp_path / name).touch()
    assert tokenizer_file(tmp_path, "chat_template.jinja") == tmp_path / "chat_template.jinja"
