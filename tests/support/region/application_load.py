"""An application whose threads share a `SyncKeyClient`, and encrypt and decrypt until they are stopped."""

import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.support.waiting import wait_for

THREADS = 4


class ApplicationLoad:
    def __init__(self, client, key):
        self._client, self._key = client, key
        self._stored = []
        self.calls = []
        """The duration of each call."""
        self.regions = []
        """The region of each Encrypt."""
        self.workers = []
        self.stopping = threading.Event()

    def work(self):
        """Decrypts data of any age. The first failed call ends it."""
        while not self.stopping.is_set():
            plaintext = os.urandom(32)
            encrypted = self._timed(self._client.encrypt, key_id=self._key, plaintext=plaintext)
            text = self._timed(self._client.encrypt_text, key_id=self._key, plaintext=plaintext)
            self._stored.append((plaintext, encrypted.ciphertext_blob, text))
            plaintext, blob, text = random.choice(self._stored)
            assert self._timed(self._client.decrypt, ciphertext_blob=blob).plaintext == plaintext
            assert self._timed(self._client.decrypt_text, text=text) == plaintext
            self.regions.append(encrypted.key_id.split(":")[3])

    def _timed(self, method, **request):
        began = time.monotonic()
        response = method(**request)
        self.calls.append(time.monotonic() - began)
        return response

    def wait_until_served_by(self, region, rounds=50):
        start = len(self.regions)

        def is_served():
            for worker in self.workers:
                if worker.done():
                    worker.result()
            return self.regions[start:][-rounds:] == [region] * rounds

        wait_for(is_served, seconds_max=60)


@contextmanager
def application_load(client, key):
    """Raises the error of any call that has failed."""
    load = ApplicationLoad(client, key)
    with ThreadPoolExecutor(THREADS) as pool:
        load.workers = [pool.submit(load.work) for _ in range(THREADS)]
        try:
            yield load
        finally:
            load.stopping.set()
    for worker in load.workers:
        worker.result()
    print(f"\n{len(load.calls):,} calls, none failed, the slowest took {max(load.calls):.1f} s")
