"""Prints a PNG in base64 that has the size and the pixel format of a 16-inch MacBook Pro's screenshot.

usage: screenshot.py SEED
"""

import base64
import random
import struct
import sys
import zlib

WIDTH, HEIGHT = 3456, 2234
GLYPH_WIDTH, GLYPH_HEIGHT = 16, 32
COLUMNS = WIDTH // GLYPH_WIDTH
PAPER = bytes([30, 30, 36, 255])
INKS = [bytes([220, 220, 220, 255]), bytes([110, 170, 240, 255]), bytes([230, 160, 90, 255])]
SPACE = [PAPER * GLYPH_WIDTH] * GLYPH_HEIGHT


def glyph() -> list[bytes]:
    """Rows of pixels, with random dots within a margin."""
    colours = [PAPER, random.choice(INKS)]
    rows = [PAPER * 2 + b"".join(random.choices(colours, k=GLYPH_WIDTH - 4)) + PAPER * 2 for _ in range(20)]
    return SPACE[:6] + rows + SPACE[:6]


def scanlines() -> bytes:
    alphabet = [glyph() for _ in range(60)] + [SPACE] * 15
    rows: list[bytes] = []
    while len(rows) < HEIGHT:
        line = random.choices(alphabet, k=random.randrange(COLUMNS))
        line += [SPACE] * (COLUMNS - len(line))
        # Each row begins with its filter: none.
        rows += [b"\0" + b"".join(letter[y] for letter in line) for y in range(GLYPH_HEIGHT)]
    return b"".join(rows[:HEIGHT])


def chunk(kind: bytes, data: bytes) -> bytes:
    return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))


random.seed(int(sys.argv[1]))
# RGBA with 8 bits, not interlaced.
header = struct.pack(">IIBBBBB", WIDTH, HEIGHT, 8, 6, 0, 0, 0)
chunks = chunk(b"IHDR", header) + chunk(b"IDAT", zlib.compress(scanlines())) + chunk(b"IEND", b"")
print(base64.b64encode(b"\x89PNG\r\n\x1a\n" + chunks).decode())
