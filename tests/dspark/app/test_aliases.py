"""The options of vLLM, SGLang and llama.cpp: ours under another name, or a sentence on what dspark has instead."""

import json
import re
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from dspark.app import cli
from dspark.app.options import aliases, binding, command_line, ignored_options
from dspark.app.serving import endpoints
from dspark.errors import UserError
from dspark.startup import speculative
from dspark.startup.settings import HttpOptions, ModelOptions, ParallelismOptions, SpeculativeShorthands
from tests.dspark.app.offered import walk

ROOT = typer.main.get_command(cli.app)


def parsed(name, *words):
    parent = typer.Context(ROOT, help_option_names=["--help", "-h"])
    return ROOT.commands[name].make_context(name, list(words), parent).params


def refusal(*words):
    result = CliRunner().invoke(cli.app, words)
    assert result.exit_code == 2
    return " ".join(result.output.split())


@pytest.mark.parametrize(
    "words",
    [
        "--model m --max-model-len 4096 --max-num-seqs 3 -tp 2 --dtype bfloat16 --speculative-model d",
        "--model=m --max_model_len=4K --max_num_seqs 3 --tensor_parallel_size 2 --dtype=bf16 --drafter d",
        "-m m -c 4096 -np 3 -tp=2 --dtype bf16 -md d",
        "-hf m -c4096 --parallel 3 -tp2 --dtype bf16 --model-draft d",
    ],
)
@pytest.mark.parametrize("name", command_line.MODEL_COMMANDS)
def test_other_names_mean_our_options(name, words):
    ours = "--target m --max-context 4096 --slots 3 --tp 2 --dtype bf16 --drafter d"
    assert parsed(name, *words.split()) == parsed(name, *ours.split())


def test_other_names_in_a_config_file(tmp_path):
    (tmp_path / "c").write_text("model: m\nmax-model-len: 8k\nmax_num_seqs: 3\ntp: 2\ndtype: float32\napi-key: k")
    words = "--target m --max-context 8000 --slots 3 --tp 2 --dtype fp32 --api-key k"
    ours = parsed("serve", *words.split())
    assert parsed("serve", "--config", str(tmp_path / "c")) | {"config": None} == ours


@pytest.mark.parametrize("name", ["serve", "spark"])
def test_sampling_defaults_in_a_config_file_yield_to_the_command_line(tmp_path, name):
    (tmp_path / "c").write_text("temp: 0.6\ntop_p: 0.9\nn-predict: 7")
    options = parsed(name, "--config", str(tmp_path / "c"), "--temp", "0")
    assert (options["temperature"], options["top_p"], options["max_tokens"]) == (0, 0.9, 7)


def test_values_and_a_commands_own_short_options_are_left_alone():
    assert list(parsed("serve", "--served-model-name", "-m", "--min-priority", "-1")["served_model_name"]) == ["-m"]
    assert parsed("serve", "--", "-ngl")["model"] == "-ngl"
    assert parsed("logs", "-fn5", "-c", "mine") == parsed("logs", "--follow", "--tail", "5", "--cluster", "mine")


@pytest.mark.parametrize("word", ["auto", "0", "-1"])
def test_the_words_for_the_models_own_context(word):
    assert parsed("serve", "-c", word) == parsed("serve")


@pytest.mark.parametrize(
    "words",
    [
        "run-batch -i a -i b -o out",
        "run-batch -ia --input_file=b -o out",
        "chat --prompt a --prompt b",
        "train --prompts a --prompts b",
        "bench spec --requests a --requests b",
    ],
)
def test_a_second_input_does_not_replace_the_first(words):
    assert "only once" in refusal(*words.split())


