"""Starts the API of a daemon or a standby once its address is free, because protection must not wait for that.

A former process may still have the port, and a virtual address may still be on another machine.
"""

import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from controller.config.settings import Config
from controller.views.api.port import Port
from metrics import errors

if TYPE_CHECKING:
    from controller.views.api.server import ApiServer


RETRY_S = 10.0


class LateApi:
    """The API of one daemon or standby.

    Args:
        serve: starts it; `AddressInUseError` if its address is not free.
        say: prints a message.
        name: what the messages call it.
    """

    def __init__(self, serve: Callable[[], ApiServer], say: Callable[[str], None], name: str = "the API") -> None:
        self._serve = serve
        self._say = say
        self._name = name
        self._server: ApiServer | None = None
        self._next_attempt_time = 0.0  # by the monotonic clock

    @property
    def url(self) -> str | None:
        """Its address; None while it does not run."""
        return None if self._server is None else self._server.url

    def start(self) -> None:
        """Start it if it does not run yet and another attempt is due.

        Raises:
            ConfigInvalidError: it cannot be started as configured.
        """
        if self._server is not None or time.monotonic() < self._next_attempt_time:
            return
        try:
            self._server = self._serve()
        except errors.AddressInUseError as error:
            is_first_attempt = not self._next_attempt_time
            if is_first_attempt:
                self._say(f"{self._name} starts once its address is free: {'; '.join(error.problems)}")
            self._next_attempt_time = time.monotonic() + RETRY_S
        else:
            self._say(f"{self._name} answers at {self._server.url}")

    def stop(self) -> None:
        """Stop it, if it runs."""
        if self._server is not None:
            self._server.stop()


def serve_api(
    port: Port, config: Config, data_dir: Path, host: object | None = None, *, at: int | None = None
) -> ApiServer:
    """Start the API of a daemon or a standby, `at` another port than the configured one.

    `host` is a simulated plant, which is served as well.
    """
    from controller.views.api.server import ApiServer  # noqa: PLC0415 - Flask and spectree, only where they serve

    server = ApiServer(port, config.api, data_dir, host)
    server.start(at)
    return server
