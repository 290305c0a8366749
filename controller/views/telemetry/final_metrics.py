"""Exports the metrics of a run that ends before a scrape: to a file for node_exporter, to a Pushgateway, or both.

A destination that cannot work is refused before the run. If it fails only at the end, the run says so, and keeps its
exit code.
"""

import errno
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from tempfile import TemporaryFile
from typing import TYPE_CHECKING

from controller.runtime.endpoint import parse_endpoint
from controller.runtime.files import write_atomically
from controller.runtime.own_files import require_replaceable
from metrics.errors import ConfigInvalidError, StoreFailedError, unwritable
from metrics.export.snapshot import ExportSnapshot

if TYPE_CHECKING:
    from metrics.export.exporter import Exporter


@dataclass(frozen=True, slots=True)
class FinalMetrics:
    """The destinations of the final metrics.

    Attributes:
        textfile: the file, or None.
        pushgateway: the gateway's address, or None.
    """

    textfile: Path | None = None
    pushgateway: str | None = None

    @property
    def wanted(self) -> bool:
        """Whether the metrics are exported anywhere."""
        return self.textfile is not None or self.pushgateway is not None

    def require_possible(self) -> None:
        """Check at the start that the final metrics can be exported.

        Raises:
            ConfigInvalidError: the gateway's address cannot be used, or the file's name would never be collected.
            NotPermittedError, StoreFailedError: the file cannot be written.
        """
        if not self.wanted:
            return
        if self.textfile is not None:
            require_replaceable(self.textfile, "--textfile")
        from metrics.export import exporter  # noqa: PLC0415 - most runs export no metrics

        if self.pushgateway is not None:
            try:
                exporter.gateway_name(self.pushgateway)
            except ValueError as error:
                raise ConfigInvalidError("--pushgateway", [str(error)]) from error
        if self.textfile is not None:
            if self.textfile.suffix != ".prom":
                raise ConfigInvalidError(
                    "--textfile", [f"{self.textfile} must end in .prom, or node_exporter ignores it"]
                )
            with _explained(self.textfile), TemporaryFile(dir=self.textfile.parent):
                if self.textfile.is_dir():
                    raise IsADirectoryError(errno.EISDIR, "it is a directory")

    def write(self, snapshot: ExportSnapshot, monotonic_s: Callable[[], float]) -> None:
        """Write the file atomically, if configured, for node_exporter's textfile collector.

        Raises:
            NotPermittedError, StoreFailedError: it cannot be written.
        """
        if self.textfile is not None:
            require_replaceable(self.textfile, "--textfile")
            with _explained(self.textfile):
                write_atomically(self.textfile, _exporter(snapshot, monotonic_s).scrape().body)

    def push(self, snapshot: ExportSnapshot, monotonic_s: Callable[[], float], plant: str) -> str | None:
        """Push the metrics, if configured, in the group of `plant`; returns an error message or None."""
        if self.pushgateway is not None:
            try:
                _exporter(snapshot, monotonic_s).push(self.pushgateway, {"plant": plant}, _push_handler)
            except StoreFailedError as error:
                return str(error)
        return None


def _push_handler(
    url: str, method: str, timeout: float | None, headers: list[tuple[str, str]], data: bytes
) -> Callable[[], None]:
    """A handler for `prometheus_client`, with the authorities, the proxy and the deadline of all other requests."""
    from controller.runtime.http_client import Transport  # noqa: PLC0415 - most runs push nothing

    def send() -> None:
        gateway = parse_endpoint(url, "--pushgateway")
        with closing(Transport(gateway, server="the Pushgateway", address="--pushgateway")) as transport:
            answer = transport.request(
                method, "", deadline_s=timeout or 0.0, body=data, repeatable=True, headers=dict(headers)
            )
        if answer.status >= HTTPStatus.MULTIPLE_CHOICES:
            raise StoreFailedError(f"HTTP Error {answer.status}")

    return send


@contextmanager
def _explained(textfile: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise unwritable(textfile, error, "--textfile") from error


def _exporter(snapshot: ExportSnapshot, monotonic_s: Callable[[], float]) -> Exporter:
    from metrics.export.exporter import Exporter  # noqa: PLC0415 - most runs export no metrics

    exporter = Exporter(monotonic_s)
    exporter.publish(snapshot)
    return exporter
