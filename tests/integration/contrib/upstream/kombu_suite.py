"""All tests that kombu has for any transport. kombu runs them for each of its own transports by a file like this."""

import os

import pytest
from kombu import Connection
from t.integration import common, test_redis

import shadowq.contrib.kombu  # noqa: F401 - Connection alone does not make kombu load its entry points

DEAD = "shadowq://127.0.0.1:1"


@pytest.fixture
def connection():
    return Connection(os.environ["TEST_BROKER"])


@pytest.fixture
def invalid_connection():
    return Connection(DEAD)


@pytest.fixture
def failover_connection():
    return Connection(f"{DEAD};{os.environ['TEST_BROKER']}")


globals().update(
    {f"test_{name}": type(name, (base,), {}) for name, base in vars(common).items() if name.startswith("Bas")}
)


class test_PriorityOneByOne(test_redis.test_RedisPriority):
    """For transports whose ``drain_events`` delivers one message. Its order is that of Redis."""

    @pytest.fixture
    def connection(self):
        return Connection(os.environ["TEST_BROKER"], transport_options={"priority_zero_first": True})
