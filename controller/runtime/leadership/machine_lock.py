"""Lets only one controller of this machine act on an owner's program, which usually grants no lease.

The lock is a socket in Linux's abstract namespace, named after the program. It needs no directory that all
accounts can write, and the kernel releases it however the process ends. Its holder answers each connection with its
name, and gives way to `--take-over` from its own account or from root. Other operating systems have no such lock.
"""

import errno
import hashlib
import logging
import os
import socket
import struct
import sys
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from controller.runtime.endpoint import parse_endpoint

ANSWER_S = 2.0  # after which the other side of a connection counts as hanging
_POLL_S = 0.5
_MESSAGE_BYTES = 300
_ASK = b"?"
_TAKE_OVER = b"!"
_HELD = b"-"
_GIVEN_UP = b"+"
_CREDENTIALS = struct.Struct("iII")  # struct ucred: process, account, group
_THIS_MACHINE = frozenset({"localhost", "localhost.localdomain", "::1", "::", "0.0.0.0", "::ffff:127.0.0.1"})  # noqa: S104 - nothing listens there

_log = logging.getLogger(f"iace.{__name__}")


class Rival(NamedTuple):
    """The controller that has the lock; `allows_take_over` is False if it belongs to another account."""

    name: str
    allows_take_over: bool = True


class MachineLock:
    """One controller's lock on the `program`; `name` is its display name. Safe from any thread.

    Attributes:
        taken_by: the controller that has taken the lock from this one; "" if none has.
    """

    def __init__(self, program: str, name: str) -> None:
        self.taken_by = ""
        self._address = socket_address(program)
        self._name = name
        self._listener: socket.socket | None = None
        self._is_supported = sys.platform == "linux"
        self._is_taking_over = False  # from a holder that hangs
        self._calls = threading.Lock()

    def acquire(self, *, take_over: bool = False) -> Rival | None:
        """Take or keep the lock; returns the controller that has it instead.

        A holder that hangs cannot prevent a takeover. The request waits in its socket, and stops it when it wakes up.
        """
        with self._calls:
            self.taken_by = ""
            if self._listener is not None or not self._is_supported or self._bind():
                return None
            take_over = take_over or self._is_taking_over
            rival, answer = self._ask(_TAKE_OVER if take_over else _ASK)
            if self._bind():
                return None
            self._is_taking_over = take_over and answer != _HELD
            return None if self._is_taking_over else rival

    def renew(self) -> Rival | None:
        """Keep the lock, unless it was taken over; returns the controller that has it instead."""
        with self._calls:
            self._answer_requests()  # after this process has hung, its thread may not have had its turn yet
            if self.taken_by:
                return Rival(self.taken_by)
            if self._listener is not None:
                return None
        return self.acquire()

    def release(self) -> None:
        """Let another controller take the lock."""
        with self._calls:
            self._is_taking_over = False
            self._close()

    def _bind(self) -> bool:
        """Try to become the holder; returns False if there is another one."""
        try:
            listener = socket.create_server(self._address, family=socket.AF_UNIX)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return False
            _log.warning("IACE cannot see whether another controller on this machine governs the system: %s", error)
            self._is_supported = False
            return True
        listener.settimeout(0.0)
        self._listener = listener
        self._is_taking_over = False
        threading.Thread(target=self._serve, args=(listener,), name="iace-machine-lock", daemon=True).start()
        return True

    def _ask(self, request: bytes) -> tuple[Rival, bytes]:
        """Send a request to the holder; returns the holder, and its answer, which is empty if it hangs."""
        rival = Rival("a process on this machine that does not answer")
        with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(ANSWER_S)
            connection.connect(self._address)
            process, account = _peer(connection)
            rival = Rival(f"process {process} on this machine, which does not answer", os.geteuid() in (0, account))
            connection.sendall(request + self._name.encode())
            if answer := connection.recv(_MESSAGE_BYTES):
                return rival._replace(name=_name_in(answer)), answer[:1]
        return rival, b""

    def _serve(self, listener: socket.socket) -> None:
        """Answer until the lock is released. A call that waited on the socket would keep its name after `close`."""
        while self._listener is listener:
            time.sleep(_POLL_S)
            with self._calls:
                self._answer_requests()

    def _answer_requests(self) -> None:
        while self._listener is not None:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            with suppress(OSError), connection:
                connection.settimeout(ANSWER_S)
                request = connection.recv(_MESSAGE_BYTES)
                # Any account can connect, and must not be able to stop a controller that it could not kill.
                if request.startswith(_TAKE_OVER) and _peer(connection)[1] in (0, os.geteuid()):
                    self.taken_by = _name_in(request)
                    self._close()
                connection.sendall((_GIVEN_UP if self.taken_by else _HELD) + self._name.encode())

    def _close(self) -> None:
        if self._listener is not None:
            self._listener.close()
            self._listener = None


class MachineLocks:
    """One controller's locks on all that it changes. It has all of them or none; the methods are `MachineLock`'s."""

    def __init__(self, programs: Iterable[str], name: str) -> None:
        self._locks = [MachineLock(program, name) for program in sorted(set(programs))]

    @property
    def taken_by(self) -> str:
        """The controller that has taken one of the locks; "" if none has."""
        return max(lock.taken_by for lock in self._locks)

    def acquire(self, *, take_over: bool = False) -> Rival | None:
        """Take or keep the locks; returns the controller that has one instead."""
        rival = next(filter(None, (lock.acquire(take_over=take_over) for lock in self._locks)), None)
        if rival is not None:  # a controller that only waits must not exclude a third one
            self.release()
        return rival

    def renew(self) -> Rival | None:
        """Keep the locks, unless one was taken over; returns the controller that has it instead."""
        return next(filter(None, (lock.renew() for lock in self._locks)), None)

    def release(self) -> None:
        """Let other controllers take the locks."""
        for lock in self._locks:
            lock.release()


def socket_address(program: str) -> str:
    """Return the address of the lock on a program."""
    return f"\0iace/{hashlib.sha256(program.encode()).hexdigest()}"


def program_at(url: str) -> str:
    """Return the name of the program at a URL, which all usual spellings of that share; `ConfigInvalidError` if bad.

    Host names are not resolved, because several programs may share the address of one proxy.
    """
    endpoint = parse_endpoint(url)
    host = endpoint.host.rstrip(".")
    if host in _THIS_MACHINE or host == socket.gethostname().lower():
        host = "127.0.0.1"
    return replace(endpoint, scheme="http", host=host).url


def _peer(connection: socket.socket) -> tuple[int, int]:
    """The process and the account at the other end, as the kernel reports them."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    process, account, _ = _CREDENTIALS.unpack(credentials)
    return process, account


def _name_in(message: bytes) -> str:
    """The sender's name, without characters that could control a terminal."""
    return "".join(filter(str.isprintable, message[1:].decode(errors="replace"))) or "an unnamed controller"
