"""The code of an invitation, as in 7-copper-violin: how one is made, and how it is read as people type it."""

from __future__ import annotations

import difflib
import re
import secrets

from dspark.errors import UserError
from dspark_proto.join.pairing import Code

WORDS = """
acorn almond amber anchor apple apron arrow attic autumn bacon badge bamboo banana banjo barrel basket beaver bench
berry bicycle bishop blanket bottle breeze bridge bronze bubble bucket butter cabin cactus camel candle canoe canyon
carpet carrot castle cedar cello cherry chimney cinema circus clover cobra coffee comet copper coral cotton cricket
crystal curtain daisy delta denim desert diamond dolphin domino donkey dragon drum eagle echo elbow elephant engine
fabric falcon feather fiddle finger flannel flute forest fossil fountain galaxy garden garlic gecko ginger giraffe
glacier glove gorilla granite grape guitar hammer harvest hazel helmet heron hockey honey horizon hotel igloo indigo
iris island ivory jacket jaguar jasmine jelly jigsaw jungle kayak kettle kitchen kiwi koala ladder lagoon lantern laser
lemon leopard lettuce library lily lizard lobster lotus magnet mango maple marble meadow melon mirror mitten monkey
mosaic muffin museum mustard napkin nectar needle nickel noodle nutmeg oasis ocean octopus olive onion opera orange
orbit orchid ostrich otter oyster palace panda paper parrot peanut pebble pelican pencil penguin pepper piano picnic
pigeon pillow pirate pizza planet pocket pony poppy potato pretzel pumpkin puzzle pyramid quartz quilt rabbit radio
rainbow raisin raven ribbon river robot ruby saddle salmon sandal saturn scarf shadow shovel silver sparrow spider
spinach spoon squirrel statue sugar summer sunset table tango teapot temple tennis thunder ticket tiger timber toast
tomato topaz tractor trumpet tulip tundra tunnel turtle umbrella unicorn valley vanilla velvet village vinegar violin
volcano waffle wagon walnut walrus whale whistle willow window winter wizard wolf yellow zebra zipper
compass harp meteor
""".split()  # noqa: SIM905
"""A code has two of these 256. A stranger gets three guesses at the host, and as an impostor three from each `join`:
one chance in 10,900 with one `join`."""

_APART = r"[\s\u2010-\u2015\u2212_-]+"
_TYPED = re.compile(rf"(?:(\S+)\s+)??([0-9]{{1,2}}){_APART}([a-z]+){_APART}([a-z]+)", re.IGNORECASE)


def new_code() -> Code:
    return Code(1 + secrets.randbelow(99), (secrets.choice(WORDS), secrets.choice(WORDS)))


def read(typed: str) -> tuple[str | None, Code | None]:
    """The host and the code of `[HOST] [CODE]`. A typing error costs no try. Raises UserError."""
    if (found := _TYPED.fullmatch(typed := typed.strip())) is None:
        if len(typed.split()) > 1 or re.fullmatch(rf"[0-9]{{1,2}}{_APART}[A-Za-z]+", typed):
            raise UserError(f"{typed!r} is no code: give a number and two words, as `dspark serve --invite` prints")
        return typed or None, None
    words = found[3].lower(), found[4].lower()
    for word in words:
        if word not in WORDS:
            near = "".join(f" Did you mean {one!r}?" for one in difflib.get_close_matches(word, WORDS, 1))
            raise UserError(f"no code has the word {word!r}: compare it with the other machine's screen.{near}")
    return found[1], Code(int(found[2]), words)
