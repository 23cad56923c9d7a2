"""Errors tell a client what to do next."""

import pytest

from distribution_manager.access.rate_limits import ThrottledError
from distribution_manager.frontends.sqs.responses import error_response
from distribution_manager.request_log import RequestRecord


@pytest.mark.parametrize(
    ("wait_s", "header", "for_sdks"), [(0, "1", "1000"), (0.2, "1", "200"), (8.25, "9", "8250"), (1e6, "20", "20000")]
)
def test_retry_after_is_the_wait_for_the_quota(wait_s, header, for_sdks):
    response = error_response(None, ThrottledError("over the quota", "KEY", wait_s), RequestRecord("id", "client"))
    assert (response.status, response.headers["Retry-After"]) == (503, header)
    assert response.headers["x-amz-retry-after"] == for_sdks
