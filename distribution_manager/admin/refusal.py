"""How the admin API refuses a request. Commands print the text, so it says what to do."""

from __future__ import annotations

from aiohttp import web

from shadowq.quoting import ERROR_CHARACTERS_MAX, abridged


class RefusalError(Exception):
    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


def refusal(status: int, error: str) -> web.Response:
    return web.json_response({"error": abridged(error, ERROR_CHARACTERS_MAX)}, status=status)
