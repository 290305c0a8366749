"""Elects one of several controllers as the leader of a plant, by a row in a shared PostgreSQL database.

The leader increments the row's `beat` several times during a lease. A standby takes over once the row has not changed
for the length of a lease by its own monotonic clock, so clocks of different machines are never compared. A takeover
raises the row's epoch, and each write to the journal checks the epoch in the same transaction, so a leader that was
suspended can write nothing. Two controllers may briefly believe that they lead; only one of them can act.
"""

import os
import socket
import stat
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from controller.runtime.leadership.plant_lease import Identity
from metrics.errors import ConfigInvalidError, JournalAwayError, NotLeaderError, StoreFailedError
from metrics.tls_trust import trusted_file

if TYPE_CHECKING:
    import psycopg


CONNECT_S = 2  # libpq's shortest limit
INSTALL = "install it: pip install 'psycopg[binary]>=3.3', or pipx inject iace 'psycopg[binary]>=3.3'"


class Database:
    """A PostgreSQL database, connected at the first statement and again after a failure; safe from any thread.

    Every statement is its own transaction, sent in one message: a controller that was suspended within a longer one
    would hold its locks meanwhile. A statement without an answer may or may not take effect. Cancelling it does not
    help, since a cancelled commit that waits for a replica is reported as done. So the connection is closed instead,
    and the error says that the outcome is unknown.

    Args:
        url: libpq's connection string or URL, without a password.
        deadline_s: longest duration of a call, plus `CONNECT_S` if it must connect first.
        connection: the connection's name in `pg_stat_activity`.
    """

    def __init__(self, url: str, deadline_s: float, connection: str = "iace") -> None:
        self.name = _described(url)
        self.deadline_s, self._url, self._connection_name = deadline_s, url, connection
        self._connection: psycopg.Connection[tuple[Any, ...]] | None = None
        self._lock = threading.Lock()

    def execute(self, statement: str, values: Mapping[str, object] | None = None) -> list[tuple[Any, ...]]:
        """Execute a statement, and return its rows, if any.

        Raises:
            JournalAwayError: there is no answer; whether the statement has taken effect is unknown.
            StoreFailedError: the database refuses it, and has changed nothing.
        """
        import psycopg  # noqa: PLC0415 - an optional extra

        with self._lock:
            ends_s = time.monotonic() + self.deadline_s
            try:
                connection = self._connected()
                with connection.cursor() as cursor:
                    connection.ends_s = max(ends_s, time.monotonic() + self.deadline_s / 2)  # type: ignore[attr-defined]
                    cursor.execute(statement.encode(), values)
                    return cursor.fetchall() if cursor.description else []
            except (
                psycopg.OperationalError,
                psycopg.InterfaceError,
                psycopg.errors.ReadOnlySqlTransaction,  # a failover is under way: connect again, to the new primary
            ) as error:
                self._disconnect()
                raise JournalAwayError(f"{self.name} does not answer: {_first_line(error)}") from error
            except psycopg.Error as error:
                raise StoreFailedError(f"{self.name}: {_first_line(error)}") from error

    def local_address(self) -> str | None:
        """This machine's address on the connection to the database; None over a UNIX socket."""
        with self._lock:
            if self._connection is None or self._connection.closed:
                return None
            with socket.socket(fileno=os.dup(self._connection.fileno())) as connection_socket:
                name = connection_socket.getsockname()
            return str(name[0]) if isinstance(name, tuple) else None

    def is_pooled(self) -> bool:
        """Whether the connection passes a pooler, such as PgBouncer.

        Raises:
            JournalAwayError: there is no answer.
        """
        backend_pid = self.execute("SELECT pg_backend_pid()")[0][0]
        with self._lock:
            return self._connection is not None and self._connection.info.backend_pid != backend_pid

    def another(self) -> Database:
        """The same database over a new connection."""
        return Database(self._url, self.deadline_s)

    def close(self) -> None:
        """Close the connection."""
        with self._lock:
            self._disconnect()

    def _connected(self) -> psycopg.Connection[tuple[Any, ...]]:
        if self._connection is None or self._connection.closed:
            with _private_files(_with_authorities(self._url)) as url:
                self._connection = _bounded_connection().connect(
                    url,
                    autocommit=True,
                    connect_timeout=CONNECT_S,
                    application_name=self._connection_name,
                    prepare_threshold=None,  # poolers do not support prepared statements
                )
        return self._connection

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()


