"""The outbox in a Django project, through the commands that its developers run."""

import pytest

from tests.integration.outbox import projects
from tests.postgres_server import USER

shop = projects.shop


@pytest.fixture
def _may_create_databases(request, kind):
    if kind == "sqlite":
        yield
        return
    postgres = request.getfixturevalue("postgres")
    postgres.sql(f"ALTER USER {USER} CREATEDB")
    yield
    postgres.sql(f"ALTER USER {USER} NOCREATEDB")
    assert postgres.sql("SELECT datname FROM pg_database WHERE datname LIKE 'test%'") == []


@projects.ON_EACH_DATABASE
@pytest.mark.usefixtures("_may_create_databases")
def test_the_projects_tests_pass_with_djangos_runner(shop):
    assert "Ran 27 tests" in shop.run("-m", "django", "test", "tests.integration.outbox.shop.tests", "--noinput")


@projects.SLOWLY_ON_EACH_DATABASE
@pytest.mark.usefixtures("_may_create_databases")
def test_the_projects_tests_pass_with_the_fixture(shop):
    options = "-q", "--noconftest", "-pno:cacheprovider", "-oshadowq_redirect=true"
    assert "2 passed, 2 xfailed" in shop.run("-m", "pytest", *options, "tests/integration/outbox/shop/with_fixture.py")


@projects.SLOWLY_ON_EACH_DATABASE
def test_djangos_worker_relays(shop):
    result_id = shop.play("migrate_there_and_back(); enqueue('receipt')").split()[-1]
    shop.play(f"follow({result_id!r})")
    shop.work("tasks", "django", "shadowq_worker")
    assert shop.wait_for_runs("receipt") == ["tasks"]
    shop.stop("tasks")


@projects.SLOWLY_ON_EACH_DATABASE
def test_the_worker_of_functions_relays_each_database(shop):
    shop.play("install()")
    shop.work("functions", "shadowq.worker", "tests.integration.outbox.shop.tasks:app")
    shop.play("submit()")
    assert shop.wait_for_runs("second") == ["functions"]
    shop.stop("functions")


@projects.ON_EACH_DATABASE
def test_a_migration_may_enqueue_a_task(shop):
    shop.play("migrate_with_a_task()")


@pytest.mark.parametrize("kind", ["postgresql"])
def test_a_tenants_row_goes_into_the_shared_table(shop):
    shop.play("enqueue_in_a_tenant()")


@pytest.mark.parametrize("kind", ["postgresql"])
def test_a_forked_child_refuses_its_parents_transaction(shop):
    shop.play("fork_in_a_transaction()")


@pytest.mark.parametrize("kind", ["sqlite"])
def test_the_checks_fail_only_setups_whose_calls_cannot_join(shop):
    shop.play("check_setups()")


@pytest.mark.parametrize("kind", ["sqlite"])
def test_the_outbox_feeds_the_cluster_of_the_default_or_first_backend(shop):
    shop.play("tell_clusters_apart()")
