"""The project's tests for pytest, with the fixture. They set Django up as pytest-django would."""

import asyncio

import pytest
from django.conf import settings
from django.db import transaction
from django.test import TestCase, TransactionTestCase
from django.test.utils import setup_databases, setup_test_environment, teardown_databases

from shadowq import outbox
from tests.integration.outbox.shop.tasks import app, charge, echo, receipt


@pytest.fixture(scope="module", autouse=True)
def _databases_without_migrations():
    settings.MIGRATION_MODULES = {"shadowq_outbox": None}
    setup_test_environment()
    made = setup_databases(0, interactive=False, aliases={"default"})
    yield
    teardown_databases(made, 0)


class Relaying:
    @pytest.fixture(autouse=True)
    def _server(self, shadowq):
        self.shadowq = shadowq

    def test_the_fixture_gets_what_is_committed(self):
        with transaction.atomic():
            job = charge.using(delay=3600).submit("a")
            receipt.enqueue("b")
            echo.delay("c")
            with pytest.raises(outbox.UncommittedError):
                job.result()
        assert [len(self.shadowq.messages(queue)) for queue in ("jobs", "default", "celery")] == [1, 1, 1]
        self.shadowq.advance(3600)
        assert asyncio.run(app.drain()) == []
        assert job.result() == "a"

    @pytest.mark.xfail(raises=pytest.fail.Exception, strict=True)
    def test_a_publish_to_a_misspelt_topic_fails(self):
        outbox.publish("odrers", "a")


class InTestCase(Relaying, TestCase):
    pass


class InTransactionTestCase(Relaying, TransactionTestCase):
    pass
