"""`keycluster` on a machine whose clock is ahead or behind: `python later.py DAYS node run --config …`.

TLS reads the machine's clock by itself, and stored certificates expire after ten years. So it ignores their dates here.
"""

import ssl
import sys
import time
from functools import partialmethod

X509_V_FLAG_NO_CHECK_TIME = 0x200000


def ignore_certificate_dates(patch=setattr) -> None:
    def connect(context, wrap, *arguments, **keywords):
        context.verify_flags |= X509_V_FLAG_NO_CHECK_TIME
        return wrap(context, *arguments, **keywords)

    for name in ("wrap_bio", "wrap_socket"):
        patch(ssl.SSLContext, name, partialmethod(connect, getattr(ssl.SSLContext, name)))


def offset_wall_clock(days: float) -> None:
    """Offsets the source of `RealClock.wall`. The monotonic clock just measures durations."""
    time_ns, ahead_ns = time.time_ns, int(days * 86_400e9)
    time.time_ns = lambda: time_ns() + ahead_ns


if __name__ == "__main__":
    from keycluster.cli.main import main

    offset_wall_clock(float(sys.argv[1]))
    ignore_certificate_dates()
    sys.exit(main(sys.argv[2:]))
