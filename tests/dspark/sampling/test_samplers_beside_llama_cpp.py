"""DRY, XTC, top_n_sigma and the repeat penalty, from a request's fields on, against llama.cpp's own samplers."""

import ctypes
import random
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest

from dspark import native
from dspark.models.engines.llama_cpp import library
from dspark.models.engines.llama_cpp.library.binding import load_api
from dspark.models.engines.llama_cpp.tokenizer import LlamaCppTokenizer
from dspark.sampling.apportionment import softmax64
from dspark.sampling.processors import target_row
from dspark.sampling.tickets import TOTAL
from dspark_spark.engine.api import GenerateRequest
from dspark_spark.engine.sequence import make_initial_edits, sampling_policy
from dspark_spark.requests.defaults import SamplingDefaults
from dspark_spark.requests.generation_fields import GenerationFields
from dspark_spark.requests.sampling_parameters import sampling_params
from tests.support.tiny_gguf import write_gguf

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp")]
CANDIDATE = np.dtype([("id", np.int32), ("logit", np.float32), ("p", np.float32)])


@pytest.fixture(scope="module")
def vocabulary(tmp_path_factory, with_llama_cpp):
    return library.LlamaVocabulary(Path(write_gguf(tmp_path_factory.mktemp("samplers") / "tiny.gguf")))


def read_fields(tokenizer, **fields):
    return sampling_params(GenerationFields(**fields), tokenizer, SamplingDefaults(), 16)


def apply_samplers(samplers, logits):
    """Return the logits that llama.cpp's samplers leave."""
    api = load_api()
    candidates = np.zeros(logits.size, CANDIDATE)
    candidates["id"] = range(logits.size)
    candidates["logit"] = logits
    array = api.llama_token_data_array(candidates.ctypes.data_as(api.llama_token_data_p), logits.size, -1, False)
    for sampler in samplers:
        api.llama_sampler_apply(sampler, ctypes.byref(array))
    left = np.frombuffer(ctypes.string_at(array.data, array.size * CANDIDATE.itemsize), CANDIDATE)
    row = np.full_like(logits, -np.inf)
    row[left["id"]] = left["logit"]
    return row


@pytest.mark.expensive
def test_the_penalties_are_the_same_at_every_position(vocabulary):
    api = load_api()
    tokenizer = LlamaCppTokenizer(vocabulary)
    logits = np.random.default_rng(0).standard_normal(vocabulary.size).astype(np.float32)
    penalised_rows = 0
    for seed in range(80):
        dice = random.Random(seed)
        dry = {
            "dry_multiplier": dice.choice([0.8, 3.0, -0.5]),
            "dry_base": dice.choice([1.0, 1.25, 1.75]),
            "dry_allowed_length": dice.randrange(4),
            "dry_penalty_last_n": dice.choice([1, 4, 9, 30, 500]),
        }
        breakers = dice.sample(["\n", "h", "e1", "12", "2", "121", "x1212", "im_end"], dice.randrange(4))
        last_n = dice.choice([0, 2, 64])
        params = read_fields(tokenizer, **dry, dry_sequence_breakers=breakers, repeat_penalty=1.5, repeat_last_n=last_n)
        texts = (ctypes.c_char_p * len(breakers))(*map(str.encode, breakers))
        samplers = [
            api.llama_sampler_init_penalties(vocabulary.size, last_n, 1.5, 0, 0),
            api.llama_sampler_init_dry(vocabulary._handle, *dry.values(), texts, len(breakers)),
        ]
        words = dice.sample(["1", "12", "x", " the", "\n", "<|im_end|>", "7" * 25], 3)
        tokens = tokenizer.encode("".join(dice.choices(words, k=60)))[:80]
        prompt_length = dice.randrange(1, 30)
        state = make_initial_edits(GenerateRequest("", tuple(tokens[:prompt_length]), params), (), vocabulary.size)
        for count, token in enumerate(tokens):
            if count >= prompt_length:
                assert np.allclose(state.edit(logits), apply_samplers(samplers, logits), atol=1e-5), (seed, count)
                penalised_rows += min(1, state.dry.penalties[0].size)
                state = state.after(token)
            for sampler in samplers:
                api.llama_sampler_accept(sampler, token)
    assert penalised_rows > 500


@pytest.mark.parametrize("path", ["native", "numpy"])
def test_the_filters_give_the_same_distribution(vocabulary, path):
    api = load_api()
    tokenizer = LlamaCppTokenizer(vocabulary)
    for seed in range(200):
        dice = random.Random(seed)
        logits = 3 * np.random.default_rng(seed).standard_normal(200).astype(np.float32)
        logits[: dice.choice([0, 150])] = -np.inf
        probability = dice.choice([0, 0.3, 1])
        fields = {
            "top_n_sigma": dice.choice([-1, 0, 0.5, 2]),
            "top_k": dice.choice([0, 5]),
            "min_p": dice.choice([0, 0.05]) if probability else 0,
            "xtc_threshold": dice.choice([0.01, 0.1, 0.5]),
            "temperature": dice.choice([0, 0.6, 1, 1.7]),
        }
        expected = np.zeros(logits.size)
        for coin, share in ((1, probability), (0, 1 - probability)):
            samplers = [
                api.llama_sampler_init_top_n_sigma(fields["top_n_sigma"]),
                api.llama_sampler_init_top_k(fields["top_k"]),
                api.llama_sampler_init_min_p(fields["min_p"], 0),
                api.llama_sampler_init_xtc(coin, fields["xtc_threshold"], 0, seed),
                api.llama_sampler_init_temp(fields["temperature"]),
            ]
            expected += share * softmax64(apply_samplers(samplers, logits))
        policy = sampling_policy(read_fields(tokenizer, xtc_probability=probability, **fields))
        with native.using(native.LibraryChoice(None, "a test")) if path == "numpy" else nullcontext():
            assert np.allclose(target_row(logits, policy) / TOTAL, expected, rtol=1e-4, atol=1e-15), seed
