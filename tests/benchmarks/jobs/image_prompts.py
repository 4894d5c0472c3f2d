"""Questions about images that no server has seen."""

import base64
import io
import random

from PIL import Image, ImageDraw

from dspark.bench.streamed_completions import Body

_QUESTION = "Which shapes do you see?"
_COLOURS = ("red", "green", "blue", "orange", "purple", "black")
_SHAPE_COUNT = 4


def write_question(size: tuple[int, int], seed: int) -> Body:
    """Return the body of a chat that shows a new image, and asks about it."""
    content = [
        {"type": "image_url", "image_url": {"url": _draw_image(size, seed)}},
        {"type": "text", "text": _QUESTION},
    ]
    return {"messages": [{"role": "user", "content": content}]}


def _draw_image(size: tuple[int, int], seed: int) -> str:
    """Return a PNG with a row of random shapes, as a data URL."""
    generator = random.Random(seed)
    width, height = size
    image = Image.new("RGB", size, "white")
    canvas = ImageDraw.Draw(image)
    for column in range(_SHAPE_COUNT):
        x = (column + 0.5) * width / _SHAPE_COUNT
        radius = generator.uniform(0.25, 0.45) * min(width / _SHAPE_COUNT, height)
        box = (x - radius, height / 2 - radius, x + radius, height / 2 + radius)
        draw = canvas.ellipse if generator.random() < 0.5 else canvas.rectangle
        draw(box, fill=generator.choice(_COLOURS))
    file = io.BytesIO()
    image.save(file, "PNG")
    return f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"
