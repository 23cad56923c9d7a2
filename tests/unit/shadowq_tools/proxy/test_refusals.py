"""The answer that replaces a manager's refusal still asks for a wait."""

from shadowq_tools.proxy.refusals import Refusals
from shadowq_tools.proxy.sqs import error


def test_the_weaker_answer_asks_sdks_to_wait() -> None:
    refusal = error({}, 503, "RequestThrottled", "Overloaded: the disk of node n is saturated.")
    weaker = Refusals().checked([], refusal, was_repeated=True)
    assert {("Retry-After", "1"), ("x-amz-retry-after", "1000")} <= set(weaker.fields)
