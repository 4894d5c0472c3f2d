"""Published weights against transformers. They are downloaded by name: 10 GB, and 15 GB of memory for the largest."""

import pytest
import torch
import transformers

from dspark.models.segments import Segment
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target
from dspark.training.held_out import PROMPT_SETS

MODELS = ("ibm-granite/granite-4.0-350m", "ibm-granite/granite-3.1-1b-a400m-instruct", "HuggingFaceTB/SmolLM3-3B")
TOKENS = 24


def greedy_texts(name):
    """Return the tokens of each prompt and of its greedy answer."""
    source = open_target(name)
    tokenizer, texts = source.tokenizer(), []
    model, _ = load_for_serving(source, device="cpu", dtype="fp32", max_positions=1024)
    cache = model.new_cache(1, 1024)
    for prompt in PROMPT_SETS["people"][:3]:
        new = ids = tokenizer.encode(tokenizer.apply_chat_template([{"role": "user", "content": prompt}]))
        text = []
        for _ in range(TOKENS):
            found = model.forward(cache, [Segment(0, len(text), new)], logit_rows=[len(new) - 1])
            text, new = text + new, [int(found.logits[0].argmax())]
        texts.append((prompt, ids, (text + new)[len(ids) :]))
    return texts


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_greedy_tokens_in_fp32_are_those_of_transformers(name):
    texts = greedy_texts(name)
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    reference = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    for prompt, ids, answer in texts:
        chat = [{"role": "user", "content": prompt}]
        assert ids == tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_dict=False)
        with torch.inference_mode():
            logits = reference(torch.tensor([ids + answer[:-1]]), logits_to_keep=TOKENS).logits[0]
        assert logits.argmax(1).tolist() == answer
