"""The request log of a made-up application: the support desk of a shop for outdoor gear.

A model wrote the tools and the sentences below, and a seeded generator combines them. No customer wrote anything, so
the requests resemble each other more than those of a real desk would. There are three kinds, which are equally common:

- A customer's message, which the model must answer with a tool call.
- The same with the call and its result in the history, which the model answers in prose.
- A message that the model turns into a ticket, under a JSON schema.
"""

import json
import random
from dataclasses import dataclass

FIRST_NAMES = "Ada Bruno Chen Dalia Emre Freya Goran Hana Ivo Jun Kofi Lena Mateo Noor Olga Priya Rui Sana Timo Uma"
CITIES = "Leeds Porto Graz Lyon Malmo Ghent Turin Cork Brno Basel Bergen Split Tartu Bilbao Utrecht Krakow"
COLOURS = "red blue green black grey orange yellow brown white purple"
PRODUCTS = (
    "tent, sleeping bag, rain jacket, backpack, head torch, camping stove, water filter, climbing rope, bike helmet, "
    "fleece, thermos flask, hammock, compass, dry bag, camping chair, kayak paddle, ski jacket, lantern, cool box"
)
DEFECTS = (
    "it arrived with a tear in the side",
    "it is much smaller than described",
    "one part was missing from the box",
    "it broke on the second day of my trip",
    "the colour is not the one that I ordered",
    "it smells strongly of plastic",
    "water gets in as soon as it rains",
    "I was sent two and need only one",
    "a strap came off when I first used it",
    "it looks as if somebody has used it before",
)
OPENINGS = ("", "Hi! ", "Hello, ", "Good morning. ", "Sorry to bother you. ", "Quick question: ", "Dear team, ")
CLOSINGS = ("", " Thanks!", " I leave on Friday.", " This is the second time I ask.", " Please be quick.", " Cheers.")
ORDER_STATES = ("packed", "shipped", "delayed at customs", "out for delivery", "waiting for payment")


@dataclass(frozen=True)
class Tool:
    """A function of the desk, with the messages that call for it and the fields of its result."""

    name: str
    description: str
    parameters: tuple[str, ...]
    result_fields: tuple[str, ...]
    messages: tuple[str, ...]

    def describe(self):
        properties = {name: {"type": "string"} for name in self.parameters}
        schema = {"type": "object", "properties": properties, "required": list(self.parameters)}
        return {
            "type": "function",
            "function": {"name": self.name, "description": self.description, "parameters": schema},
        }


TOOLS = (
    Tool(
        "track_order",
        "Find where an order is.",
        ("order_id",),
        ("order_id", "state", "city", "days"),
        (
            "Where is my order {order_id}? It has a {colour} {product} in it.",
            "I ordered a {product} {days} days ago and nothing has come. The number is {order_id}.",
            "Has {order_id} been shipped to {city} yet?",
            "When will the {product} from order {order_id} arrive?",
        ),
    ),
    Tool(
        "check_stock",
        "Look up whether a shop has a product.",
        ("product", "colour", "city"),
        ("product", "colour", "city", "in_stock", "price_eur"),
        (
            "Do you have a {colour} {product} in your {city} shop?",
            "I am in {city} for {days} days and need a {product}, ideally {colour}.",
            "Is the {product} still available in {colour}? I could collect it in {city}.",
            "How much is the {colour} {product} in {city}, and are there any left?",
        ),
    ),
    Tool(
        "start_return",
        "Begin the return of a product.",
        ("order_id", "product", "reason"),
        ("order_id", "product", "refund_eur", "days"),
        (
            "I want to send back the {product} from order {order_id}, because {defect}.",
            "Can I get my money back for the {colour} {product}? Sadly {defect}. It was order {order_id}.",
            "Order {order_id} was a disappointment: {defect}. How do I return a {product}?",
            "Please take this {product} back, since {defect}. My receipt says {order_id}.",
        ),
    ),
    Tool(
        "change_delivery",
        "Send an order to another city.",
        ("order_id", "city"),
        ("order_id", "city", "days", "fee_eur"),
        (
            "I have moved to {city}. Can order {order_id} go there instead?",
            "Please deliver my {product} to {city}, not to my home. The order is {order_id}.",
            "I gave the wrong address for {order_id}. It should be in {city}.",
        ),
    ),
)
DESK_PROMPT = "You answer the customers of a shop for outdoor gear. Use the tools, and be brief and polite."
TICKET_PROMPT = "Turn the customer's message into a ticket in JSON. Summarise it in one sentence, and draft a reply."
TICKET_FIELDS = {
    "customer": {"type": "string"},
    "topic": {"enum": ["delivery", "stock", "return", "address"]},
    "urgency": {"enum": ["low", "normal", "high"]},
    "summary": {"type": "string"},
    "reply": {"type": "string"},
}
TICKET_SCHEMA = {
    "type": "object",
    "properties": TICKET_FIELDS,
    "required": list(TICKET_FIELDS),
    "additionalProperties": False,
}
ANSWER_TOKENS = 160


def draw_facts(generator):
    """Return the values that one customer's message, the tool call and its result are about."""
    defect = generator.choice(DEFECTS)
    return {
        "name": generator.choice(FIRST_NAMES.split()),
        "city": generator.choice(CITIES.split()),
        "colour": generator.choice(COLOURS.split()),
        "product": generator.choice(PRODUCTS.split(", ")),
        "order_id": f"{generator.choice('ABCDEF')}{generator.randrange(10_000, 100_000)}",
        "defect": defect,
        "reason": defect,
        "state": generator.choice(ORDER_STATES),
        "days": generator.randrange(2, 15),
        "in_stock": generator.randrange(12),
        "price_eur": generator.randrange(15, 400),
        "refund_eur": generator.randrange(15, 400),
        "fee_eur": generator.randrange(10),
    }


def make_tool_turns(tool, facts):
    """Return a call of the tool and its result, as messages."""
    arguments = json.dumps({name: facts[name] for name in tool.parameters})
    call = {"id": "call_1", "type": "function", "function": {"name": tool.name, "arguments": arguments}}
    result = json.dumps({name: facts[name] for name in tool.result_fields})
    return [
        {"role": "assistant", "content": None, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "call_1", "content": result},
    ]


def make_request(generator):
    """Return the body of one request to Chat Completions."""
    facts = draw_facts(generator)
    tool = generator.choice(TOOLS)
    sentence = generator.choice(tool.messages).format(**facts)
    text = f"{generator.choice(OPENINGS)}{sentence}{generator.choice(CLOSINGS)}\n{facts['name']}"
    message = {"role": "user", "content": text}
    body = {"model": "desk", "temperature": 0, "max_tokens": ANSWER_TOKENS}
    kind = generator.choice(("call", "result", "ticket"))
    if kind == "ticket":
        body["messages"] = [{"role": "system", "content": TICKET_PROMPT}, message]
        body["response_format"] = {"type": "json_schema", "json_schema": {"name": "ticket", "schema": TICKET_SCHEMA}}
        return body
    body["messages"] = [{"role": "system", "content": DESK_PROMPT}, message]
    body["tools"] = [one.describe() for one in TOOLS]
    if kind == "call":
        body["tool_choice"] = "required"
    else:
        body["messages"] += make_tool_turns(tool, facts)
    return body


def write_log(path, request_count):
    """Write the requests as JSON Lines. A longer log begins with the requests of a shorter one."""
    generator = random.Random(1)
    with path.open("x", encoding="utf-8") as log:
        for _ in range(request_count):
            print(json.dumps(make_request(generator)), file=log)
