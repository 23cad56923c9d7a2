"""The examples in docs/examples, run as their readers would run them."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from .conftest import Clients, run

EXAMPLES = Path(__file__).parents[4] / "docs" / "examples"


@pytest.mark.slow
def test_examples(clients: Clients) -> None:
    _, environment = clients.python("examples")
    options = ["-p", "no:cacheprovider", "--config-file", os.devnull, "--rootdir", str(EXAMPLES)]
    run([sys.executable, "-m", "pytest", *options, str(EXAMPLES)], environment)
