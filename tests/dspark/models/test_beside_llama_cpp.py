"""Every family as a GGUF that llama.cpp's own converter has made, against llama.cpp's server on that file.

DSPARK_TEST_LLAMA_CPP names llama.cpp's sources, and DSPARK_TEST_LLAMA_SERVER the program. `-s` prints the errors.

Rounding can route a token to another expert where two scores are close, and its logits then move by a few percent.
llama.cpp takes Gemma's activation from a table in 16 bits, and rounds the activations that are multiplied with MXFP4
weights to 8 bits. It also rounds the ends of YaRN's ramp for gpt-oss, although the file says not to. dspark follows the
file and `transformers` there, so the comparison uses a model that is meant to be rounded.
"""

import json
import os
import re
import subprocess
import sys
import urllib.request
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
import tokenizers
import transformers

from dspark.app.serving.local_worker import free_port
from dspark.models.config import ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.families import gguf_advice
from dspark.models.segments import Segment
from dspark.random_models import tiny_hybrid
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target
from tests.dspark.drafters.blocks.outside_drafters import rewrite
from tests.dspark.models import llama_cpp_keys, tiny_qwen4
from tests.dspark.models.family_cases import CASES, WRAPPERS, YARN, in_mxfp4, random_model, wrapped_model
from tests.support.processes import wait_until

SOURCES, SERVER = (os.environ.get(f"DSPARK_TEST_LLAMA_{name}") for name in ("CPP", "SERVER"))
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not (SOURCES and SERVER), reason="llama.cpp is not named")]

PROMPT = [(37 * n * n + 11) % 256 for n in range(24)]
# The converter takes only tokenizers that it knows by their digest.
KNOWN_TOKENIZER = "HuggingFaceTB/SmolLM2-135M-Instruct"
# llama.cpp always has this limit, and rounds the ends of YaRN's ramp whatever the file says. dspark obeys the file.
GPT_OSS = {"swiglu_limit": 7.0, "rope_scaling": YARN | {"truncate": True}}
CONVERTED = {
    "granite": {"hidden_size": 128},
    "granite-experts": {"hidden_size": 128},
    "granite-shared": {"hidden_size": 128},
    "qwen2-experts": {"hidden_size": 128},
    "qwen3-experts": {},
    "qwen3.5": {},
    "qwen3.5-experts": {},
    "qwen3.5-head": {},
    "qwen3.5-experts-head": {},
    "gpt-oss": GPT_OSS,
    "gpt-oss-mxfp4": GPT_OSS,
    "gemma3": {"num_hidden_layers": 7},
    "mistral": {"sliding_window": None},
    "gemma4-small": {},
    "gemma4-unified": {},
    "gemma4-experts": {},
}


def gemma_tokenizer():
    pieces = ["<pad>", "<eos>", "<bos>", "<unk>", *(f"<0x{byte:02X}>" for byte in range(256)), "a", "b", "ab", "\u2581"]
    model = tokenizers.models.BPE({piece: n for n, piece in enumerate(pieces)}, [("a", "b")], byte_fallback=True)
    tokenizer = tokenizers.Tokenizer(model)
    replaced = tokenizers.decoders.Replace("\u2581", " ")
    tokenizer.decoder = tokenizers.decoders.Sequence([replaced, tokenizers.decoders.ByteFallback()])
    names = {f"{name}_token": f"<{name}>" for name in ("pad", "eos", "bos", "unk")}
    return transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, **names)


def converted(name, directory):
    tokenizer = gemma_tokenizer() if "gemma4" in name else transformers.AutoTokenizer.from_pretrained(KNOWN_TOKENIZER)
    sizes = {"vocab_size": len(tokenizer), "bos_token_id": 2, "eos_token_id": 1}
    sizes |= {"vocab_size_per_layer_input": len(tokenizer)} if name == "gemma4-small" else {}
    options = ["--no-mtp"] if "qwen3.5" in name else []
    if name.endswith("-head"):  # transformers writes none
        tiny_hybrid.write(directory, experts="experts" in name, linear_num_value_heads=6, **sizes)
        (directory / "tokenizer_config.json").unlink()
        options = ["--fuse-gate-up-exps", "--fuse-qkv"]
    else:
        case = CASES[name.removesuffix("-mxfp4")]
        case = case._replace(fields=case.fields | CONVERTED.get(name, {}) | sizes)
        model = wrapped_model(name, case) if name in WRAPPERS else random_model(case)
        in_mxfp4(model, directory) if "mxfp4" in name else model.save_pretrained(directory)
    tokenizer.save_pretrained(directory)
    if "qwen3.5" in name:  # for this type, transformers would take Qwen's split of texts, and the digest would change
        rewrite(directory, lambda config: {field: value for field, value in config.items() if field != "model_type"})
    return run_converter(directory, options)


def run_converter(directory, options):
    file = directory / "converted.gguf"
    command = [sys.executable, Path(SOURCES, "convert_hf_to_gguf.py"), directory, "--outtype", "f32", "--outfile", file]
    subprocess.run([*command, *options], check=True)
    return file


def ask(port, path, body=None):
    request = urllib.request.Request(f"http://127.0.0.1:{port}/{path}", body and json.dumps(body).encode())
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return json.load(response)
    except OSError:
        return None


def logits_of(path):
    model, _ = load_for_serving(open_target(str(path)), device="cpu", dtype="fp32", max_positions=32)
    return model.forward(model.new_cache(1, 32), [Segment(0, 0, PROMPT)]).logits.astype(np.float64)


