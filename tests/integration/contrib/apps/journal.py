"""How tasks tell a test what they do, and wait for it: by files in the folder $JOURNAL."""

import os
import time
from pathlib import Path


def note(text: object) -> None:
    with Path(os.environ["JOURNAL"], "journal").open("a") as file:
        file.write(f"{text} {os.environ['WORKER']}\n")


def wait_for_file(name: str) -> None:
    while not Path(os.environ["JOURNAL"], name).exists():
        time.sleep(0.02)
