"""Generates three kinds of repetitive traffic for `dspark bench answers`, and measures how repetitive they are.

That benchmark tests `--remember-answers`, by which a server drafts from its earlier answers. The prompts are
model-written, and the prompts of one kind share a few templates, so they are more alike than most real traffic.
"""

import random
import re
from collections.abc import Sequence
from itertools import product

from dspark.bench.chat_prompts import TEMPLATES, TOPICS, split_items
from dspark.errors import UserError

_GERMAN_TOPICS = """Vulkane; Sauerteig; Inflation; das Römische Reich; Schlaf; Fahrräder; Jazz; Impfungen;
Ebbe und Flut; Schach; Solaranlagen; einen Umzug; Bewerbungen; Zimmerpflanzen; den Buchdruck; Korallenriffe; Kredite;
Marathonläufe; Schwarze Löcher; Kaffee; Fremdsprachen; Mülltrennung; Wahlen; Hunde; Erdbeben; Fotografie; Passwörter;
Zelten; Tee; Brücken; Migräne; die Seidenstraße; Elektroautos; Gedichte; Gletscher; Wein; Steuern; Satelliten; Bienen;
Käse"""
_GERMAN_TEMPLATES = """Erkläre mir kurz etwas über {}.; Was sollte man über {} wissen?; Nenne drei Fakten über {}.;
Schreibe einen kurzen Absatz über {}."""
_GOODS = """kettle; desk lamp; backpack; printer; winter coat; bookshelf; phone case; blender; rug; headset; tent;
monitor; toaster; office chair; watch"""
_TROUBLES = """arrived broken; has not arrived after two weeks; is the wrong colour; was charged twice;
stopped working after a month; came without a manual; is smaller than shown; smells of smoke;
was sent to my old address; is missing a part"""


_COMPLAINTS = [f"Answer this customer of our shop: My {{}} (order #) {trouble}." for trouble in split_items(_TROUBLES)]
KINDS = {
    "shop": (_COMPLAINTS, split_items(_GOODS)),
    "german": (split_items(_GERMAN_TEMPLATES), split_items(_GERMAN_TOPICS)),
    "chat": (split_items(TEMPLATES), split_items(TOPICS)),
}
"""The prompt templates of each kind, and the topics that fill them."""


def prompts(kind: str, count: int) -> list[str]:
    """Return `count` prompts, no two of which share both template and topic. Raises UserError."""
    if kind not in KINDS:
        raise UserError(f"--traffic {kind}: use {', '.join(KINDS)}")
    pairs = list(product(*KINDS[kind]))
    rng = random.Random(1)
    if count > len(pairs):
        raise UserError(f"the traffic {kind} has {len(pairs)} prompts: give fewer --earlier and --prompts")
    chosen_pairs = rng.sample(pairs, count)
    return [
        template.format(topic).replace("#", str(rng.randrange(10_000, 100_000))) for template, topic in chosen_pairs
    ]


def word_overlap(new: Sequence[str], earlier: Sequence[str]) -> float:
    """Return the mean fraction of a new prompt's words that also occur in the most similar earlier prompt."""
    earlier_word_sets = [set(_words(text)) for text in earlier]
    shares = [
        max(len(words & earlier_words) for earlier_words in earlier_word_sets) / len(words)
        for words in map(set, map(_words, new))
    ]
    return sum(shares) / len(shares)


def repeated(new: Sequence[str], earlier: Sequence[str]) -> float:
    """Return the share of the new texts' word 4-grams that occur in an earlier text."""
    earlier_ngrams = {ngram for text in earlier for ngram in _word_4grams(text)}
    new_ngrams = [ngram for text in new for ngram in _word_4grams(text)]
    return sum(ngram in earlier_ngrams for ngram in new_ngrams) / max(1, len(new_ngrams))


def _words(text: str) -> list[str]:
    return re.findall(r"\w+", text.lower())


def _word_4grams(text: str) -> list[tuple[str, ...]]:
    words = _words(text)
    return [tuple(words[start : start + 4]) for start in range(len(words) - 3)]
