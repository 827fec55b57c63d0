import os

INSTALLED_APPS = ["ayder.client.django", "project"]
ROOT_URLCONF = "project.urls"
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates"}]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"

database = os.environ["SITE_DATABASE"]  # a file, which the worker's children share with the tests
DATABASES = {
    "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": database, "TEST": {"NAME": database}},
    "other": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
}

options = {"NAME": "site", "URL": os.environ["SITE_URL"], "TOKEN": os.environ["SITE_TOKEN"], "TIMEOUT": 60}
backend = {"BACKEND": "ayder.client.django.Backend", "QUEUES": ["default", "mail"]}
TASKS = {
    "default": backend | {"OPTIONS": options | {"ON_COMMIT": True, "COMMIT_TIMEOUT": 10}},
    "at_once": backend | {"OPTIONS": options | {"ON_COMMIT": False}},
    "undecided": backend | {"OPTIONS": options},
    "undeployed": backend | {"OPTIONS": options | {"ON_COMMIT": True, "NAME": "undeployed"}},
    "slow": backend | {"QUEUES": ["default"], "OPTIONS": options | {"NAME": "slow"}},
    "reader": backend | {"OPTIONS": options},
    "immediate": {"BACKEND": f"{os.environ['SITE_PACKAGE']}.backends.immediate.ImmediateBackend"},
}
