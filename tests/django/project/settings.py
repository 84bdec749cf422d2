import os

INSTALLED_APPS = ["shop", "regent_client.django"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": "127.0.0.1",
        "PORT": os.environ["SHOP_PORT"],
        "USER": "mysite",
        "PASSWORD": os.environ["SHOP_PASSWORD"],
        "NAME": os.environ["SHOP_DATABASE"],
        # Without health checks, so that only `job_scope` can replace a broken connection.
        "CONN_MAX_AGE": None,
    },
    "sqlite": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
    "archive": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
TIME_ZONE = "Asia/Tokyo"
CACHES = {"default": {"BACKEND": "shop.cache.Cache"}}
TASKS = {"default": {"BACKEND": "regent_client.django.backend.RegentBackend", "QUEUES": ["default", "mail"], "OPTIONS": {}}}
TEST_RUNNER = "regent_client.django.testing.RegentTestRunner"
