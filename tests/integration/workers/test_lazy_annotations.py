"""Functions under the lazy annotations of Python 3.14."""

import sys
from dataclasses import dataclass
from datetime import date

import pytest

from shadowq import Worker
from shadowq.worker.serialization import json_text

DAY = date(2030, 1, 1)
LAZY = """
@queue.task()
def weigh(parcel: Later) -> Later:
    return parcel

@queue.task()
def lose(parcel: Missing): ...

@dataclass
class Later:
    next: Later | None
    extra: object = None
"""


def test_a_lazy_annotation_may_name_a_later_class(monkeypatch):
    module = type(sys)("lazy")
    monkeypatch.setitem(sys.modules, "lazy", module)
    vars(module).update(queue=Worker().queue("q"), dataclass=dataclass)
    exec(LAZY, vars(module))
    signature, parcel = module.weigh._signature, module.Later(module.Later(None, DAY))
    assert signature.arguments(json_text(signature.body((parcel,), {}))) == {"parcel": parcel}
    with pytest.raises(TypeError, match="an annotation is needed at run time, but name 'Missing'"):
        module.lose.submit(1)