def _with_authorities(url: str) -> str:
    """The address with IACE's trusted authorities, if libpq is to verify the server and has none of its own."""
    from psycopg.conninfo import conninfo_to_dict, make_conninfo  # noqa: PLC0415 - an optional extra

    parameters = conninfo_to_dict(url)
    is_verified = parameters.get("sslmode", os.environ.get("PGSSLMODE")) == "verify-full"
    is_named = "sslrootcert" in parameters or "PGSSLROOTCERT" in os.environ
    if not is_verified or is_named or (Path.home() / ".postgresql/root.crt").exists():
        return url
    return make_conninfo(url, sslrootcert=trusted_file())


@contextmanager
def _private_files(url: str) -> Iterator[str]:
    """The address with private copies of its files: libpq ignores files that a group may read.

    In Kubernetes, the pod's group can read each file of a mounted secret.
    """
    from psycopg.conninfo import conninfo_to_dict, make_conninfo  # noqa: PLC0415 - an optional extra

    parameters = conninfo_to_dict(url)
    files = {
        "passfile": parameters.get("passfile") or os.environ.get("PGPASSFILE") or Path.home() / ".pgpass",
        "sslkey": parameters.get("sslkey") or os.environ.get("PGSSLKEY") or Path.home() / ".postgresql/postgresql.key",
    }
    with ExitStack() as stack:
        for name, file in files.items():
            with suppress(OSError):  # libpq does without it, or says so
                path = Path(str(file))
                if path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
                    copy = stack.enter_context(tempfile.NamedTemporaryFile())  # for its owner alone
                    copy.write(path.read_bytes())
                    copy.flush()
                    parameters[name] = copy.name
        yield make_conninfo("", **parameters)


def _bounded_connection() -> type[psycopg.Connection[tuple[Any, ...]]]:
    import psycopg  # noqa: PLC0415 - an optional extra

    class Bounded(psycopg.Connection[tuple[Any, ...]]):
        """A connection whose calls fail once `ends_s` has passed on the monotonic clock."""

        ends_s = float("inf")

        def wait(self, gen: Any, interval: float = 0.1, timeout: float | None = None) -> Any:  # noqa: ANN401 - psycopg's
            """Wait for the server until the deadline."""
            left_s = max(0.0, self.ends_s - time.monotonic())
            return super().wait(gen, interval, left_s if timeout is None else min(timeout, left_s))

    return Bounded


def require_driver() -> None:
    """Check that the driver is installed.

    Raises:
        ConfigInvalidError: it is not; the message says how to install it.
    """
    try:
        import psycopg  # noqa: F401, PLC0415 - an optional extra
    except ImportError as error:
        raise ConfigInvalidError("journal.url", [f"a PostgreSQL needs the package psycopg: {INSTALL}"]) from error


def _described(url: str) -> str:
    """The database's display name: host, port and database, without secrets."""
    import psycopg.conninfo  # noqa: PLC0415 - an optional extra

    try:
        parts = psycopg.conninfo.conninfo_to_dict(url)
    except psycopg.ProgrammingError as error:
        raise ConfigInvalidError("journal.url", [f"expected a PostgreSQL address, but {_first_line(error)}"]) from error
    host = parts.get("host") or parts.get("service") or "localhost"
    port = f":{parts['port']}" if "port" in parts else ""
    return f"PostgreSQL {host}{port}/{parts.get('dbname') or ''}".rstrip("/")


def _first_line(error: BaseException) -> str:
    return (str(error).strip() or type(error).__name__).splitlines()[0]


LOOKS = 10  # reads of the row during a lease
RENEWALS = 4  # renewals of the row during a lease
RETRY_S = 0.5  # after a renewal without an answer

