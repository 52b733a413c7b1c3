"""SHA-384 of a signed message, computed while the caller goes on with the next portion.

The hash takes longer than reading, AES and writing together, and `hashlib` releases the GIL.
"""

import hashlib
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final

PARALLEL_BYTES_MIN: Final = 256 << 10
"""Less content is hashed in about the time that a thread takes to start."""
PENDING_MAX: Final = 3
"""Bounds the memory. With only one, the thread would be idle until the caller had woken up."""


class MessageHash:
    """Not thread-safe. Its thread ends when it is freed."""

    def __init__(self) -> None:
        self._hash = hashlib.sha384()
        self._thread: ThreadPoolExecutor | None = None
        self._pending: deque[Future[None]] = deque()

    def update(self, content: bytes | memoryview) -> None:
        """The caller must not modify `content` afterwards."""
        if self._thread is None and len(content) < PARALLEL_BYTES_MIN:
            self._hash.update(content)
            return
        self._thread = self._thread or ThreadPoolExecutor(1, "keycluster-hash")
        self._pending.append(self._thread.submit(self._hash.update, content))
        self._wait(PENDING_MAX)

    def digest(self) -> bytes:
        self._wait(0)
        return self._hash.digest()

    def _wait(self, left: int) -> None:
        while len(self._pending) > left:
            self._pending.popleft().result()