def test_the_last_of_a_repeated_setting_wins():
    assert parsed("serve", "--port", "1", "--port", "2")["port"] == 2
    bench_spec = ROOT.commands["bench"].commands["spec"]
    assert bench_spec.make_context("spec", ["--prompts", "1", "--prompts", "2"]).params["prompts"] == 2


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("serve -ot exps=CPU", "-ot: .*--n-cpu-moe"),
        ("serve -mg 1", "-mg: --device cuda:1"),
        ("spark -ngld 9", "belongs to `dspark serve` and `dspark worker`"),
        ("spark -dp 2", "belongs to `dspark serve`"),
        ("serve --revision v2", "hf download"),
        ("serve --enable-lora", "no adapters"),
        ("serve --lora a.gguf", "a-lora-adapter"),
        ("serve --context-shift", "No such option"),
        ("serve --load-format dummy", "those of --target"),
        ("serve --ssl-keyfile key.pem", "plain HTTP"),
        ("serve --seed --api-key=hush", "'--seed' requires an argument"),
        ("ls --jinja", "No such option"),
        ("serve --hf-token=hush", "HF_TOKEN"),
        ("serve --models-preset models.ini", "--config"),
        ("serve --no-models-autoload", "always loads"),
        ("serve --models-memory-margin 1024", "--models-max"),
        ("serve --speculative-config.method ngram", "one JSON object"),
        ("serve --temp 3", "Invalid value for .--temperature"),
        ("serve --top-p nan", "Invalid value for .--top-p"),
        ("serve --dry-multiplier 0.8", "each request"),
        ("worker --temp 1", "belongs to `dspark serve`"),
        ("serve -c 1.5", "8192 or 8K"),
        ("serve --listen a", "belongs to `dspark worker`"),
        ("worker --port 1", "--listen"),
        ("serve --max-modle-len 1", "did you mean --max-context"),
        ("serve --mode x", "did you mean --target"),
        ("serve --nonsense", "--nonsense: see --help-all"),
        ("doctor --jsn", "did you mean --json"),
    ],
)
def test_what_has_no_meaning_here_gets_a_sentence(words, said):
    shown = refusal(*words.split())
    assert re.search(said, shown), shown
    assert "hush" not in shown


@pytest.mark.parametrize(
    "words",
    [
        "--trust-remote-code",
        "--mem_fraction_static=0.9",
        "--mem-fraction-static 0.9",
        "--no-enable-chunked-prefill",
        "--no-context-shift",
        "--dtype half",
        "--seed -1",
        "-np -1",
        "-n -1",
        "--n-predict -1",
        "-pp 1",
        "-O3",
        "-cc.mode 3",
        "--jinja --jinja",
    ],
)
@pytest.mark.parametrize("name", command_line.MODEL_COMMANDS)
def test_a_harmless_option_gets_one_warning_and_changes_nothing_else(name, words, capfd):
    assert parsed(name, *words.split(), "model", "-c", "512") == parsed(name, "model", "-c", "512")
    (warning,) = capfd.readouterr().err.splitlines()
    assert re.match(f"warning: {words[:2]}.* is ignored: .", warning)


@pytest.mark.parametrize("words", ["--gpu_memory_utilization=0.5", "--gpu-memory-utilization 0.5"])
def test_a_server_reads_the_share_of_the_gpu_and_a_worker_ignores_it(words, capfd):
    for name in ("serve", "spark"):
        assert parsed(name, *words.split())["gpu_memory_utilization"] == 0.5
    assert parsed("worker", *words.split(), "model") == parsed("worker", "model")
    (warning,) = capfd.readouterr().err.splitlines()
    assert warning.startswith("warning: --gpu-memory-utilization is ignored: only a server")


def test_harmless_keys_of_a_config_file_get_one_warning_each(tmp_path, capfd):
    lines = [
        "enforce_eager: true",
        "dtype: half",
        "compilation-config: {mode: 3}",
        "enable-lora: no",
        "tb: 4",
        "c: 512",
    ]
    (tmp_path / "c").write_text("\n".join(lines))
    words = ["serve", "--config", str(tmp_path / "c"), "--enforce-eager"]
    assert parsed(*words) | {"config": None} == parsed("serve", "-c", "512")
    parsed(*words, "--background-folder", "folder")  # the child of `serve -d`, whose log the parent shows
    warned = [line.split()[1] for line in capfd.readouterr().err.splitlines()]
    assert warned == ["--enforce-eager", "--dtype", "--compilation-config", "--enable-lora", "-tb"]


