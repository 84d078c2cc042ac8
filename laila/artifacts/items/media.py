"""Read the format and dimensions of images with Pillow, and of videos with PyAV (the `media` extra)."""

from __future__ import annotations

from typing import Any, BinaryIO

from laila.errors import BadValue
from laila.servers.server_address import client_library

# Both libraries know more formats, among them playlists, which name other files and addresses.
_IMAGES = ("PNG", "JPEG", "GIF", "WEBP", "TIFF", "BMP")
_VIDEOS = "mp4,mov,matroska,webm,avi"


def describe(file: BinaryIO, *, video: bool) -> dict[str, Any]:
    """Return `width` and `height` in pixels, plus `format` and `mime_type`, or `codec` and `duration` in seconds.

    Raises BadConfig if the library is missing, and BadValue for an unsupported format or a damaged file.
    """
    library = client_library("extract_metadata=True", "av" if video else "PIL.Image", "media")
    try:
        if not video:
            with library.open(file, formats=_IMAGES) as image:
                kind = {"format": image.format, "mime_type": image.get_format_mimetype()}
                return kind | {"width": image.width, "height": image.height}
        with library.open(file, "r", container_options={"format_whitelist": _VIDEOS}) as movie:
            codec = movie.streams.video[0].codec_context
            details = {"codec": codec.name, "width": codec.width, "height": codec.height}
            return details | ({"duration": movie.duration / library.time_base} if movie.duration else {})
    except Exception as error:  # neither library has one class for the errors of a damaged file
        raise BadValue(
            f"the metadata cannot be extracted ({error}): laila reads {_VIDEOS if video else ','.join(_IMAGES)}; "
            "omit extract_metadata=True, and pass the values as metadata="
        ) from error
