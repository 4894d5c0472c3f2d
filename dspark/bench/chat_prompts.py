"""Generates the chat questions of `dspark bench offline` from model-written templates and topics."""

import random
import re
from itertools import product

TOPICS = """volcanoes; sourdough bread; inflation; the Roman army; sleep; bicycles; jazz; vaccines; tides;
chess openings; solar panels; moving house; job interviews; house plants; the printing press; coral reefs; mortgages;
running a marathon; black holes; coffee; learning Spanish; recycling; elections; dogs; earthquakes; photography;
passwords; camping; tea; bridges; migraine; the Silk Road; electric cars; poetry; glaciers; wine; taxes; meditation;
satellites; knitting; the Vikings; allergies; public speaking; bees; cheese; rainforests; insurance; piano practice;
maps; trains"""
TEMPLATES = """Explain {} to a beginner.; What do people get wrong about {}?; Give me practical advice on {}.;
Write a short paragraph about {}.; Why should I care about {}?; Tell me three surprising facts about {}."""


def split_items(text: str) -> list[str]:
    return re.split(r";\s", text)


def sample_questions(count: int) -> list[str]:
    """Return `count` different questions, which are the same in every run."""
    pairs = list(product(split_items(TEMPLATES), split_items(TOPICS)))
    return [template.format(topic) for template, topic in random.Random(1).sample(pairs, count)]
