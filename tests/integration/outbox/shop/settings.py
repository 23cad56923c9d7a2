import json
import os

from django.db import connections

SECRET_KEY = "none"
INSTALLED_APPS = [
    "django.contrib.contenttypes",
    "shadowq.contrib.django",
    "shadowq.contrib.django.outbox",
]
DATABASES = json.loads(os.environ["DATABASES"])
DATABASE_ROUTERS = [f"{__name__}.Router"]
ROOT_URLCONF = "tests.integration.outbox.shop.tasks"
MAILERS = {"default": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}}
TASKS = {
    "default": {"BACKEND": "shadowq.contrib.django.backend.ShadowQBackend", "OPTIONS": {"URL": os.environ["BROKER"]}}
}


class Router:
    def allow_migrate(self, db, app_label, **_):
        """As with django-tenants, shared apps are not migrated within a tenant."""
        return db != "replica" and not hasattr(connections[db], "tenant")
