"""Errors tell a client what to do next."""

import pytest

from distribution_manager.access.rate_limits import ThrottledError
from distribution_manager.frontends.sqs.responses import error_response
from distribution_manager.request_log import RequestRecord


@pytest.mark.parametrize(("wait_s", "header"), [(0, "1"), (0.2, "1"), (8.01, "9"), (1e6, "20")])
def test_retry_after_is_the_wait_for_the_quota(wait_s, header):
    response = error_response(None, ThrottledError("over the quota", "KEY", wait_s), RequestRecord("id", "client"))
    assert (response.status, response.headers["Retry-After"]) == (503, header)
