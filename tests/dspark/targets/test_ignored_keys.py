"""What a publisher has set is obeyed. Otherwise a sampler is refused, and a tokenizer's key is named at the start."""

import json
import shutil

import pytest
from gguf import GGUFValueType

from dspark.app.serving import endpoints, model_setup
from dspark.errors import UserError
from dspark.models.engines.llama_cpp.engine import LlamaCppEngine
from dspark.startup.settings import ModelOptions
from dspark.targets.source import open_target
from tests.dspark.images.text_model import write_model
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
LOUD = {"num_beams": 4, "begin_suppress_tokens": [220], "bad_words_ids": [[1, 2]], "min_length": 9, "next_year": "x"}
LOUD |= {"forced_eos_token_id": 0, "no_repeat_ngram_size": 3, "sequence_bias": [[[5], -1.0]], "max_time": 2.0}
LOUD |= {"eot_token_id": 7, "stop_token_ids": [7]}
KEYS_OF_FAMILIES = {
    "qwen3": {"do_sample": True, "temperature": 0.6, "top_k": 20, "top_p": 0.95, "pad_token_id": 151643},
    "llama3": {"do_sample": True, "eos_token_id": [128001, 128009], "max_length": 4096, "top_p": 0.9},
    "gemma": {"cache_implementation": "hybrid", "pad_token_id": 0, "top_k": 64, "disable_compile": True},
    "speculation": {"top_k": 20, "use_mtp": True, "speculation_type": "dflash"},
    "named tokens": {"top_k": 5, "user_token_id": 195, "image_token_id": 0},
}


def named(capsys):
    said = [line for line in capsys.readouterr().out.splitlines() if "ignored" in line]
    return {key for line in said for key in line.rpartition(": ")[2].split(", ")}


def folder_with(path, config):
    path.mkdir(exist_ok=True)
    (path / "generation_config.json").write_text(json.dumps(config))
    return str(path)


def test_a_generation_config_without_other_samplers_is_obeyed(tmp_path):
    assert endpoints.read_sampling_defaults(folder_with(tmp_path, QUIET), "auto", "{}").presence_penalty == 1.5


@pytest.mark.parametrize("config", KEYS_OF_FAMILIES.values(), ids=KEYS_OF_FAMILIES)
def test_the_keys_that_publishers_set_stop_no_start(tmp_path, config):
    assert endpoints.read_sampling_defaults(folder_with(tmp_path, config), "auto", "{}").is_sampling_chosen


@pytest.mark.parametrize("key", LOUD)
def test_any_other_key_is_refused_with_a_remedy_that_works(tmp_path, key):
    folder = folder_with(tmp_path, QUIET | {key: LOUD[key]})
    with pytest.raises(UserError, match=f"sets {key}, .* --generation-config vllm"):
        endpoints.read_sampling_defaults(folder, "auto", "{}")
    with pytest.raises(UserError, match=f"sets {key}, .* remove"):
        endpoints.check_sampling_options(folder, "{}")
    assert not endpoints.read_sampling_defaults(folder, "vllm", "{}").changed()
    assert endpoints.read_sampling_defaults(folder, folder_with(tmp_path / "other", QUIET), "{}").max_tokens == 9


@pytest.mark.parametrize("change", [{"suppress_tokens": [10]}, {"eos_token_id": [1, 106, 7]}, {"eos_token_id": 1}])
def test_another_folder_cannot_change_what_belongs_to_the_model(packed_pair, tmp_path, change):
    target = folder_with(shutil.copytree(packed_pair.target, tmp_path / "model"), QUIET)
    with pytest.raises(UserError, match=f"only the model's own files can set {next(iter(change))}:"):
        endpoints.read_sampling_defaults(target, folder_with(tmp_path / "other", QUIET | change), "{}")


@pytest.mark.parametrize("is_gguf", [False, True])
def test_another_folder_may_repeat_end_tokens_that_are_in_no_generation_config(packed_pair, tmp_path, is_gguf):
    target = str(write_model(tmp_path / "model.gguf") if is_gguf else packed_pair.target)
    end_id = open_target(target).tokenizer().eos_ids[0]
    for value in (end_id, [end_id]):
        other = folder_with(tmp_path / "other", {"eos_token_id": value, "top_k": 7})
        assert endpoints.read_sampling_defaults(target, other, "{}").top_k == 7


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
    loud = {"tokenizer.ggml.add_space_prefix": True}
    loud |= {"tokenizer.chat_template.tool_use": "x", "tokenizer.ggml.fim_pre_token_id": 0}
    path = gguf_with(tmp_path / "m.gguf", quiet | loud)
    outline = model_setup.describe(ModelOptions(path, dtype="fp32")).outline
    endpoints.read_and_print_sampling_defaults(path, "auto", "{}", endpoints.ignored_by_tokenizer(outline))
    assert named(capsys) == set(loud)


def test_a_ggufs_sampler_that_dspark_lacks_is_refused(tmp_path):
    path = gguf_with(tmp_path / "m.gguf", {"general.sampling.mirostat": 2})
    with pytest.raises(UserError, match=r"sets general\.sampling\.mirostat, "):
        endpoints.read_sampling_defaults(path, "auto", "{}")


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
