"""What a publisher has set is obeyed, or named at the start."""

import json

import pytest
from gguf import GGUFValueType

from dspark.app.serving import endpoints, model_setup
from dspark.errors import UserError
from dspark.models.engines.llama_cpp.engine import LlamaCppEngine
from dspark.startup.settings import ModelOptions
from dspark.targets.source import open_target
from tests.dspark.models.gguf_files import write_gguf

QUIET = {
    "_from_model_config": True,
    "transformers_version": "5.0",
    "bos_token_id": 2,
    "pad_token_id": 3,
    "eos_token_id": [1, 106],
    "suppress_tokens": [9],
    "cache_implementation": "hybrid",
    "do_sample": True,
    "max_new_tokens": 9,
    "num_beams": 1,
    "typical_p": 1.0,
    "no_repeat_ngram_size": 0,
    "bad_words_ids": None,
    "presence_penalty": 1.5,
}
LOUD = {"num_beams": 4, "begin_suppress_tokens": [220], "bad_words_ids": [[1, 2]], "min_length": 1, "next_year": "x"}


def named(capsys):
    said = [line for line in capsys.readouterr().out.splitlines() if "ignored" in line]
    return {key for line in said for key in line.rpartition(": ")[2].split(", ")}


def folder_with(path, config):
    path.mkdir(exist_ok=True)
    (path / "generation_config.json").write_text(json.dumps(config))
    return str(path)


@pytest.mark.parametrize("more", [{}, LOUD])
def test_a_generation_config(tmp_path, capsys, more):
    assert (
        endpoints.read_and_print_sampling_defaults(folder_with(tmp_path, QUIET | more), "auto", "{}").presence_penalty
        == 1.5
    )
    assert named(capsys) == set(more)


def test_another_folder_cannot_change_what_belongs_to_the_model(tmp_path, capsys):
    other = folder_with(tmp_path / "other", QUIET | {"suppress_tokens": [10]})
    endpoints.read_and_print_sampling_defaults(folder_with(tmp_path, QUIET), other, "{}")
    assert named(capsys) == {"suppress_tokens"}


@pytest.mark.parametrize(("override", "temperature"), [("{}", 0), ('{"temperature": 0.5}', 0.5)])
def test_a_model_that_is_not_to_be_sampled_is_greedy(tmp_path, override, temperature):
    folder = folder_with(tmp_path, {"do_sample": False, "temperature": 0.7})
    assert endpoints.read_and_print_sampling_defaults(folder, "auto", override).temperature == temperature


def gguf_with(path, keys):
    write_gguf(path, lambda file: [file.add_key_value(*one, GGUFValueType.get_type(one[1])) for one in keys.items()])
    return str(path)


def test_a_gguf(tmp_path, capsys):
    quiet = {"general.sampling.temp": 0.5, "general.sampling.mirostat": 0, "general.sampling.mirostat_tau": 5.0}
    quiet |= {"tokenizer.ggml.clean_spaces": True, "tokenizer.ggml.add_sep_token": False}
    quiet |= {"tokenizer.ggml.normalizer.lowercase": False, "tokenizer.ggml.normalizer.nfc": True}
    quiet |= {"general.sampling.penalty_last_n": 64}
    loud = {"general.sampling.xtc_probability": 0.5}
    loud |= {"tokenizer.ggml.add_space_prefix": True}
    loud |= {"tokenizer.chat_template.tool_use": "x", "tokenizer.ggml.fim_pre_token_id": 0}
    path = gguf_with(tmp_path / "m.gguf", quiet | loud)
    outline = model_setup.describe(ModelOptions(path, dtype="fp32")).outline
    endpoints.read_and_print_sampling_defaults(path, "auto", "{}", endpoints.ignored_by_tokenizer(outline))
    assert named(capsys) == set(loud)


def test_a_gguf_may_list_its_ends(tmp_path):
    source = open_target(gguf_with(tmp_path / "m.gguf", {"tokenizer.ggml.eos_token_ids": [257, 270]}))
    assert 270 in source.tokenizer().eos_ids


@pytest.mark.parametrize("needs_nfc", [True, False])
@pytest.mark.parametrize("is_split_by_llama_cpp", [False, True])
def test_a_gguf_may_ask_for_composed_text(tmp_path, request, needs_nfc, is_split_by_llama_cpp):
    source = open_target(gguf_with(tmp_path / "m.gguf", {"tokenizer.ggml.normalizer.nfc": needs_nfc}))
    if is_split_by_llama_cpp:
        request.getfixturevalue("with_llama_cpp")
    tokenizer = LlamaCppEngine.tokenizer(source) if is_split_by_llama_cpp else source.tokenizer()
    for one in (tokenizer, tokenizer.with_template("{{ messages[0].content }}")):
        assert one.decode_bytes(one.encode("cafe\u0301")).decode() == ("caf\u00e9" if needs_nfc else "cafe\u0301")


def test_a_gguf_whose_text_would_be_split_wrongly_is_refused(tmp_path):
    lowercase = gguf_with(tmp_path / "lowercase.gguf", {"tokenizer.ggml.normalizer.lowercase": True})
    write_gguf(tmp_path / "old.gguf", lambda file: file.kv_data[0].pop("tokenizer.ggml.pre"))
    for path, flaw in (
        (lowercase, "sets tokenizer.ggml.normalizer"),
        (tmp_path / "old.gguf", "lacks tokenizer.ggml.pre"),
    ):
        with pytest.raises(UserError, match=flaw):
            model_setup.describe(ModelOptions(str(path)))
