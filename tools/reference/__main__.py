"""Writes the pages that are stale."""

from __future__ import annotations

from importlib import import_module

from tools.reference.markdown import ROOT

GENERATORS = ("admin_api", "commands", "metrics", "moves", "python_api", "queue_attributes", "settings")


def pages() -> dict[str, str]:
    generators = [import_module(f"tools.reference.{name}") for name in GENERATORS]
    return {path: text for generator in generators for path, text in generator.pages().items()}


def main() -> None:
    for path, text in pages().items():
        file = ROOT / path
        if not file.exists() or file.read_text("utf-8") != text:
            file.parent.mkdir(exist_ok=True)
            file.write_text(text, "utf-8")
            print(f"wrote {path}")


if __name__ == "__main__":
    main()