@contextmanager
def llama_server(file):
    """Yield the port of a server that computes in fp32."""
    port = free_port()
    options = f"--host 127.0.0.1 --port {port} -c 256 -t 1 -fa off -ctk f32 -ctv f32".split()
    server = subprocess.Popen([SERVER, "-m", str(file), *options])
    try:
        wait_until(lambda: ask(port, "health"))
        yield port
    finally:
        server.kill()
        server.wait()


@pytest.mark.parametrize("name", CONVERTED)
def test_log_probabilities_are_those_of_llama_cpp(name, tmp_path):
    file = converted(name, tmp_path)
    with llama_server(file) as port:
        asked = {"n_predict": 1, "temperature": 0, "n_probs": 20, "cache_prompt": False}
        answers = [ask(port, "completion", {"prompt": PROMPT[:end], **asked}) for end in range(1, len(PROMPT) + 1)]
    logits = logits_of(file)
    if "qwen3.5" in name:  # the converter reorders its value heads
        np.testing.assert_allclose(logits, logits_of(tmp_path), atol=1e-4)
    ours = logits - np.log(np.exp(logits).sum(1, keepdims=True))
    errors = [
        max(abs(row[entry["id"]] - entry["logprob"]) for entry in answer["completion_probabilities"][0]["top_logprobs"])
        for row, answer in zip(ours, answers, strict=True)
        if answer and answer.get("completion_probabilities")  # it gives none for half a character
    ]
    error = np.median(errors) / np.abs(logits).max()
    print(f"\n{name}: {len(errors)} positions, median {error:.1e}, largest {max(errors) / np.abs(logits).max():.1e}")
    assert len(errors) >= 8
    assert error < (2e-2 if "mxfp4" in name else 2e-3)  # beside MXFP4 it rounds activations to 8 bits


def test_a_converted_muse_glimmer_gives_the_logits_of_its_checkpoint(tmp_path):
    """`test_muse_glimmer.py` compares such a file with llama.cpp's own logits."""
    np.testing.assert_allclose(logits_of(converted("muse-glimmer", tmp_path)), logits_of(tmp_path), atol=1e-4)


def test_the_vocabulary_of_qwen_3_5_cuts_texts_as_published():
    """llama.cpp keeps the vocabulary, some texts, and the ids that the published tokenizer gives them."""
    file = Path(SOURCES, "models", "ggml-vocab-qwen35.gguf")
    texts = Path(f"{file}.inp").read_bytes().decode().split("\n__ggml_vocab_test__\n")[:-1]
    wanted = [list(map(int, line.split())) for line in Path(f"{file}.out").read_text().splitlines()]
    assert len(wanted) > 40
    assert list(map(open_target(str(file)).tokenizer().encode, texts)) == wanted


def converted_qwen4(directory, variant, **config_changes):
    """Convert the tiny Qwen4. The converter knows only the class of Qwen3.8-Flash-Next."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(KNOWN_TOKENIZER)
    # llama.cpp always renormalises the experts' weights, and needs n-gram embeddings as wide as a stream.
    sizes = {"vocab_size": len(tokenizer), "norm_topk_prob": True, "ple_embed_dim": None}
    tiny_qwen4.random_model(variant, **sizes).save_pretrained(directory)
    tokenizer.save_pretrained(directory)
    published = {"architectures": ["Qwen4ExpForCausalLM"], "layer_types": tiny_qwen4.SIZES["layer_types"]}
    rewrite(directory, lambda config: config | published | config_changes)
    return run_converter(directory, ["--no-mtp"])


@pytest.mark.parametrize("variant", ["experts", "no-table", "flash-next"])
def test_qwen4_gives_the_tokens_of_llama_cpp_where_attention_drops_blocks(variant, tmp_path):
    file = converted_qwen4(tmp_path, variant, model_type="read_as_written")
    with llama_server(file) as port:
        asked = {"prompt": tiny_qwen4.TOKENS, "n_predict": 24, "temperature": 0, "return_tokens": True}
        tokens = ask(port, "completion", asked)["tokens"]
    assert len(tokens) == 24
    text = tiny_qwen4.TOKENS + tokens
    for engine in "torch", "packed":
        model = register.choose(open_target(str(file)), ModelEngineOptions(engine=engine, dtype="fp32")).load(256)
        cache = model.new_cache(1, 256)
        cuts = [0, *range(len(tiny_qwen4.TOKENS), len(text))]
        segments = [Segment(0, start, text[start:end]) for start, end in pairwise(cuts)]
        assert [model.forward(cache, [segment]).logits[-1].argmax() for segment in segments] == tokens, engine


def test_the_file_that_the_converter_writes_for_a_qwen4_that_transformers_knows_is_refused(tmp_path):
    with pytest.raises(ModelConfigError, match="compress_ratios is 0"):
        open_target(str(converted_qwen4(tmp_path, "experts")))


def test_the_advice_on_a_refused_checkpoint_names_the_text_generators_that_the_converter_knows():
    source = Path(SOURCES, "conversion", "__init__.py").read_text()
    text_models = source[source.index("TEXT_MODEL_MAP") : source.index("MMPROJ_MODEL_MAP")]
    names = re.findall(r'"(\w+)(?:ForCausalLM|ForConditionalGeneration|LMHeadModel)":', text_models)
    generates_no_text_alone = re.compile("T5|TTS|Music|YuE|Assistant|Eagle")
    assert {name for name in names if not generates_no_text_alone.search(name)} == gguf_advice.CONVERTIBLE


def test_the_recorded_metadata_keys_are_those_of_the_sources():
    assert llama_cpp_keys.find_keys(SOURCES) == json.loads(llama_cpp_keys.RECORD.read_text())
