"""SHA-384 of a signed message, computed while the caller goes on with the next portion.

The hash takes about as long as reading, AES and writing together, and `hashlib` releases the GIL. A message gets its
own thread, because an executor refuses work once the main thread has ended, as in an `atexit` handler.
"""

import hashlib
from collections import deque
from threading import Condition, Thread
from typing import Final

PARALLEL_BYTES_MIN: Final = 256 << 10
"""Less content is hashed in about the time that a thread takes to start."""
PENDING_MAX: Final = 4
"""Bounds the memory. With only one, nothing would be hashed until the caller had woken up."""
IDLE_S_MAX: Final = 0.1
"""The thread ends after this long without content, so that an abandoned message needs no clean-up."""


class MessageHash:
    """Only one thread at a time may call its methods."""

    def __init__(self) -> None:
        self._hash = hashlib.sha384()
        self._pending: deque[bytes | memoryview] = deque()
        """Includes the portion that the thread is hashing."""
        self._changed = Condition()
        self._thread: Thread | None = None
        self._is_complete = False

    def update(self, content: bytes | memoryview) -> None:
        """The caller must not modify `content` afterwards."""
        if not self._pending and len(content) < PARALLEL_BYTES_MIN:
            self._hash.update(content)
            return
        with self._changed:
            self._changed.wait_for(lambda: len(self._pending) < PENDING_MAX)
            if self._thread is None:
                thread = Thread(target=self._hash_pending, name="keycluster-hash")
                thread.start()
                self._thread = thread
            self._pending.append(content)
            self._changed.notify()

    def digest(self) -> bytes:
        with self._changed:
            thread, self._is_complete = self._thread, True
            self._changed.notify()
        if thread is not None:
            thread.join()
        return self._hash.digest()

    def _hash_pending(self) -> None:
        while self._wait_for_content():
            self._hash.update(self._pending[0])
            with self._changed:
                self._pending.popleft()
                self._changed.notify()

    def _wait_for_content(self) -> bool:
        """Returns False if the thread must end. `update` then starts another."""
        with self._changed:
            self._changed.wait_for(lambda: self._pending or self._is_complete, IDLE_S_MAX)
            if not self._pending:
                self._thread = None
            return bool(self._pending)
