"""Writes the small images of `files/` with Pillow 13. Usage: python make_files.py"""

import io
from pathlib import Path
from typing import Any

from PIL import Image, ImageOps

FOLDER = Path(__file__).parent / "files"
WIDTH, HEIGHT = 48, 32
ORIENTATION = 0x0112
# The transposition that a camera's sensor applied, for each EXIF orientation.
STORED = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_90,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_270,
}


def quarters(mode: str, colours: list[Any]) -> Image.Image:
    """An image with a colour in each quarter, in reading order."""
    image = Image.new(mode, (WIDTH, HEIGHT))
    for y in range(HEIGHT):
        for x in range(WIDTH):
            image.putpixel((x, y), colours[2 * (2 * y // HEIGHT) + 2 * x // WIDTH])
    return image


def save(name: str, image: Image.Image, **options: Any) -> None:
    image.save(FOLDER / name, **options)


def write_formats(colours: Image.Image) -> None:
    save("rgb.png", colours)
    save("palette.png", colours.quantize(4))
    save("rgb.jpg", colours, quality=95)
    save("progressive.jpg", colours, quality=95, progressive=True)
    save("restarts.jpg", colours, quality=95, restart_marker_blocks=1)
    save("lossy.webp", colours, quality=95)
    save("lossless.webp", colours, lossless=True)
    inks = [(0, 255, 255, 0), (255, 0, 255, 0), (255, 255, 0, 0), (0, 0, 0, 255)]
    save("cmyk.jpg", quarters("CMYK", inks), quality=95)
    later = [Image.new("RGB", colours.size, "yellow")]
    for name in ["animated.gif", "animated.png", "animated.webp"]:
        save(name, colours, save_all=True, append_images=later, quality=95)
    thumbnail = io.BytesIO()
    colours.resize((6, 4)).save(thumbnail, "jpeg")
    save("thumbnail.jpg", colours, quality=95, comment=thumbnail.getvalue())


def write_greys_and_alpha() -> None:
    greys = [0, 64, 128, 255]
    save("grey.png", quarters("L", greys))
    save("grey.jpg", quarters("L", greys), quality=95)
    save("grey16.png", quarters("I;16", [0, 0x4000, 0x8000, 0xFFFF]))
    save("grey_alpha.png", quarters("LA", [(0, 255 - grey) for grey in greys]))
    alpha = quarters("RGBA", [(255, 0, 0, 255), (0, 255, 0, 128), (0, 0, 255, 255), (0, 0, 0, 0)])
    save("alpha.png", alpha)
    save("alpha.webp", alpha, quality=95)
    indexed = quarters("P", [0, 1, 2, 3])
    indexed.putpalette([255, 0, 0, 127, 255, 127, 0, 0, 255, 0, 0, 0])
    save("transparent.png", indexed, transparency=3)
    save("transparent.gif", indexed, transparency=3)


def write_rotations(colours: Image.Image) -> None:
    for orientation, transposition in STORED.items():
        exif = Image.Exif()
        exif[ORIENTATION] = orientation
        for kind in ["png", "jpg", "webp"] if orientation == 6 else ["png"]:
            name = f"exif{orientation}.{kind}"
            save(name, colours.transpose(transposition), exif=exif, quality=95)
        upright = ImageOps.exif_transpose(Image.open(FOLDER / f"exif{orientation}.png"))
        assert upright.tobytes() == colours.tobytes()


def write_refused() -> None:
    for name in ["other.avif", "other.bmp", "other.tiff"]:
        save(name, Image.new("RGB", (2, 2)))
    save("thin.png", Image.new("1", (201, 1)))
    save("thinnest.png", Image.new("1", (1, 200)))
    for name, width in [("largest_header.png", 8000), ("huge_header.png", 8001)]:
        whole = io.BytesIO()
        Image.new("1", (width, 8000)).save(whole, "png")
        (FOLDER / name).write_bytes(whole.getvalue()[:64])


def main() -> None:
    colours = quarters("RGB", [(255, 0, 0), (0, 255, 0), (0, 0, 255), (0, 0, 0)])
    write_formats(colours)
    write_greys_and_alpha()
    write_rotations(colours)
    write_refused()


if __name__ == "__main__":
    main()
