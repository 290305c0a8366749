"""`iace govern` heals a real nginx by a file and a real JVM by a restart script, judged by their clients' records."""

import json
import os
import random
import signal
import subprocess
import threading
import time
from contextlib import ExitStack, suppress
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from statistics import fmean
from urllib.request import urlopen

import pytest

from testbed.real import background_processes
from testbed.real.child_process import ChildProcess, answers
from testbed.real.real_servers import binary, free_port, need
from testbed.real.waiting import until
from testbed.recipes.stack import IACE

pytestmark = [pytest.mark.proof, pytest.mark.timeout(1200)]

LIMIT = 0.1
NGINX_CONF = """daemon off; master_process on; user root; pid nginx.pid; error_log stderr crit;
events {{}}
http {{
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    client_max_body_size 1m;  # enough for a picture
    server {{ listen 127.0.0.1:{port}; location / {{ return 200 ok; }} }}
}}
"""
# A key is a hit if a cache of half the heap has room for it.
JAVA = """
import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;

public class Cache {
    public static void main(String[] arguments) throws Exception {
        var server = HttpServer.create(new InetSocketAddress("127.0.0.1", Integer.parseInt(arguments[0])), 0);
        server.createContext("/", exchange -> {
            long key = Long.parseLong(exchange.getRequestURI().getQuery());
            System.out.println(key);
            exchange.sendResponseHeaders(key << 20 < Runtime.getRuntime().maxMemory() / 2 ? 200 : 404, -1);
            exchange.close();
        });
        server.start();
    }
}
"""
RESTART = """#!/bin/sh
[ -e pid ] && kill "$(cat pid)"
while [ -e pid ] && curl -s -o /dev/null "http://127.0.0.1:{port}/?0"; do sleep 0.1; done
nohup timeout 1200 {java} @jvm.options -cp . Cache {port} &
echo $! >pid
until curl -s -o /dev/null "http://127.0.0.1:{port}/?0"; do sleep 0.1; done
"""


class Stage(ExitStack):
    """A program with a client, and an adapter that publishes the client's share of failures."""

    def __init__(self, directory):
        super().__init__()
        self.directory, self.port, self.api_port = directory, free_port(), free_port()
        self.records = []  # the time of each request, and whether it has failed
        self.callback(background_processes.end)

    def send(self, request):
        ended = threading.Event()

        def client():
            rng = random.Random(0)
            while not ended.wait(0.01):
                try:
                    urlopen(*request(rng.random()), timeout=5).close()
                except OSError, HTTPException:
                    self.records.append((time.time(), True))
                else:
                    self.records.append((time.time(), False))

        threading.Thread(target=client, daemon=True).start()
        self.callback(ended.set)

    def failed_share(self, span_s):
        since_s = time.time() - span_s
        failures = [has_failed for at_s, has_failed in self.records[-2000:] if at_s > since_s]
        return fmean(failures) if failures else None

    def govern(self, parameters, kpis=("failed",)):
        stage = self

        class Adapter(BaseHTTPRequestHandler):
            def do_GET(self):
                body = json.dumps(
                    {"timestamp": int(time.time())} | dict.fromkeys(kpis, stage.failed_share(1.0))
                ).encode()
                self.send_response(200 if self.path == "/field/curvature_metrics" else 404)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_):
                pass

        adapter = ThreadingHTTPServer(("127.0.0.1", 0), Adapter)
        threading.Thread(target=adapter.serve_forever, daemon=True).start()
        self.callback(adapter.server_close)
        self.callback(adapter.shutdown)
        limits = "".join(f'[kpi.{name}]\nside = "at_most"\nhealthy = {LIMIT}\n' for name in kpis)
        plant = f'[plant]\nkind = "http"\nurl = "http://127.0.0.1:{adapter.server_port}"\n'
        (self.directory / "iace.toml").write_text(f"{plant}[api]\nport = {self.api_port}\n{limits}{parameters}")
        self.daemon = self.run([IACE, "govern"], self.directory, f"http://127.0.0.1:{self.api_port}/livez")

    def run(self, command, directory, url):
        process = ChildProcess(command, directory, lambda: answers(url), 1200)
        self.callback(process.stop)
        process.start()
        return process

    def iace(self, *arguments):
        return subprocess.run([IACE, *arguments], cwd=self.directory, capture_output=True, text=True, check=False)

    def start_nginx(self):
        need("nginx")
        folder = self.directory / "nginx"
        folder.mkdir()
        (file := folder / "nginx.conf").write_text(NGINX_CONF.format(port=self.port))
        command = [binary("nginx"), "-p", str(folder), "-c", str(file), "-e", "stderr"]
        self.run(command, folder, f"http://127.0.0.1:{self.port}/")
        self.send(lambda chance: (f"http://127.0.0.1:{self.port}/", bytes(int(chance * 2**21))))
        setter = f'set.line = "client_max_body_size {{value}};"\nset.reload = {json.dumps([*command, "-s", "reload"])}'
        return file, f'min = "256k"\nmax = "16m"\n{setter}'

    def start_jvm(self):
        need("java", "javac", "curl")
        folder = self.directory
        (folder / "Cache.java").write_text(JAVA)
        subprocess.run([binary("javac"), "Cache.java"], cwd=folder, check=True)
        (file := folder / "jvm.options").write_bytes(b"# a small cache\r\n-XX:+UseSerialGC\r\n-Xmx64M\r\n")
        (script := folder / "restart").write_text(RESTART.format(port=self.port, java=binary("java")))
        script.chmod(0o755)
        subprocess.run([script], cwd=folder, stdout=subprocess.DEVNULL, check=True, timeout=120)
        self.callback(self._stop_jvm)
        self.send(lambda chance: (f"http://127.0.0.1:{self.port}/?{int(chance * 64)}",))
        return (
            file,
            f'min = "32m"\nmax = "1g"\nresponds_in_s = 3\nset.line = "-Xmx{{value}}"\nset.reload = ["{script}"]',
        )

    def _stop_jvm(self):
        with suppress(ProcessLookupError):
            os.kill(int((self.directory / "pid").read_text()), signal.SIGTERM)


