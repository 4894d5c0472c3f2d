"""An MTP head's shortlist follows the language of its request's text, as far as that pays for the model's sizes."""

from copy import replace

import numpy as np
import pytest

from dspark.app.doctor.drafted_rounds import GREEDY
from dspark.drafters.kind import DraftChain
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.mtp.round_cost import estimate_logit_cost
from dspark.drafters.small_model.shortlist import DEFAULT_LEADING_IDS, LANGUAGE_TOKENS, RECENT_TOKENS, Shortlists
from dspark.models.config import MoeConfig
from dspark.random_models import tiny_hybrid
from tests.dspark.drafters.mtp.heads import load

VOCAB_SIZE = 248_320
COST_AT_4B = 1.6e-6
"""What one id costs a round of Qwen3.5-4B."""
COMMON = range(256, 1024)
FREQUENT = range(1024, DEFAULT_LEADING_IDS)
RARE = range(DEFAULT_LEADING_IDS, 95_000)
CHINESE_IDS = range(96_000, 148_000)
EUROPEAN_IDS = range(150_000, 240_000)
# The share of each range of ids in real texts, with Qwen3.5's tokenizer.
ENGLISH = {range(256): 0.13, COMMON: 0.33, FREQUENT: 0.46, RARE: 0.08}
CHINESE = {range(256): 0.1, FREQUENT: 0.12, CHINESE_IDS: 0.78}
GERMAN = {range(256): 0.11, COMMON: 0.11, FREQUENT: 0.42, RARE: 0.18, EUROPEAN_IDS: 0.18}


def write_text(language, length, seed=0):
    random = np.random.default_rng(seed)
    ranges = list(language)
    chosen = random.choice(len(ranges), length, p=list(language.values()))
    return [int(random.integers(ranges[index].start, ranges[index].stop)) for index in chosen]


def ids_after(text, logit_cost=COST_AT_4B):
    lists = Shortlists(VOCAB_SIZE, None, logit_cost=logit_cost)
    return lists.choose(text[-RECENT_TOKENS:], lists.minimal).ids


def missing_share(prompt, answer, logit_cost=COST_AT_4B):
    missing = 0
    for start in range(0, len(answer), 4):
        ids = ids_after(prompt + answer[:start], logit_cost)
        missing += sum(token not in ids for token in answer[start : start + 4])
    return missing / len(answer)


@pytest.mark.parametrize("language", [CHINESE, GERMAN])
@pytest.mark.parametrize("question_tokens", [0, 12])
def test_an_answer_in_another_language_can_be_drafted_after_an_english_prompt(language, question_tokens):
    prompt = write_text(ENGLISH, 600) + write_text(language, question_tokens, seed=1)
    answer = write_text(language, 300, seed=2)
    assert missing_share(prompt, answer) < 0.04
    assert missing_share(prompt, answer, logit_cost=None) > 0.1


def test_english_keeps_its_list_and_so_does_code_that_repeats_rare_names():
    text = write_text(ENGLISH, 1500)
    sizes = [[len(ids_after(text[:end], cost)) for cost in (COST_AT_4B, None)] for end in range(0, 1500, 15)]
    now, with_used_pages_only = np.mean(sizes, axis=0)
    assert (now - with_used_pages_only) * COST_AT_4B < 0.01
    code = text[:100] + [40_000, 11, 60_000, COMMON.start] * 30
    assert np.array_equal(ids_after(code), ids_after(code, None))


def test_chinese_does_not_pay_for_other_languages_unless_the_target_is_large():
    text = write_text(ENGLISH, 100) + write_text(CHINESE, LANGUAGE_TOKENS)
    assert np.isin(CHINESE_IDS, ids_after(text)).mean() > 0.95
    assert np.isin(EUROPEAN_IDS, ids_after(text)).mean() < 0.15
    assert len(ids_after(text, COST_AT_4B / 10)) == VOCAB_SIZE


def test_a_chat_that_returns_to_english_returns_to_its_list():
    chat = write_text(ENGLISH, 200) + write_text(GERMAN, 200)
    assert len(ids_after(chat)) > 1.5 * len(ids_after(chat, None))
    chat += write_text(ENGLISH, LANGUAGE_TOKENS, seed=1)
    assert np.array_equal(ids_after(chat), ids_after(chat, None))


def test_an_id_costs_less_beside_more_layers_and_counts_only_the_experts_that_are_read(dense):
    head = replace(mtp.sizes(dense), vocab_size=VOCAB_SIZE, hidden_size=2560, intermediate_size=13_000)
    assert estimate_logit_cost(head, 32, 3) == pytest.approx(COST_AT_4B, rel=0.15)
    assert estimate_logit_cost(head, 64, 3) < 0.6 * estimate_logit_cost(head, 32, 3)
    few, many = (replace(head, intermediate_size=512, experts=MoeConfig(count, 8, 512)) for count in (256, 1024))
    assert estimate_logit_cost(many, 40, 3) == pytest.approx(estimate_logit_cost(few, 40, 3), rel=0.1)


@pytest.fixture(scope="module")
def with_large_vocabulary(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        write_tokenizer = tiny_hybrid._write_tokenizer
        patch.setattr(tiny_hybrid, "_write_tokenizer", lambda directory, _: write_tokenizer(directory, 288))
        return tiny_hybrid.write(tmp_path_factory.mktemp("large"), vocab_size=66_000)


@pytest.mark.parametrize("engine", ["auto", "torch"])
def test_a_prompt_counts_also_if_it_was_cached_and_not_for_another_request(with_large_vocabulary, engine):
    drafter = load(with_large_vocabulary, engine=engine)
    taps = np.zeros((20, 64), np.uint16)
    foreign = [5, *range(40_000, 52_000, 2000), *[5] * 13]

    def first_outputs(*slots):
        chains = [DraftChain(slot, 3, GREEDY, [7]) for slot in slots]
        drafter.begin(chains)
        return [(output.ids, output.logits.copy()) for output in drafter.next_logits(chains)]

    for slot, text in enumerate((foreign, [5] * 20)):
        drafter.open(slot, "scope")
        drafter.add_taps(slot, 0, taps)
        drafter.add_tokens(slot, 0, text)
    (ids, logits), (english_ids, _) = first_outputs(0, 1)
    assert np.isin(range(40_000, 52_000), ids).all()
    assert not np.isin(range(DEFAULT_LEADING_IDS, 60_000), english_ids).any()

    drafter.open(2, "scope")
    drafter.add_taps(2, 0, taps[:16, :0])
    drafter.add_tokens(2, 0, foreign)
    drafter.add_taps(2, 16, taps[16:])
    ((cached_ids, cached_logits),) = first_outputs(2)
    assert np.array_equal(cached_ids, ids)
    np.testing.assert_allclose(cached_logits, logits, atol=1e-3)