FIRST = """
INSERT INTO iace_lease VALUES (%(plant)s, 0, 0, '', '', '', 0)
ON CONFLICT DO NOTHING"""
LOOK = "SELECT epoch, beat, holder, name, address, at_s FROM iace_lease WHERE plant = %(plant)s"
TAKE_OVER = """
UPDATE iace_lease SET epoch = epoch + 1, beat = 0, holder = %(holder)s, name = %(name)s,
       address = %(address)s
 WHERE plant = %(plant)s AND epoch = %(epoch)s AND beat = %(beat)s RETURNING epoch, at_s"""
RENEW = """
UPDATE iace_lease SET beat = beat + 1, at_s = greatest(at_s, %(now_s)s)
 WHERE plant = %(plant)s AND epoch = %(epoch)s RETURNING epoch"""
RAISE = """
UPDATE iace_lease SET epoch = greatest(epoch, %(seen)s) + 1, beat = beat + 1
 WHERE plant = %(plant)s AND epoch = %(epoch)s RETURNING epoch"""
RELEASE = """
UPDATE iace_lease SET holder = '', address = '', beat = beat + 1, at_s = greatest(at_s, %(now_s)s)
 WHERE plant = %(plant)s AND epoch = %(epoch)s RETURNING epoch"""


@dataclass(frozen=True, slots=True)
class LeaseRow:
    """The lease on a plant, as stored in the database.

    Attributes:
        epoch: counts the takeovers, and the leader's connections to its plant.
        beat: changes while the leader is alive.
        holder: identity of the leader; empty after the lease was released.
        name: display name of the leader.
        address: of the leader's API; empty if it has none.
        at_s: the governor's time of the last renewal, s.
    """

    epoch: int
    beat: int
    holder: str
    name: str
    address: str
    at_s: float


