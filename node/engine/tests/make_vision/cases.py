"""The pictures and conversations that every model gets."""

import numpy as np
from PIL import Image, ImageDraw

from family import Json


def picture(width: int, height: int, seed: int) -> Image.Image:
    """Gradients for the tower, and lines of one pixel for the resampler."""
    y, x = np.mgrid[:height, :width]
    channels = [x * 255 // width, y * 255 // height, (x + y) * (seed + 1) % 256]
    image = Image.fromarray(np.stack(channels, -1).astype(np.uint8))
    draw, random = ImageDraw.Draw(image), np.random.RandomState(seed)
    for shape in [draw.rectangle, draw.ellipse] * 6:
        left, top = random.randint(width - 40), random.randint(height - 40)
        colour = tuple(int(level) for level in random.randint(256, size=3))
        right, bottom = left + random.randint(10, 80), top + random.randint(10, 80)
        shape([left, top, right, bottom], fill=colour, outline=(0, 0, 0))
    return image


def user(*parts: str) -> Json:
    content = [
        {"type": "image", "name": part} if part in PICTURES else {"type": "text", "text": part} for part in parts
    ]
    return {"role": "user", "content": content}


PICTURES = {"a.png": picture(330, 210, 0), "b.png": picture(150, 290, 1)}
CASES = {
    "text": [user("Which colour has the circle?")],
    "one": [user("a.png", "Which colour?")],
    "two": [user("Compare", "a.png", "b.png", "in a word.")],
    "turns": [
        user(
            "This text is longer than the windows of these models, "
            "so that the first picture begins after their rings have turned:",
            "b.png",
        ),
        {"role": "assistant", "content": "A square."},
        user("And now?", "a.png", "Name it."),
    ],
}
