import random

import msgspec
import pytest

from shadowq.protocol.browsing import Filter, _caseless, _squeezed

BODY = r'{"order":4711, "name":"M\u00FCller \ud83d\ude00","url":"a\/b","inner":"{\"k\":\"\\u00e9\"}"}'


@pytest.mark.parametrize("text", ['"order": 4711,\n  "name"', "müller 😀", "ORDER", "a/b", '"k": "É"'])
def test_only_a_loose_filter_finds_another_spelling(text):
    assert Filter(body=text, loosely=True).is_in(BODY)
    assert not Filter(body=text).is_in(BODY)


@pytest.mark.parametrize("text", ["47 11", "muller", "  ", "\\\\\\", "\\ud83d\\u0041"])
def test_other_text_is_not_found(text):
    assert not Filter(body=text, loosely=True).is_in(BODY)


def test_a_node_of_an_older_release_reads_the_exact_filter():
    older = msgspec.defstruct("Older", Filter.__struct_fields__[:-1], array_like=True)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(Filter(body="x", loosely=True)), type=older).body == "x"


def test_looking_for_words_first_loses_no_find():
    chance, pieces, finds = random.Random(0), [*'aAß{}[],:"  \n\\', "\\u0020", "\\u0041", "SS"], 0
    for _ in range(3_000):
        text, body = ("".join(chance.choices(pieces, k=chance.randint(1, most))) for most in (4, 30))
        part, whole = (_squeezed(_caseless(one)) for one in (text, body))
        finds += (is_there := text in body or (bool(part) and part in whole))
        assert Filter(body=text, loosely=True).is_in(body) is is_there
    assert finds > 300
