"""Receives the lines of a log as syslog datagrams, on a unix socket or by UDP.

Balancers do not wait for a full socket, and the kernel keeps only a few hundred datagrams. So a thread receives them
all the time. Linux counts the UDP datagrams that it drops. For a unix socket only the sender learns of a loss, so a
queue that was found full counts as one.
"""

import errno
import select
import socket
import stat
import struct
import sys
import threading
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

from controller.readers.logs.follower import Follower, LineQueue, LogProblem, NewLines
from controller.sources.live_log.settings import LogSource, SourceKind

DATAGRAM_BYTES_MAX = 16_384  # HAProxy sends 1,024 by default, and nginx 4,096 at most
BUFFER_BYTES = 8 << 20  # that the kernel is asked for; net.core.rmem_max limits it
BUFFERED_BYTES_EACH = 2304  # that the kernel charges for a datagram of a usual line, at most
BURST_RATE = 50_000.0  # lines a second that must not fill the socket while the thread pauses
PAUSE_MIN_S, PAUSE_MAX_S = 0.001, 0.02  # a pause saves waking up for each datagram
BATCH_MAX = 4096  # datagrams
STOP_MS = 100  # within which the thread notices that it should end
IN_USE = LogProblem("another process listens there", "Stop it, or choose another socket here and at the balancer")
QUEUE_LENGTH_MIN = 512  # as systemd sets it; the kernel's default is 10
RAISE_QUEUE_LENGTH = "Raise the sysctl net.unix.max_dgram_qlen and restart IACE, or use udp:HOST:PORT or a file"
_CLOSED = (
    "Only IACE's user and group may write to this socket. If the balancer's workers run as another user, such as "
    "www-data, give the socket's folder their group and mode 750, and restart IACE"
)
_QUEUE_LENGTH = Path("/proc/sys/net/unix/max_dgram_qlen")
_SO_MEMINFO, _MEMINFO = 55, struct.Struct("9I")  # of Linux; the last number counts dropped datagrams
_DROPPED = {
    SourceKind.UNIX: LogProblem("the socket was full, so the balancer may have dropped lines", RAISE_QUEUE_LENGTH),
    SourceKind.UDP: LogProblem(
        "the socket was full, and lines were lost", "Raise the sysctl net.core.rmem_max and restart IACE, or use a file"
    ),
}


