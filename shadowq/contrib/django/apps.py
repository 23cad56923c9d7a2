"""Gives the app a label other than "django", and keeps secrets out of Django's error reports."""

import re
from typing import Any
from urllib.parse import unquote

from django.apps import AppConfig
from django.conf import settings

_SECRET = re.compile(r"(shadowqs?://[^:;@]*):([^;]*)@")


class ShadowQConfig(AppConfig):
    name = "shadowq.contrib.django"
    label = "shadowq"
    verbose_name = "ShadowQ"

    def ready(self) -> None:
        for backend in getattr(settings, "TASKS", {}).values():
            hide_secret(backend.get("OPTIONS", {}))


def hide_secret(options: dict[str, Any]) -> None:
    """Moves the URL's secret to SECRET, in the settings themselves: error reports show the one and hide the other."""
    given = options.get("URL")
    urls = ";".join(given) if isinstance(given, list | tuple) else given
    if isinstance(urls, str) and (found := _SECRET.search(urls)):
        options["SECRET"] = options.get("SECRET") or unquote(found[2])
        options["URL"] = _SECRET.sub(r"\1@", urls)
