"""Turns the outbox on."""

from django.apps import AppConfig
from django.core.checks import register
from django.db.models.signals import post_migrate, pre_migrate


class OutboxConfig(AppConfig):
    name = "shadowq.contrib.django.outbox"
    label = "shadowq_outbox"
    verbose_name = "ShadowQ's outbox"

    def ready(self) -> None:
        from shadowq.contrib.django.outbox import checks, on_commit, tables  # noqa: PLC0415 - this turns it on

        on_commit.install()
        register(checks.check)
        pre_migrate.connect(tables.before_migrations, sender=self)
        post_migrate.connect(tables.after_migrations, sender=self)