class SharedLease:
    """The lease on a plant, from the view of one controller.

    Args:
        database: contains the row; only the renewing thread uses it while the lease is held.
        plant: the row's name, the same for all controllers of the plant.
        identity: the name of this process, and of its dead predecessor, whose lease it may take immediately.
        name: display name of this process.
        lease_s: longest time without a renewal.

    Attributes:
        address: of its API, to which standbys refer their clients; empty if it serves only its own machine.
        epoch: the epoch with which this controller writes; 0 while it does not lead.
        at_s: the governor's time at the takeover, s.
        renewed: number of answered renewals.
        succeeds: whether it has taken over from another controller, which may still hold the plant.
    """

    def __init__(self, database: Database, plant: str, *, identity: Identity, name: str, lease_s: float) -> None:
        self.plant, self.address, self.epoch, self.at_s, self.renewed = plant, "", 0, 0.0, 0
        self.succeeds = False
        self._database, self._lease_s = database, lease_s
        self._own_row = {"plant": plant, "holder": identity.name, "name": name}
        self._own_names = frozenset(name for name in (identity.name, identity.predecessor) if name)
        self._last: LeaseRow | None = None
        self._unchanged_s = 0.0
        self._answered_s: float | None = None  # when the latest read was started, if it was answered
        self._claimed_epoch = -1  # the epoch after the latest takeover from another controller
        self._epoch_lock = threading.Lock()  # the epoch, which the renewing thread reads
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None

    def read_row(self) -> LeaseRow | None:
        """Read the row; None if there was no controller yet.

        Raises:
            JournalAwayError: the database does not answer.
        """
        rows = self._database.execute(LOOK, {"plant": self.plant})
        return LeaseRow(*rows[0]) if rows else None

    def stand_by(
        self, stopped: Callable[[], bool], waiting: Callable[[LeaseRow | None], None], *, yielding: bool = False
    ) -> bool:
        """Wait until this controller leads; False if it was `stopped` before.

        `waiting` is called with the row at each check, and with None if the database does not answer. A controller that
        has just stepped down is `yielding`: it waits for the length of a lease, even without a leader, unless another
        one leads meanwhile.
        """
        while not stopped():
            row = self.try_to_lead(time.monotonic(), yielding=yielding)
            if self.epoch:
                return True
            yielding = yielding and (row is None or row.holder in ("", *self._own_names))
            waiting(row)
            time.sleep(self._lease_s / LOOKS)
        return False

    def try_to_lead(self, now_s: float, *, yielding: bool = False) -> LeaseRow | None:
        """Read the row once, and take over if its leader is gone; returns the row, or None without an answer.

        Time in which the database did not answer does not count as silence of the leader, which could not renew either.
        The silence before that still counts; otherwise an unreliable database would prevent every takeover.
        """
        answered_s, self._answered_s = self._answered_s, None
        try:
            row = self.read_row()
            if row is None:
                self._database.execute(FIRST, {"plant": self.plant})
                row = self.read_row()
            if row is None:
                return None
            if self._last is None or (row.epoch, row.beat) != (self._last.epoch, self._last.beat):
                self._unchanged_s = 0.0
            elif answered_s is not None:
                self._unchanged_s += now_s - answered_s
            self._last, self._answered_s = row, now_s
            is_own = row.holder in ("", *self._own_names) and not yielding
            if is_own or self._unchanged_s >= self._lease_s:
                self._take_over(row)
        except JournalAwayError:
            return None  # if the takeover was stored nevertheless, the next read shows this controller as the holder
        return row

    def keep(self, now_s: Callable[[], float], lost: Callable[[Exception], None]) -> None:
        """Start a thread that renews the lease; `lost` is called once if another controller has taken over."""
        self._thread = threading.Thread(target=self._renew, args=(now_s, lost), name="lease", daemon=True)
        self._thread.start()

    def raise_epoch(self, latest_epoch: int) -> int:
        """Raise the epoch above `latest_epoch` and every earlier one, and return it; only the leader can do so.

        Raises:
            NotLeaderError: another controller leads.
            JournalAwayError: the database does not answer.
        """
        with self._epoch_lock:
            rows = self._database.execute(RAISE, {"plant": self.plant, "epoch": self.epoch, "seen": latest_epoch})
            if not rows:
                raise self._lost_lead()
            epoch: int = rows[0][0]
            self.epoch = epoch
            return epoch

    def release(self, now_s: float) -> None:
        """Release the lease, so that another controller can take over immediately."""
        self.stop()
        with self._epoch_lock:
            if self.epoch:
                self._database.execute(RELEASE, {"plant": self.plant, "epoch": self.epoch, "now_s": now_s})
            self.epoch = 0

    def stop(self) -> None:
        """Stop renewing; the lease expires."""
        self._stopping.set()
        self.join()

    def join(self) -> None:
        """Wait for the end of the renewing thread."""
        if self._thread is not None:
            self._thread.join()

    def renew(self, now_s: float) -> None:
        """Renew the lease; `now_s` is the governor's time.

        Raises:
            NotLeaderError: another controller leads.
            JournalAwayError: the database does not answer; no other controller can take over either.
        """
        with self._epoch_lock:
            if not self._database.execute(RENEW, {"plant": self.plant, "epoch": self.epoch, "now_s": now_s}):
                raise self._lost_lead()
            self.renewed += 1

    def _take_over(self, row: LeaseRow) -> None:
        values = {**self._own_row, "address": self.address, "epoch": row.epoch, "beat": row.beat}
        is_own = row.holder in self._own_names
        succeeds = (is_own and row.epoch == self._claimed_epoch) or (not is_own and row.holder != "")
        if succeeds and not is_own:
            self._claimed_epoch = row.epoch + 1  # needed if the answer is lost
        if rows := self._database.execute(TAKE_OVER, values):
            self.epoch, self.at_s = rows[0]
            self.succeeds = succeeds

    def _renew(self, now_s: Callable[[], float], lost: Callable[[Exception], None]) -> None:
        wait_s = 0.0
        while not self._stopping.wait(wait_s):
            wait_s = self._lease_s / RENEWALS
            try:
                self.renew(now_s())
            except StoreFailedError:
                wait_s = min(wait_s, RETRY_S)
            except Exception as error:  # noqa: BLE001 - without this thread the controller must stop
                lost(error)
                return

    def _lost_lead(self) -> NotLeaderError:
        self.epoch = 0
        return NotLeaderError(f"another controller leads {self.plant} now: this one stands by again")