@pytest.fixture
def stage(tmp_path):
    with Stage(tmp_path) as stage:
        yield stage


@pytest.mark.parametrize("start", [Stage.start_nginx, Stage.start_jvm])
def test_a_program_is_restored_after_a_crash_and_then_healed(stage, start):
    """Its file has the owner's bytes again, and half of the requests fail, until the next daemon heals it."""
    file, table = start(stage)
    content = file.read_bytes()
    stage.govern(f'[parameters.size]\n{table}\nset.file = "{file}"\naffects = {{ failed = "lowers" }}\n')
    output = stage.daemon.output
    until(lambda: file.read_bytes() != content, output, patience_s=300.0)
    stage.daemon.kill()
    until(lambda: file.read_bytes() == content and not background_processes.find(), output)
    until(lambda: 0.4 < stage.failed_share(5.0) < 0.6, output)
    stage.daemon.start()
    until(lambda: "is kept" in output() and stage.failed_share(10.0) < LIMIT, output, patience_s=700.0)


def test_a_slow_setter_delays_neither_another_group_nor_a_pause(stage):
    """Its own rollback follows once it has ended."""
    file, table = stage.start_nginx()
    content, live, go = file.read_bytes(), stage.directory / "live", stage.directory / "go"
    live.write_text("4")
    script = (
        f"touch began; for i in $(seq 2800); do [ -e {go} ] && break; sleep 0.1; done; echo $0 >{live}; touch set-$0"
    )
    stage.govern(
        f'[parameters.size]\n{table}\nset.file = "{file}"\naffects = {{ failed = "lowers" }}\n'
        f'[parameters.slow]\nmin = 2\nmax = 40\nwhole = true\naffects = {{ other = "lowers" }}\nset.timeout_s = 300\n'
        f'get.command = ["cat", "{live}"]\nset.command = {json.dumps(["sh", "-c", script, "{value}"])}\n',
        kpis=("failed", "other"),
    )
    output = stage.daemon.output
    until(lambda: (stage.directory / "began").exists() and file.read_bytes() != content, output, patience_s=300.0)
    until(lambda: "is kept" in output(), output, patience_s=240.0)
    assert (stage.iace("pause", "--for", "10m", "--reason", "test").returncode, live.read_text()) == (0, "4")
    go.touch()
    until(lambda: (stage.directory / "set-4").exists() and "rolled back (verified)" in output(), output)
    assert live.read_text() == "4\n"
