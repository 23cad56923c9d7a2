"""The names and attributes of the dead-letter queues that ShadowQ makes."""

import pytest

from shadowq.protocol.dead_letter_queues import dead_letter_queue_attributes, dead_letter_queue_name


@pytest.mark.parametrize(
    ("queue", "name"), [("mail", "mail-dead"), ("mail.fifo", "mail-dead.fifo"), ("m" * 75, "m" * 75 + "-dead")]
)
def test_the_name_follows_the_queue_s(queue, name):
    assert dead_letter_queue_name(queue) == name


def test_the_longest_queue_names_get_valid_and_different_ones():
    names = {dead_letter_queue_name("m" * 74 + ending) for ending in ("123456", "123457", "1.fifo", "2.fifo")}
    assert [len(name) for name in names] == [80] * 4
    assert sum(name.endswith("-dead.fifo") for name in names) == 2


def test_it_stays_in_the_allowed_regions():
    source = {"AllowedRegions": "eu-1,eu-2", "ShadowFactor": "1", "MaxRate": "5"}
    kept = {"MessageRetentionPeriod": "1209600"}
    assert dead_letter_queue_attributes(source) == {**kept, "AllowedRegions": "eu-1,eu-2", "ShadowFactor": "1"}
    assert dead_letter_queue_attributes({"ShadowFactor": "0"}) == kept


def test_it_keeps_no_longer_history():
    assert dead_letter_queue_attributes({"HistorySeconds": "0"})["HistorySeconds"] == "0"


def test_dead_letters_are_encrypted_like_their_source():
    for source in {"SqsManagedSseEnabled": "true"}, {"SqsManagedSseEnabled": "false", "KmsMasterKeyId": "key"}:
        assert dead_letter_queue_attributes(source)["SqsManagedSseEnabled"] == "true"
    assert "SqsManagedSseEnabled" not in dead_letter_queue_attributes({"SqsManagedSseEnabled": "false"})
