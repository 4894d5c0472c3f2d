"""Generates and parses pairing codes, such as 7-copper-violin.

The number is public, and tells `dspark join` which server (*host*) to try. The two words are the secret.
"""

import difflib
import re
import secrets

from dspark.errors import UserError
from dspark_proto.join.pairing import PairingCode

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
"""The 256 words, of which a code has two.

An attacker gets three guesses against the host, and three more against each `dspark join` by posing as its host.
With one `dspark join`, the probability of success is 6 / 256**2, or about 1 in 10,900.
"""

_SEPARATOR = r"[\s\u2010-\u2015\u2212_-]+"
"""Spaces, underscores, hyphens, and the dashes that other programs substitute for hyphens."""
_HOST_AND_CODE = re.compile(
    rf"(?:(?P<host>\S+)\s+)??(?P<number>[0-9]{{1,2}}){_SEPARATOR}(?P<first>[a-z]+){_SEPARATOR}(?P<second>[a-z]+)",
    re.IGNORECASE,
)
_INCOMPLETE_CODE = re.compile(rf"[0-9]{{1,2}}{_SEPARATOR}[A-Za-z]+")


def new_code() -> PairingCode:
    number = 1 + secrets.randbelow(99)
    return PairingCode(number, (secrets.choice(WORDS), secrets.choice(WORDS)))


def parse_host_and_code(text: str) -> tuple[str | None, PairingCode | None]:
    """Parse `[HOST] [CODE]`, and return None for a part that is absent.

    A malformed code or an unknown word raises UserError here, so that a typo does not use up one of the tries.
    """
    text = text.strip()
    match = _HOST_AND_CODE.fullmatch(text)
    if match is None:
        if len(text.split()) > 1 or _INCOMPLETE_CODE.fullmatch(text):
            raise UserError(f"{text!r} is not a code: give a number and two words, as `dspark serve --invite` prints")
        return text or None, None

    words = (match["first"].lower(), match["second"].lower())
    for word in words:
        if word not in WORDS:
            similar_words = difflib.get_close_matches(word, WORDS, n=1)
            suggestion = f" Did you mean {similar_words[0]!r}?" if similar_words else ""
            raise UserError(f"no code has the word {word!r}: compare it with the other machine's screen.{suggestion}")
    return match["host"], PairingCode(int(match["number"]), words)
