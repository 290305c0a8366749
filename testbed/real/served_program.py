"""Serves a small model of an owner's program through the four routes of docs/healing/recipes.md."""

import json
from collections.abc import Callable, Mapping
from http.server import BaseHTTPRequestHandler

from testbed.real.served import ServedHttp

START_S = 1_800_000_000
KPIS = "/field/curvature_metrics"


class ServedProgram(ServedHttp):
    """Each measurement advances the program by one second, so it runs as quickly as IACE asks.

    Attributes:
        measure: returns the KPIs for these parameters.
        parameters: as they are shown, and as they were last written.
        routes: the answers of further routes, by path; None removes one of the four.
        ticks: the number of measurements.
    """

    def __init__(
        self,
        measure: Callable[[Mapping[str, object]], Mapping[str, object]],
        parameters: Mapping[str, object],
        at: tuple[str, int] = ("127.0.0.1", 0),
    ) -> None:
        self.measure = measure
        self.parameters = dict(parameters)
        self.routes: dict[str, object] = {}
        self.ticks = 0
        program = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.answer(program.answer_to(self.path))

            def do_PUT(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                if self.path == "/parameters":
                    program.parameters = body["parameters"]
                self.answer({} if self.path == "/parameters" else None)

            def answer(self, values: object) -> None:
                body = json.dumps(values or {}).encode()
                self.send_response(404 if values is None else 200)
                self.send_header("Content-Type", "application/json")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

        super().__init__(Handler, at)

    def answer_to(self, path: str) -> object:
        """The answer to a GET; None for a route that the program lacks."""
        if path == KPIS and path not in self.routes:
            self.ticks += 1
            return {"timestamp": START_S + self.ticks, **self.measure(self.parameters)}
        return {"/system/status": {}, "/parameters": {"parameters": self.parameters}, **self.routes}.get(path)
