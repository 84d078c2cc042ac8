"""Adapters for Pillow: an image is its raw pixels, its palette and its `info`.

The bytes never reach an image decoder, and cannot declare more pixels than they contain.
"""

from __future__ import annotations

from fractions import Fraction
from typing import Any

from PIL import Image, PngImagePlugin, TiffImagePlugin

from laila.codec.adapter import Adapter, RawBytes, refusal, require
from laila.codec.arrays import check_shape

_LONGEST_EMPTY = 4096  # pixels; Pillow allocates 8 bytes for each row, even in a zero-width image


def _nbytes(mode: str, width: int, height: int) -> int:
    bits = len(Image.new(mode, (8, 1)).tobytes())
    return (width * bits + 7) // 8 * height


def _split(image: Any) -> tuple[Any, ...]:
    if getattr(image, "n_frames", 1) > 1:
        raise refusal(
            image, "with several frames: store the bytes of its file, or a list of copy() of each frame"
        )
    image.load()
    require(image.width or image.height <= _LONGEST_EMPTY, "it has rows and no width")
    colours = image.palette.mode if image.mode in ("P", "PA") and image.palette else None
    palette = bytes(image.getpalette(colours)) if colours else b""
    block = RawBytes(_nbytes(image.mode, *image.size), image.tobytes)
    return block, image.mode, list(image.size), colours, palette, image.info


def _join(
    data: memoryview, mode: str, size: list[Any], colours: str | None, palette: bytes, info: Any
) -> Any:
    if mode not in Image.MODES or colours not in (None, "RGB", "RGBA", "CMYK"):
        raise ValueError(f"it has no mode {mode[:20]!r} with this palette")
    width, height = check_shape(size)
    require(_nbytes(mode, width, height) == data.nbytes, "its pixels do not fill its size")
    require(width or height <= _LONGEST_EMPTY, "it has rows and no width")
    image = Image.frombytes(mode, (width, height), data)
    if colours is not None:
        image.putpalette(palette, colours)
    image.info = info
    return image


def _split_ratio(ratio: Any) -> tuple[Any, ...]:
    whole = type(ratio.numerator) is int or not ratio.denominator
    exact = ratio if whole else Fraction(ratio.numerator) / ratio.denominator
    return int(exact.numerator), int(exact.denominator)


def _join_ratio(numerator: int, denominator: int) -> Any:
    # Reducing a fraction takes quadratic time.
    require(max(numerator.bit_length(), denominator.bit_length()) < 2048, "it is too long")
    return TiffImagePlugin.IFDRational(numerator, denominator)


ADAPTERS = (
    Adapter(
        "PIL.Image",
        lambda kind: issubclass(kind, Image.Image) and kind.__module__.startswith("PIL."),
        _split,
        _join,
        (RawBytes, str, list, str | None, bytes, dict),
    ),
    # These two occur in the `info` of images from files.
    Adapter("PIL.IFDRational", TiffImagePlugin.IFDRational, _split_ratio, _join_ratio, (int, int)),
    Adapter(
        "PIL.iTXt",
        PngImagePlugin.iTXt,
        lambda text: (str(text), text.lang, text.tkey),
        PngImagePlugin.iTXt,
        (str, str | bytes | None, str | bytes | None),
    ),
)