class SyslogSocket(Follower):
    """A socket on which IACE listens; `name` is its source as configured."""

    def __init__(self, name: str, source: LogSource) -> None:
        self.name = name
        self._source = source
        self._queue = LineQueue()
        self._socket: socket.socket | None = None
        self._thread: threading.Thread | None = None
        self._stop = threading.Event()
        self._inode: int | None = None  # of the file of a unix socket
        self._was_full = False
        self._drops = 0
        self._obstacle = ""

    def read(self) -> NewLines:
        """The lines since the last call; listens first if it does not yet, or if its socket's file was removed."""
        if self._inode is not None and self._inode != _inode_of(Path(self._source.place)):
            self.close()
        if self._socket is None and (problem := self._listen()):
            return NewLines(problem=problem)
        lines = self._queue.take()
        was_full, self._was_full = self._was_full, False
        drops = self._new_drops()
        if not drops and not was_full:
            return replace(lines, obstacle=self._obstacle)
        received = sum(data.count(b"\n") for data in lines.streams.values())
        lost_share = max(lines.lost_share, drops / max(1, drops + received))
        return replace(lines, problem=_DROPPED[self._source.kind], lost_share=lost_share)

    def close(self) -> None:
        """Stop listening, and remove the file of a unix socket."""
        self._stop.set()
        if self._thread is not None:
            self._thread.join()
        if self._socket is not None:
            self._socket.close()
        if self._inode is not None and self._inode == _inode_of(path := Path(self._source.place)):
            with suppress(OSError):
                path.unlink()
        self._socket = self._thread = self._inode = None

    def _listen(self) -> LogProblem | None:
        is_unix, path = self._source.kind is SourceKind.UNIX, Path(self._source.place)
        try:
            self._socket = _bind_unix(path) if is_unix else _bind_udp(self._source.place, self._source.port)
        except (OSError, UnicodeError) as error:
            if isinstance(error, OSError) and error.errno == errno.EADDRINUSE:
                return IN_USE
            reason = getattr(error, "strerror", None) or error
            to_do = "Name a new file in a folder that IACE may write to" if is_unix else "Name a local address"
            return LogProblem(f"IACE cannot listen there: {reason}", to_do)
        self._inode, self._drops = _inode_of(path) if is_unix else None, 0
        self._obstacle = _CLOSED if is_unix and _is_open_to_others(path.parent) else ""
        buffered = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) // BUFFERED_BYTES_EACH
        self._stop.clear()
        arguments = self._socket, (unix_queue_length() or QUEUE_LENGTH_MIN) if is_unix else buffered
        self._thread = threading.Thread(target=self._receive, args=arguments, name="iace-syslog", daemon=True)
        self._thread.start()
        return None

    def _receive(self, listener: socket.socket, capacity: int) -> None:
        """Move datagrams to the queue until `close`; the socket holds `capacity` of them."""
        poll, pause_s = select.poll(), min(PAUSE_MAX_S, capacity / BURST_RATE)
        poll.register(listener, select.POLLIN)
        listener.setblocking(False)  # noqa: FBT003 - it has no keyword
        while not self._stop.is_set():
            if not poll.poll(STOP_MS):
                continue
            datagrams = []
            try:
                for _ in range(BATCH_MAX):
                    datagrams.append(listener.recv(DATAGRAM_BYTES_MAX).rstrip(b"\n\0"))  # noqa: PERF401 - kept after the error
            except OSError:
                pass  # it is empty
            self._was_full |= self._source.kind is SourceKind.UNIX and len(datagrams) > capacity
            if datagrams:
                self._queue.put(self.name, b"\n".join([*datagrams, b""]))
            if pause_s >= PAUSE_MIN_S and len(datagrams) < BATCH_MAX:
                self._stop.wait(pause_s)

    def _new_drops(self) -> int:
        """The datagrams that the kernel has dropped since the last call; 0 if it does not tell."""
        before = self._drops
        if self._socket is not None and sys.platform == "linux":
            with suppress(OSError, struct.error):
                *_, self._drops = _MEMINFO.unpack(
                    self._socket.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMINFO.size)
                )
        return max(0, self._drops - before)


def unix_queue_length() -> int | None:
    """How many datagrams a unix socket holds; None if that is unknown."""
    try:
        return int(_QUEUE_LENGTH.read_text(encoding="ascii"))
    except OSError, ValueError:
        return None


def _bind_unix(path: Path) -> socket.socket:
    """Listen at a path. A socket that an ended process has left there is replaced, and nothing else is."""
    if _inode_of(path) is not None:
        if not stat.S_ISSOCK(path.lstat().st_mode):
            raise FileExistsError(errno.EEXIST, "it exists, and is no socket")
        with closing(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)) as probe:
            if probe.connect_ex(str(path)) != errno.ECONNREFUSED:
                raise OSError(errno.EADDRINUSE, "in use")
        path.unlink()
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        listener.bind(str(path))
        # A sender can make a server look bad. So either the folder or the socket must be closed to other users.
        path.chmod(0o660 if _is_open_to_others(path.parent) else 0o666)
    except OSError:
        listener.close()
        raise
    return listener


def _is_open_to_others(folder: Path) -> bool:
    with suppress(OSError):
        return bool(folder.stat().st_mode & stat.S_IXOTH)
    return True


def _bind_udp(host: str, port: int) -> socket.socket:
    family, kind, protocol, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
    listener = socket.socket(family, kind, protocol)
    try:
        with suppress(OSError):  # some systems refuse it instead of lowering it
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
        listener.bind(address)
    except OSError:
        listener.close()
        raise
    return listener


def _inode_of(path: Path) -> int | None:
    try:
        return path.lstat().st_ino
    except OSError:
        return None
