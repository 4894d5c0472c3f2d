"""Every family of the packed engine gets a new drafter, which drafts as a checkpoint and as a GGUF.

`-s` prints the counts of accepted drafts.
"""

import json
from copy import replace

import numpy as np
import pytest

from dspark.drafters.blocks import drafter_config
from dspark.models import families
from dspark.random_models.tiny_pair import write_target
from dspark.training import run
from dspark.training.dataset import Corpus
from tests.dspark.drafters.on_llama_cpp.served import agreement
from tests.dspark.models import tiny_qwen4
from tests.dspark.models.family_cases import CASES, random_model
from tests.dspark.training.conftest import no_head
from tests.dspark.training.serving import served_with
from tests.dspark.training.tiny_run import options_for

pytestmark = pytest.mark.system

COPIED = "the target's last layers"
RANDOM = "random layers"
MODELS = {
    "llama3": ("LlamaForCausalLM", COPIED),
    "mistral-window": ("MistralForCausalLM", COPIED),
    "qwen2": ("Qwen2ForCausalLM", COPIED),
    "qwen3-yarn": ("Qwen3ForCausalLM", COPIED),
    "qwen2-experts": ("Qwen2MoeForCausalLM", RANDOM),
    "qwen3-experts": ("Qwen3MoeForCausalLM", RANDOM),
    "qwen3.5": ("Qwen3_5ForCausalLM", RANDOM),
    "qwen3.5-experts": ("Qwen3_5MoeForCausalLM", RANDOM),
    "qwen4-dense": ("Qwen4ForCausalLM", RANDOM),
    "qwen4-experts": ("Qwen4MoeForCausalLM", RANDOM),
    "smollm3": ("SmolLM3ForCausalLM", COPIED),
    "gemma3": ("Gemma3ForCausalLM", COPIED),
    "gemma4-small": ("Gemma4ForCausalLM", RANDOM),
    "gemma4-experts": ("Gemma4ForCausalLM", RANDOM),
    "phi3-window": ("Phi3ForCausalLM", COPIED),
    "granite": ("GraniteForCausalLM", COPIED),
    "granite-experts": ("GraniteForCausalLM", RANDOM),
    "gpt-oss": ("GptOssForCausalLM", RANDOM),
    "muse-glimmer": ("MuseGlimmerForConditionalGeneration", COPIED),
}
"""The family of each tiny model, and what its drafter starts from."""
PROMPT_COUNT = 12
ANSWER_TOKENS = 8


def write_model(name, folder):
    write_target(folder)  # for its tokenizer
    if name.startswith("qwen4-"):
        tiny_qwen4.random_model(name.removeprefix("qwen4-")).save_pretrained(folder)
    else:
        random_model(CASES[name]).save_pretrained(folder)
    return folder


def prompts_from_corpus(run_folder):
    """Return beginnings of a text of the training, since seconds of it do not teach a random model's other texts."""
    taps = drafter_config.read(run_folder / "checkpoint").target_layer_ids
    corpus = Corpus(run_folder / "corpus", taps, no_head)
    longest = max(corpus.training, key=lambda conversation: conversation.positions - conversation.answer_start)
    ends = np.linspace(longest.answer_start, longest.positions - ANSWER_TOKENS, PROMPT_COUNT, dtype=int)
    return [longest.tokens[:end].tolist() for end in ends]


def count_accepted(answers):
    return sum(answer.last.stats.accepted for answer in answers)


def test_every_family_has_a_model():
    assert {family for family, _ in MODELS.values()} == {family.architecture for family in families.FAMILIES}


@pytest.mark.expensive_except("qwen3.5-experts", "granite-experts", "muse-glimmer")
@pytest.mark.parametrize("name", MODELS)
def test_a_new_drafter_and_its_gguf_have_drafts_accepted(name, tmp_path, monkeypatch):
    monkeypatch.setattr(run, "write_report", lambda path, *_: path)  # its plots take as long as the training
    family, origin = MODELS[name]
    target = write_model(name, tmp_path / "target")
    assert families.of_directory(json.loads((target / "config.json").read_text())).architecture == family
    options = replace(options_for(target, tmp_path / "run"), taps="", rank=32, draft_vocab=250, phrases=False)
    options = replace(options, tokens=600, blocks=20 * 320, greedy_share=1.0, learning_rate=5e-3, rows=4)
    run.train(replace(options, export=tmp_path / "drafter.gguf"))
    checkpoint = options.output / "checkpoint"
    assert f"| started from | {origin}" in (checkpoint / "README.md").read_text()

    prompts = prompts_from_corpus(options.output)
    with served_with(target, checkpoint) as server:
        drafted = server.answers(*prompts, tokens=ANSWER_TOKENS)
        plain = server.answers(*prompts, tokens=ANSWER_TOKENS, speculate=False, salt="no cached prefix")
    with served_with(target, tmp_path / "drafter.gguf") as server:
        from_gguf = server.answers(*prompts, tokens=ANSWER_TOKENS)
    equal_rounds, common_rounds = agreement([one.rounds for one in drafted], [one.rounds for one in from_gguf])
    print(
        f"\n{name}: drafts accepted in {PROMPT_COUNT * ANSWER_TOKENS} tokens: {count_accepted(drafted)}, and from the "
        f"GGUF {count_accepted(from_gguf)}; {equal_rounds} of {common_rounds} rounds have equal drafts"
    )
    assert count_accepted(plain) == 0
    for answers in (drafted, from_gguf):
        assert [answer.tokens for answer in answers] == [answer.tokens for answer in plain]
        assert count_accepted(answers) >= 8  # chance gives less than one
    assert equal_rounds >= 0.8 * common_rounds
