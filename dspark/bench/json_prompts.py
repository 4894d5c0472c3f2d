"""The questions of the `json` cases, each with a JSON schema of four short string fields. They are model-written."""

from typing import Any

MAX_FIELD_CHARACTERS = 40

_QUESTIONS_BY_FIELDS = {
    ("first_name", "last_name", "country", "profession"): (
        "Make up a character for a detective story. Answer in JSON.",
        "Who discovered radium? Answer in JSON.",
        "Extract the person: Tomas Lindqvist has worked as a carpenter in Sweden for twenty years.",
        "Name a famous painter, as JSON with first_name, last_name, country and profession.",
        "Extract the person: Our new accountant, Priya Raman, has just arrived from India.",
        "Invent a test user for a database.",
    ),
    ("product", "category", "material", "color"): (
        "Extract the item: I would like to return the green wool scarf that I bought last week.",
        "Invent an entry for the catalogue of a furniture shop. Answer in JSON.",
        "Describe a kitchen tool, as JSON with product, category, material and color.",
        "Extract the item: For sale is a black leather backpack, hardly used.",
        "Suggest a present for a child of five. Answer in JSON.",
        "What should I take on a camping trip? Name one thing.",
    ),
    ("dish", "cuisine", "main_ingredient", "course"): (
        "Suggest something to cook tonight. Answer in JSON.",
        "Classify this: a Spanish rice pan with saffron and prawns.",
        "Name a sweet from France, as JSON with dish, cuisine, main_ingredient and course.",
        "What can I make from lentils? Answer in JSON.",
        "Classify this: we started with a bowl of miso soup.",
        "Recommend a meal for a cold day.",
    ),
    ("event", "place", "day", "organizer"): (
        "Extract the event: The chess club holds its spring tournament on Saturday in the town library.",
        "Invent an entry for a school's calendar. Answer in JSON.",
        "Extract the event: Maria invites everybody to a barbecue in her garden this Sunday.",
        "Plan a meeting, as JSON with event, place, day and organizer.",
        "Extract the event: On Monday the fire brigade gives a first aid course at the sports hall.",
        "Announce a concert.",
    ),
}


def _make_schema(fields: tuple[str, ...]) -> dict[str, Any]:
    properties = {name: {"type": "string", "maxLength": MAX_FIELD_CHARACTERS} for name in fields}
    return {"type": "object", "properties": properties, "required": list(fields), "additionalProperties": False}


SCHEMAS = [_make_schema(fields) for fields in _QUESTIONS_BY_FIELDS]
SCHEMA_BY_QUESTION = {
    question: schema
    for questions in zip(*_QUESTIONS_BY_FIELDS.values(), strict=True)
    for question, schema in zip(questions, SCHEMAS, strict=True)
}
"""The schemas alternate, so that a short run has all of them."""
