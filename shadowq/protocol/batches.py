"""Cuts a list into the batches that a call or a command may have."""

from collections.abc import Callable, Iterable


def in_batches[T](items: Iterable[T], bytes_of: Callable[[T], int], count_max: int, bytes_max: int) -> list[list[T]]:
    """Cut the items into batches within both bounds. An item that is too large is a batch by itself."""
    batches, size_bytes = list[list[T]](), 0
    for item in items:
        size_bytes += (own_bytes := bytes_of(item))
        if not batches or len(batches[-1]) == count_max or size_bytes > bytes_max:
            batches.append([])
            size_bytes = own_bytes
        batches[-1].append(item)
    return batches
