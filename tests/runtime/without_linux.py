"""``ayder`` with the Linux-only calls hidden, as on macOS: ``python -m tests.runtime.without_linux serve ...``.

The fake ``F_FULLFSYNC`` appends the name of each synced file to ``$SYNC_LOG``, and first waits while ``$SYNC_LOG.hold`` exists.
Plain ``fsync`` is hidden too, so any call of it fails. Trio and ``selectors`` keep epoll, in place of kqueue.
"""

import errno
import fcntl
import os
import select
import selectors  # noqa: F401  (chooses its default while epoll is there)
import socket
import sys
import time
import types

import trio  # noqa: F401

F_FULLFSYNC = 51
HIDDEN = {
    os: "eventfd eventfd_read eventfd_write fdatasync fsync posix_fadvise posix_fallocate pwritev sched_getaffinity",
    socket: "TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME",
}


def hide_linux(sync_log: str) -> None:
    fsync, real_fcntl, socketpair = os.fsync, fcntl.fcntl, socket.socketpair

    def fake_fcntl(fd, command, *arguments):
        if command != F_FULLFSYNC:
            return real_fcntl(fd, command, *arguments)
        with open(sync_log, "a") as log:
            print(os.readlink(f"/proc/self/fd/{fd}"), file=log)
        while os.path.exists(sync_log + ".hold"):
            time.sleep(0.01)
        return fsync(fd)

    def fake_socketpair(family=None, kind=socket.SOCK_STREAM, *arguments):
        if kind == socket.SOCK_SEQPACKET:
            raise OSError(errno.EPROTONOSUPPORT, "Protocol not supported")
        return socketpair(family, kind, *arguments)

    fcntl.F_FULLFSYNC, fcntl.fcntl, socket.socketpair = F_FULLFSYNC, fake_fcntl, fake_socketpair
    for module, names in HIDDEN.items():
        for name in names.split():
            delattr(module, name)
    portable = sys.modules["select"] = types.ModuleType("select")
    vars(portable).update({name: value for name, value in vars(select).items() if not name.lower().startswith("epoll")})


if __name__ == "__main__":
    hide_linux(os.environ["SYNC_LOG"])
    from ayder.__main__ import main

    sys.exit(main())
