"""Functions of MAIF's simple interface that create an artifact, or write a whole file in one call."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from typing import Any, overload

from laila.artifacts.artifact import DEFAULT_AGENT, Artifact
from laila.errors import BadValue, UnsupportedType

FilePath = str | os.PathLike[str]
load_maif = Artifact.load


@overload
def create_maif(agent_id: str = ..., enable_privacy: bool | None = ..., *, secret: str = ...) -> Artifact: ...
@overload
def create_maif(
    output_path: FilePath, texts: Iterable[str], embeddings: Any = ..., agent_id: str = ...
) -> str: ...
@overload
def create_maif(output_path: FilePath, *, embeddings: Any, agent_id: str = ...) -> str: ...
def create_maif(*args: Any, **options: Any) -> Artifact | str:
    """Create an empty artifact, or write a signed file in one call.

    `create_maif(agent_id, enable_privacy=None, secret=…)` returns a new `Artifact`; see that class for the arguments.
    A single string argument is always an agent id, even if it ends with ".maif".

    `create_maif(output_path, texts=None, embeddings=None, agent_id=…)` saves a file with a list of strings and with
    vectors, as `add_text` and `add_embeddings` take them, and returns its path.

    Example:
        >>> from laila.maif import create_maif
        >>> artifact = create_maif("analyst")
        >>> item_id = artifact.add_text("Revenue rose by 4%.")
        >>> artifact.texts
        ['Revenue rose by 4%.']
    """
    if len(args) == 1 and not options and isinstance(args[0], str):  # the stores do this for each save
        return Artifact(args[0])
    writes = (
        not options.keys().isdisjoint(("output_path", "texts", "embeddings"))
        or (args and (isinstance(args[0], os.PathLike) or "agent_id" in options))
        or len(args) > 2
        or (len(args) == 2 and not isinstance(args[1], bool | None))
    )
    return _write(*args, **options) if writes else Artifact(*args, **options)


def _write(
    output_path: FilePath,
    texts: Iterable[str] | None = None,
    embeddings: Any = None,
    agent_id: str = DEFAULT_AGENT,
) -> str:
    if isinstance(texts, str | Mapping):
        raise UnsupportedType("texts must be a list of strings; wrap a single string in a list")
    artifact = Artifact(agent_id)
    for text in () if texts is None else texts:
        artifact.add_text(text)
    if embeddings is not None and not (isinstance(embeddings, list) and not embeddings):
        artifact.add_embeddings(embeddings)
    return artifact.save(output_path).path


def quick_text_maif(
    text: str, output_path: FilePath, *unnamed: object, title: str | None = None, agent_id: str = "quick"
) -> str:
    """Save a signed file with one text item, and return its path.

    Raises like `Artifact.add_text` and `Artifact.save`.
    """
    if unnamed:
        raise BadValue(
            "the third argument is the title in the MAIF documentation, and the agent in maif_api; "
            "pass it by keyword: title= or agent_id="
        )
    artifact = Artifact(agent_id)
    artifact.add_text(text, title)
    return artifact.save(output_path).path


@overload
def quick_multimodal_maif(
    content: Mapping[str, Any], output_path: FilePath, title: str | None = ..., *, agent_id: str = ...
) -> str: ...
@overload
def quick_multimodal_maif(
    texts: Iterable[str], embeddings: Any, output_path: FilePath, agent_id: str = ...
) -> str: ...
def quick_multimodal_maif(*args: Any, **options: Any) -> str:
    """Save a signed file with several kinds of content, and return its path.

    `quick_multimodal_maif(content, output_path, title=None)` takes a mapping, as `Artifact.add_multimodal` does.
    `quick_multimodal_maif(texts, embeddings, output_path, agent_id=…)` takes lists, as `create_maif` does.
    """
    if "content" in options or (args and isinstance(args[0], Mapping)):
        return _write_map(*args, **options)
    return _write_lists(*args, **options)


def _write_map(
    content: Mapping[str, Any],
    output_path: FilePath,
    title: str | None = None,
    *,
    agent_id: str = "multimodal",
) -> str:
    artifact = Artifact(agent_id)
    artifact.add_multimodal(content, title)
    return artifact.save(output_path).path


def _write_lists(
    texts: Iterable[str], embeddings: Any, output_path: FilePath, agent_id: str = "multimodal"
) -> str:
    return _write(output_path, texts, embeddings, agent_id)
