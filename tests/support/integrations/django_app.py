"""A Django application and a Celery task that each mix KMS calls with database queries."""

import os
import sys
import threading

from celery import Celery
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpResponse
from django.urls import path

from keycluster import SyncKeyClient, load_private_key

DATABASE = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(
    ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], DATABASES={"default": DATABASE}, DEBUG=True, SECRET_KEY="test"
)

client = SyncKeyClient.from_endpoints(os.environ["KEYCLUSTER_ENDPOINTS"], az=os.environ["AZ"], timeout=30)
signer = load_private_key(client, "alias/signer")  # A call before the server forks.
assert "uwsgi" not in sys.modules or threading.active_count() == 1, "a thread could make a forked worker hang"

# Celery's file system broker won't do: the worker can take a message's file before it is written, and then exits.
celery = Celery(broker=f"redis+socket://{os.getcwd()}/broker", backend=f"file://{os.getcwd()}/results")
celery.conf.worker_prefetch_multiplier = 0


@celery.task(name="round_trip")
def round_trip(value):
    """Returns the value, and the nodes that this process is connected to."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT %s", [client.encrypt_text(value, key_id="alias/app")])
        [plaintext] = client.map(client.decrypt_text, ({"text": text} for (text,) in cursor))
    signer.public_key().verify(signer.sign(plaintext), plaintext)
    return " ".join([plaintext.decode(), *(node.node for node in client.statistics() if node.is_connected)])


urlpatterns = [
    path("direct/<value>", lambda _request, value: HttpResponse(round_trip.run(value))),
    path("task/<value>", lambda _request, value: HttpResponse(round_trip.delay(value).get(60, interval=0.05))),
]
application = get_wsgi_application()
