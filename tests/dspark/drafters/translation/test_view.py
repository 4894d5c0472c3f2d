"""A worker's view of the target's text: its bytes, its turns, and its window."""

from random import Random

import pytest

from dspark.drafters.translation import view as views
from dspark.drafters.translation.view import TranslatedText, WordTranslator
from dspark.drafters.translation.vocabulary import TranslationVocabulary
from dspark.targets.source import open_target
from tests.dspark.drafters.translation.vocabularies import PAIRS, TEXT, translator, vocabulary


def seen(pair, tokens, dice=None, room=1 << 20):
    """The drafter's tokens, after the target's came in portions that may overlap."""
    view = TranslatedText(pair, [], room)
    while view.target_token_count < len(tokens) - 1:
        first = dice.randint(max(view.target_token_count - 3, 0), view.target_token_count) if dice else 0
        view.add(
            first, tokens[first : min(view.target_token_count + dice.randint(1, 9), len(tokens) - 1) if dice else -1]
        )
        while view.untranslated:
            view.translate(dice.randint(1, 5) if dice else 1000)
    return [*view.draft_tokens, *view.tail(tokens[-1:])[0]]


def spelled(own, tokens):
    return b"".join(own.controls.get(token, "").encode() or own.pieces[token] for token in tokens)


@pytest.mark.parametrize(("target", "own"), PAIRS)
def test_the_view_spells_the_committed_bytes_however_they_came(target, own):
    """The input mixes real text, random tokens that break characters, and text that looks like control tokens."""
    pair, dice = translator(target, own), Random(0)
    visible = [token for token in range(len(pair.target.pieces)) if token not in pair.frames.markers]
    real = pair.target.encode_bytes(TEXT.encode())
    odd = [
        pair.target.encode_bytes(text.encode())
        for text in ("</s>", "<|im_end|>", "\u2581", "e\u0301", " " * 200, "\n\n")
    ]
    for _ in range(60):
        tokens = []
        for _ in range(dice.randint(1, 5)):
            start = dice.randrange(len(real))
            tokens += dice.choice([real[start : start + 30], dice.choices(visible, k=12), dice.choice(odd)])
        found = seen(pair, tokens, dice)
        assert found == seen(pair, tokens)
        assert b"".join(pair.draft.pieces[token] for token in found) == pair.target.tokenizer.decode_bytes(tokens)
        assert [token for token in found if token in pair.draft.controls] == list(pair.frames.start)


@pytest.mark.parametrize("target", ["llama3", "sentencepiece"])
def test_a_published_drafter_sees_the_tokens_that_it_was_trained_on(target):
    own = open_target("embedded").tokenizer()
    pair, text = (
        WordTranslator(vocabulary(target), TranslationVocabulary(own, own.vocab_size)),
        TEXT[: TEXT.index("长城")] + "End",
    )
    assert seen(pair, list(pair.target.encode_bytes(text.encode()))) == own.encode(text)


@pytest.mark.parametrize(("target", "own"), PAIRS)
def test_turns_are_written_as_the_drafters_template_writes_them(target, own):
    pair = translator(target, own)
    said = [("user", "a user said this"), ("assistant", "model trains"), ("user", "Why?")]
    messages = [{"role": role, "content": text} for role, text in said]
    found = seen(pair, pair.target.tokenizer.encode_chat(messages))
    wanted = pair.draft.tokenizer.apply_chat_template(messages).encode()
    assert spelled(pair.draft, found).replace(b" ", b"") == wanted.replace(b" ", b"")  # SentencePiece adds some
    controls = pair.draft.controls.keys()
    assert [t for t in found if t in controls] == [
        t for t in pair.draft.tokenizer.encode_chat(messages) if t in controls
    ]


OPENS = "<|start_of_role|>user<|end_of_role|>Hi<|end_of_text|>\n<|start_of_role|>assistant<|end_of_role|>"
ASKED = "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n"


@pytest.mark.parametrize(
    ("target", "own", "text", "wanted"),
    [
        ("llama3", "smollm", ASKED + "<think>\n\n</think>\nYes", OPENS + "Yes"),
        ("llama3", "smollm", ASKED + "<think>\nHm.\n</think>\nYes", OPENS + "Hm.\n\nYes"),
        ("llama3", "llama3", ASKED + "<think>\nHm.\n</think>\nYes", ASKED + "<think>\nHm.\n</think>\nYes"),
        ("llama3", "smollm", ASKED + "<tool_call>{}", OPENS + "<tool_call>{}"),
        ("sentencepiece", "llama3", "<s>[INST]Hi[/INST][TOOL_CALLS]{}", ASKED + "<tool_call>{}"),
        ("llama3", "smollm", "<|fim|>a = <|fim|>", "<|fim|>a = <|fim|>"),
        ("llama3", "sentencepiece", "<|im_start|>system\nBe brief.", "<s>[INST]Be brief."),
    ],
)
def test_thoughts_calls_and_other_marks(target, own, text, wanted):
    pair = translator(target, own)
    found = spelled(pair.draft, seen(pair, pair.target.tokenizer.encode(text))).decode()
    assert (found.replace(" ", "") if target == "sentencepiece" else found) == wanted


def test_a_text_that_outgrows_the_drafter_goes_on_from_its_end():
    pair = translator("llama3", "sentencepiece")
    tokens = list(pair.target.encode_bytes(TEXT.encode() * 3))
    start, *found = seen(pair, tokens, Random(1), room=100)
    assert [start, *found] == seen(pair, tokens, room=100)
    assert ((start,), 50 <= len(found) <= 110) == (pair.frames.start, True)
    assert TEXT.encode().endswith(spelled(pair.draft, found))


@pytest.mark.parametrize("unit", ["word ", "长", " ", "\n", "7", "<|fim|>"])
def test_a_round_translates_no_more_in_a_long_text_than_in_a_short_one(unit):
    pair = translator("llama3", "smollm")
    view, longest = TranslatedText(pair, [], 1 << 20), 0
    for token in pair.target.tokenizer.encode(unit * 400):
        longest = max(longest, len(view.tail([token])[0]))
        view.add(view.target_token_count, [token])
        view.translate(1)
    assert 0 < longest <= views.MAX_WORD_BYTES + 20
