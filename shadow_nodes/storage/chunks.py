"""Splits the rows of a snapshot into chunks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from shadow_nodes.core.store_interface import Row


def in_chunks(rows: Iterable[Row], chunk_bytes: int) -> Iterator[list[Row]]:
    """Each chunk ends with the row that brings its values to ``chunk_bytes`` or more. None is empty."""
    chunk: list[Row] = []
    size_bytes = 0
    for row in rows:
        chunk.append(row)
        size_bytes += len(row[2])
        if size_bytes >= chunk_bytes:
            yield chunk
            chunk, size_bytes = [], 0
    if chunk:
        yield chunk


def first_values(values: Iterable[tuple[int, bytes | None]], limit_bytes: int) -> dict[int, bytes]:
    """The values that exist, by key, up to the one with which ``limit_bytes`` is reached."""
    found: dict[int, bytes] = {}
    for key, value in values:
        if value is not None:
            found[key] = value
            limit_bytes -= len(value)
            if limit_bytes <= 0:
                break
    return found
