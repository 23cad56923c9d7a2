"""All that a Django project knows of ShadowQ."""

import json
import os

import django

SECRET_KEY = "tests"
TIME_ZONE = None  # or Django changes that of the whole test process
INSTALLED_APPS = ["shadowq.contrib.django", *(["django_tasks"] if django.VERSION < (6,) else [])]
TASKS = {
    "default": {
        "BACKEND": "shadowq.contrib.django.backend.ShadowQBackend",
        "QUEUES": ["default", "mail.out"],
        "OPTIONS": json.loads(os.environ.get("SETTINGS", "{}")),
    }
}
