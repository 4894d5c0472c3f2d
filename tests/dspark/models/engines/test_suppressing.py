"""`suppress_tokens` hold on every path, and give what a request gets that bans the same tokens."""

import json
import shutil
from contextlib import nullcontext
from copy import replace

import numpy as np
import pytest

from dspark.app.serving import model_setup
from dspark.models.config import ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import LLAMA, ModelEngineOptions
from dspark.models.segments import Segment
from dspark.sampling.guidance import GrammarCompiler, GrammarSpec
from dspark.sampling.logprobs import LOWEST
from dspark.startup.settings import ModelOptions
from dspark.targets.source import open_target
from dspark_spark.ranks import group_target
from tests.dspark.models.gguf_files import write_gguf
from tests.dspark.parallel.hard_requests import ODD_THEN_EVEN, PENALTIES
from tests.dspark.parallel.threads import leading
from tests.lab.fake_cuda import FakeCuda
from tests.support.rig import build_rig, load_parts

REQUESTS = [
    {},
    {"logprobs": 20},
    {"speculate": False},
    {"temperature": 0.3},
    {"temperature": 0.2, "top_k": 5, "lane": "match", **PENALTIES, "bad_words": ()},
    {"grammar": ODD_THEN_EVEN},
]


def answers(parts, **more):
    rig = build_rig(parts, deadline_ms=600_000)
    readers = [rig.ask(range(n, 250, 30), seed=n, max_tokens=8, **fields | more) for n, fields in enumerate(REQUESTS)]
    rig.finish(*readers)
    return readers


def with_config(pair, folder, suppressed):
    shutil.copytree(pair.target, folder)
    (folder / "generation_config.json").write_text(json.dumps({"suppress_tokens": suppressed}))
    return open_target(str(folder))


def load(source, positions=512, share=None, **options):
    return register.choose(source, ModelEngineOptions(role="verifier", threads=1, **options)).load(positions, share)


@pytest.fixture(scope="module")
def parts(packed_pair):
    return load_parts(packed_pair.target, packed_pair.drafter)


@pytest.fixture(scope="module")
def favourites(parts):
    """Every other token of each answer, so that drafts have them too."""
    return sorted({token for reader in answers(parts) for token in reader.ids[::2]})


@pytest.fixture(scope="module")
def source(packed_pair, favourites, tmp_path_factory):
    return with_config(packed_pair, tmp_path_factory.mktemp("suppress") / "model", [*favourites, 10**6])


@pytest.fixture(scope="module")
def wanted(parts, favourites):
    return [reader.ids for reader in answers(parts, bad_words=tuple((token,) for token in favourites))]


def check(parts, model, favourites, wanted):
    readers = answers(replace(parts, model=model))
    assert [reader.ids for reader in readers] == wanted
    assert [len(ids) for ids in wanted] == [8] * len(REQUESTS)
    scores = [score for delta in readers[1].deltas for score in delta.logprobs]
    assert [score.rank for score in scores] == [1] * 8
    assert not {token for score in scores for token, _ in score.top} & set(favourites)


@pytest.mark.parametrize(("engine", "device"), [("packed", "cpu"), ("torch", "cpu"), ("torch", "cuda")])
def test_on_one_rank(parts, source, favourites, wanted, engine, device):
    with FakeCuda(devices=1) if device == "cuda" else nullcontext():
        check(parts, load(source, engine=engine, device=device, dtype="fp32"), favourites, wanted)


@pytest.mark.expensive_except("vocabulary")
@pytest.mark.system
@pytest.mark.parametrize("sampler", ["vocabulary", "requests", "replicated"])
def test_on_two_ranks(parts, source, favourites, wanted, sampler):
    def share(positions, share):
        return load(source, positions, share, engine="torch", dtype="fp32", ranks=2)

    assert min(favourites) < source.config.vocab_size // 2 < max(favourites)
    with leading(2, lambda group: group_target.follow(group, source.config, sampler, share)) as group:
        check(parts, group_target.lead(group, source.config, sampler, share, 512), favourites, wanted)


@pytest.mark.parametrize("engine", ["packed", pytest.param(LLAMA, marks=pytest.mark.system)])
def test_a_gguf_names_them(tmp_path, request, engine):
    if engine == LLAMA:
        request.getfixturevalue("with_llama_cpp")
    write_gguf(tmp_path / "m.gguf", lambda writer: writer.add_array("tokenizer.ggml.suppress_tokens", [7, 200]))
    machine = ModelOptions(str(tmp_path / "m.gguf"), dtype="packed", threads=1, engine=engine.replace("packed", "auto"))
    model = model_setup.describe(machine).engine.load(16)
    logits = model.forward(model.new_cache(1, 16), [Segment(0, 0, [1, 2, 3])]).logits
    assert np.argwhere(logits == -np.inf).tolist() == [[row, token] for row in range(3) for token in (7, 200)]


def test_a_grammar_cannot_force_one_and_a_prompt_scores_it_as_impossible(parts, packed_pair, tmp_path):
    tokens = parts.tokenizer.encode("1;2")
    grammar = GrammarCompiler(parts.tokenizer, 288).compile(GrammarSpec("regex", "1;2"))
    rig = build_rig(replace(parts, model=load(with_config(packed_pair, tmp_path / "m", tokens[1:2]), dtype="fp32")))
    reader = rig.answer([1, 2], grammar=grammar)
    assert (reader.ids, "suppress_tokens" in reader.last.error) == (tokens[:1], True)
    scores = rig.answer(tokens, prompt_logprobs=0, max_tokens=1).deltas[0].prompt_logprobs
    assert [score.logprob == LOWEST for score in scores] == [True, False]


def test_what_is_no_list_of_ids_is_refused(packed_pair, tmp_path):
    with pytest.raises(ModelConfigError, match=r"generation_config\.json: suppress_tokens is no list of token ids"):
        load(with_config(packed_pair, tmp_path / "m", ["<audio|>"]))