def test_the_short_names_of_vllm_s_speculative_config():
    options = parsed("serve", "--spec-model", "d", "--spec-tokens", "3", "--spec-method", "draft_model")
    merged = SpeculativeShorthands(
        options["drafter"], options["num_speculative_tokens"], options["spec_method"]
    ).merge_into("{}")
    assert json.loads(merged) == {"method": "draft_model", "model": "d", "num_speculative_tokens": 3}


def test_every_alias_is_recorded_and_keeps_its_meaning():
    _comment, *lines = Path(__file__).with_name("released_aliases.txt").read_text().splitlines()
    recorded = {option: set(names) for option, *names in map(str.split, lines)}
    assert {option: set(names) for option, names in aliases.ALIASES_BY_FLAG.items()} == recorded


def test_sentences_name_options_that_exist_and_hide_none():
    offered = {flag for name in command_line.MODEL_COMMANDS for flag in command_line.options_of(ROOT.commands[name])}
    sentences = [*aliases.HINT_BY_FLAG.values(), *(group.reason for group in ignored_options.GROUPS)]
    named = {flag for text in sentences for flag in re.findall(r"--[a-z-]+", re.sub("`.*?`", "", text))}
    assert named - offered == set()
    assert [flag for flag in aliases.HINT_BY_FLAG if aliases.canonical_flag(flag, offered)] == []
    assert [flag for flag in offered if aliases.reason_to_ignore(flag, "true")] == []
    everywhere = {flag for _, command in walk(ROOT) for flag in command_line.options_of(command)}
    assert aliases.ALIASES_BY_FLAG.keys() - everywhere == set()


@pytest.mark.parametrize("path", [(), ("serve",), ("bench", "spec"), ("launch",)])
def test_h_is_help(path):
    short, long = (CliRunner().invoke(cli.app, [*path, flag]) for flag in ("-h", "--help"))
    assert (short.exit_code, short.output) == (0, long.output)
    assert path != ("serve",) or "[also: --max-model-len," in " ".join(short.output.split())


@pytest.mark.parametrize(
    ("content", "said"),
    [
        ("cpu-offload-gb: 4", "line 1: .*--n-gpu-layers"),
        ("zzz: 1", "use .*target, .*max-context, .*access-log"),
    ],
)
def test_a_config_file_gets_the_same_sentences_and_the_whole_list(tmp_path, content, said):
    (tmp_path / "c").write_text(content)
    with pytest.raises(UserError, match=said):
        parsed("serve", "--config", str(tmp_path / "c"))


def test_shorthands_join_the_json_and_never_overrule_it():
    assert json.loads(SpeculativeShorthands("d", 0).merge_into('{"method": "draft_model", "model": "d"}')) == {
        "method": "draft_model",
        "model": "d",
        "num_speculative_tokens": 0,
    }
    with pytest.raises(UserError, match="--drafter d: --speculative-config has model e"):
        SpeculativeShorthands("d").merge_into('{"model": "e"}')


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('{"method": "eagle", "model": "m"}', "`dspark train` makes a DSpark drafter: use .*dspark, .*ngram"),
        ('{"draft_tensor_parallel_size": 1}', "use method, model, num_speculative_tokens, "),
    ],
)
def test_methods_and_fields_of_vllm_that_we_lack(text, said):
    with pytest.raises(UserError, match=said):
        speculative.parse(text)


@pytest.mark.parametrize("key", ["", " ", "sha256:hush"])
def test_an_api_key_that_guards_nothing_is_refused(key):
    with pytest.raises(UserError, match=r"^--api-key: (?!.*hush)"):
        endpoints.open_endpoint(HttpOptions(port=0, api_key=[key]))


@pytest.mark.parametrize(
    "group", [ParallelismOptions(tensor_parallel_size=2), ModelOptions("model")], ids=["ranks", "model"]
)
def test_a_child_process_is_not_warned_of_defaults_that_its_parent_has_spelled_out(group, capfd):
    parsed("spark", *binding.arguments(group), "--target", "model")
    assert capfd.readouterr().err == ""


def test_a_child_process_gets_its_pipeline_stages():
    words = binding.arguments(ParallelismOptions(pipeline_parallel_size=2))
    assert parsed("spark", "model", *words)["pipeline_parallel_size"] == 2
