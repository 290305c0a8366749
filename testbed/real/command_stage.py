"""The systems that the programs in deploy/actuators control, each as a stage of `test_balancer_contract.py`.

nginx and Consul are real. keepalived needs the kernel's IPVS, so the stage implements its rule for the files that it
watches. The `aws` command needs an account: a small one answers as its manual says.
"""

import itertools
import json
import os
import re
import ssl
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, Self

import pytest

from controller.balancers.command import Command, CommandKind
from testbed.real import real_servers
from testbed.real.child_process import ChildProcess
from testbed.real.haproxy_server import WebServer, gets_requests
from testbed.real.served import ServedHttp
from testbed.real.waiting import until
from testbed.repository import ROOT

PROGRAMS = ROOT / "deploy" / "actuators"
BROKEN = str(Path(__file__).with_name("broken_command.py"))


class CommandStage:
    """Three nodes behind the system that `command` controls; `with` starts and stops it.

    A subclass defines `command`, `serves` and the manual changes.
    """

    keeps_marks = True
    nodes = ("10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80")

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.command: list[str] = []
        self.stack = ExitStack()
        self._cuts = itertools.count()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stack.close()

    def actuator(self) -> Command:
        return Command(self.command)

    def kind(self) -> CommandKind:
        return CommandKind(command=tuple(self.command))

    def forbidden(self) -> Command:
        return self._broken("forbid")

    def away(self) -> Command:
        return Command([str(self.directory / "nobody")])

    def hanging(self) -> Command:
        return self._broken("hang")

    def cut(self, requests: int) -> Command:
        count = self.directory / f"cut{next(self._cuts)}"
        count.write_text(str(requests))
        return self._broken(f"cut:{count}")

    def program(self, name: str, *arguments: str) -> list[str]:
        """One of deploy/actuators. By its first line `env` would find a python3 that may change PATH.

        These programs need the standard library alone, and start sooner without the other packages.
        """
        return [sys.executable, "-S", str(PROGRAMS / name), *arguments]

    def put_on_path(self, name: str, text: str) -> None:
        """Install this Python program as `name` in front of all others on the path."""
        programs = self.directory / "bin"
        programs.mkdir()
        (programs / name).write_text(f"#!{sys.executable} -S\n{text}")
        (programs / name).chmod(0o755)
        before = os.environ["PATH"]
        os.environ["PATH"] = str(programs)
        self.stack.callback(os.environ.__setitem__, "PATH", before)

    def _broken(self, fate: str) -> Command:
        return Command([sys.executable, "-S", BROKEN, fate, *self.command])


class NginxStage(CommandStage):
    """Three web servers behind an nginx."""

    def __enter__(self) -> Self:
        self._web = {web.address: web for web in (self.stack.enter_context(WebServer()) for _ in range(3))}
        self.nodes = tuple(self._web)
        self._servers = self.directory / "shop.servers"
        self._servers.write_text("".join(f"  server {address} max_fails=0; # rack 4\n" for address in self.nodes))
        self._nginx = self.stack.enter_context(Balancer(self.directory, self._servers))
        self.put_on_path("nginx", RELOADS.format(command=self._nginx.command(), pid=str(self.directory / "nginx.pid")))
        self.command = self.program("nginx.py", str(self._servers))
        self.users_url = f"{self._nginx.url}/"
        return self

    def stored(self) -> str:
        return self._servers.read_text()

    def reload(self) -> None:
        subprocess.run([self.directory / "bin" / "nginx", "-s", "reload"], check=True)

    @contextmanager
    def unfinished_edit(self) -> Iterator[None]:
        config = self.directory / "nginx.conf"
        before = config.read_text()
        config.write_text(f"{before}\nunfinished")
        yield
        config.write_text(before)

    def restart(self) -> None:
        self._nginx.stop()
        self._nginx.start()

    def serves(self, node: str) -> bool:
        return gets_requests(self._web[node], len(self.nodes), f"{self._nginx.url}/")  # they take turns

    def drain_manually(self, node: str) -> None:
        self._write(node, " down max_fails=0;")

    def enable_manually(self, node: str) -> None:
        self._write(node, " max_fails=0;")

    def weights(self) -> list[int]:
        lines = self.stored().splitlines()
        return [int([*re.findall(r" weight=(\d+)", line), 1][0]) for line in lines]

    def weigh_manually(self, node: str, weight: int) -> None:
        self._servers.write_text(re.sub(rf"({node} max_fails=0)[^;]*", rf"\g<1> weight={weight}", self.stored()))
        self.reload()

    def _write(self, node: str, rest: str) -> None:
        lines = self._servers.read_text().splitlines()
        lines = [f"  server {node}{rest}" if f" {node} " in line else line for line in lines]
        self._servers.write_text("\n".join(lines) + "\n")
        self.reload()


class Balancer(real_servers.Nginx):
    """An nginx in front of the servers that a file lists."""

    def __init__(self, directory: Path, servers: Path) -> None:
        super().__init__("nginx", directory, "/ready")
        self._servers = servers

    def http(self) -> str:
        return SHOP.format(servers=self._servers, port=self.port)


SHOP = """
  upstream shop {{ include {servers}; }}
  server {{
    listen 127.0.0.1:{port};
    location = /ready {{ return 200; }}
    location / {{ proxy_pass http://shop; }}
  }}
"""
# nginx signals its reload and returns: a test has to wait until the old worker is gone.
RELOADS = """
import os, subprocess, sys, time
from pathlib import Path
if "-s" not in sys.argv:
    os.execv({command!r}[0], {command!r} + sys.argv[1:])
master = Path({pid!r}).read_text().strip()
workers = Path(f"/proc/{{master}}/task/{{master}}/children").read_text().split()
code = subprocess.run({command!r} + sys.argv[1:]).returncode
while code == 0 and any(Path("/proc", worker, "exe").exists() for worker in workers):
    time.sleep(0.01)
sys.exit(code)
"""


class KeepalivedStage(CommandStage):
    """The files that keepalived would read."""

    def __enter__(self) -> Self:
        self.folder = self.directory / "shop"
        self.folder.mkdir()
        for node in self.nodes:
            self.enable_manually(node)
        self.command = self.program("keepalived.py", str(self.folder))
        return self

    def stored(self) -> dict[str, str]:
        return {file.name: file.read_text().strip() for file in self.folder.iterdir()}

    def serves(self, node: str) -> bool:
        return int((self.folder / node).read_text()) == 0  # a track_file with weight 0

    def drain_manually(self, node: str) -> None:
        (self.folder / node).write_text("2\n")

    def enable_manually(self, node: str) -> None:
        (self.folder / node).write_text("0\n")


class ConsulStage(CommandStage):
    """A service with three instances at a real Consul agent, which listens with HTTPS only and has ACLs.

    Its users ask Consul for each request, as clients with DNS do.
    """

    nodes = ("web/s1", "web/s2", "web/s3")

    def __enter__(self) -> Self:
        port, *other_ports = (real_servers.free_port() for _ in range(4))
        self._url = f"https://127.0.0.1:{port}/v1"
        certificate, key = self.directory / "agent.crt", self.directory / "agent.key"
        request = ["openssl", "req", "-x509", "-nodes", "-subj", "/CN=client.dc1.consul"]
        request += ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"]  # far cheaper than RSA
        subprocess.run([*request, "-keyout", key, "-out", certificate], check=True, capture_output=True)
        self._trust = ssl.create_default_context(cafile=str(certificate))
        self._trust.check_hostname = False
        ports = {"http": -1, "https": port, "dns": -1, "grpc": -1, "serf_wan": -1}
        ports |= dict(zip(("serf_lan", "server"), other_ports, strict=False))
        config = self.directory / "agent.json"
        acl = {"enabled": True, "default_policy": "allow", "tokens": {"master": "admin"}}
        files = {"cert_file": str(certificate), "key_file": str(key), "data_dir": str(self.directory / "data")}
        config.write_text(json.dumps({"ports": ports, "acl": acl, **files}))
        command = [real_servers.binary("consul"), "agent", "-dev", "-node=web", "-bind=127.0.0.1"]
        command.append(f"-config-file={config}")
        self._agent = ChildProcess(command, self.directory / "consul", self._is_ready, 1200.0)
        self.stack.callback(self._agent.stop)
        self._agent.start()
        for number, node in enumerate(self.nodes, start=1):
            self._put("service/register", {"ID": node.partition("/")[2], "Name": "shop", "Port": 8000 + number})
        self.stack.callback(os.environ.pop, "CONSUL_CACERT", None)
        os.environ["CONSUL_CACERT"] = str(certificate)
        self.command = self.program("consul.py", f"https://127.0.0.1:{port}", "shop")
        self.users_url = f"{self.stack.enter_context(ServedHttp(self._users_handler())).url}/"
        return self

    def forbidden_kind(self) -> CommandKind:
        rules = 'service_prefix "" { policy = "read" }'
        self._ask("acl/policy", "PUT", {"Name": "viewer", "Rules": rules})
        token = self._ask("acl/token", "PUT", {"Policies": [{"Name": "viewer"}]})["SecretID"]
        return CommandKind(command=("/usr/bin/env", f"CONSUL_HTTP_TOKEN={token}", *self.command))

    def forbidden(self) -> Command:
        return Command(self.forbidden_kind().command)

    def reload(self) -> None:
        self._ask("agent/reload", "PUT")

    def restart(self) -> None:
        self._agent.stop()
        self._agent.start()
        until(lambda: len(self._ask("health/service/shop")) == len(self.nodes))

    def add_silent_agent(self) -> None:
        """Add an instance at a node whose agent does not listen at its address."""
        self._ask("catalog/register", "PUT", {"Node": "silent", "Address": "127.0.0.2", "Service": {"Service": "shop"}})

    def _users_handler(self) -> type[BaseHTTPRequestHandler]:
        stage = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                self.send_response(200 if stage._ask("health/service/shop?passing") else 503)
                self.send_header("Content-Length", "0")
                self.end_headers()

        return Handler

    def stored(self) -> list[str]:
        return sorted(self._ask("agent/checks"))

    def serves(self, node: str) -> bool:
        passing = {entry["Service"]["ID"] for entry in self._ask("health/service/shop?passing")}
        return node.partition("/")[2] in passing

    def drain_manually(self, node: str) -> None:
        self._put(f"service/maintenance/{node.partition('/')[2]}?enable=true&reason=new%20disks")

    def enable_manually(self, node: str) -> None:
        instance = node.partition("/")[2]
        self._put(f"service/maintenance/{instance}?enable=false")
        self._put(f"check/deregister/iace:{instance}")

    def _is_ready(self) -> bool:
        try:
            return (
                bool(self._ask("status/leader")) and bool(self._ask("catalog/nodes")) and bool(self._ask("acl/tokens"))
            )
        except OSError:
            return False

    def _ask(self, route: str, method: str = "GET", body: object = None) -> Any:
        headers = {"X-Consul-Token": "admin"}
        request = urllib.request.Request(f"{self._url}/{route}", json.dumps(body).encode(), headers, method=method)
        with urllib.request.urlopen(request, context=self._trust, timeout=60) as answer:
            return json.loads(answer.read() or "null")

    def _put(self, route: str, body: object = None) -> None:
        with suppress(urllib.error.HTTPError):  # no such check
            self._ask(f"agent/{route}", "PUT", body)


class TargetGroupStage(CommandStage):
    """A target group of an AWS load balancer.

    The first node is in its VPC, and the others are not. Another VPC has the same addresses.
    """

    def __enter__(self) -> Self:
        self._state = self.directory / "group.json"
        address = self.nodes[0].partition(":")[0]
        self.change(
            health=dict.fromkeys(self.nodes, "healthy"),
            tags={"team": "shop"},
            interfaces=[["eni-1", address, "vpc-shop"], ["eni-2", address, "vpc-test"]],
            drains=False,
            throttled=[],
        )
        self.put_on_path("aws", AWS.format(state=str(self._state)))
        self.command = self.program("target_group.py", "arn:shop")
        return self

    def state(self) -> dict[str, Any]:
        """What AWS knows: `health` and `tags` of the group, network `interfaces`, and how it answers.

        While it `drains`, deregistered targets do not become unused. Each operation in `throttled` is refused once.
        """
        return json.loads(self._state.read_text()) if self._state.exists() else {}

    stored = state

    def change(self, **changes: object) -> None:
        """Replace parts of the state."""
        self._state.write_text(json.dumps(self.state() | changes))

    def serves(self, node: str) -> bool:
        return self.state()["health"].get(node) == "healthy"

    def forbidden_kind(self) -> CommandKind:
        return CommandKind(command=("/usr/bin/env", "AWS_PROFILE=viewer", *self.command))

    def forbidden(self) -> Command:
        return Command(self.forbidden_kind().command)

    def delay_return(self, _node: str) -> None:
        self.change(drains=True)

    def end_delay(self, node: str) -> None:
        self.change(health={name: health for name, health in self.state()["health"].items() if name != node})

    def replace(self, node: str) -> None:
        """Start another task with the address of a deregistered one, as ECS does."""
        address = node.partition(":")[0]
        other_interfaces = [interface for interface in self.state()["interfaces"] if interface[2] != "vpc-shop"]
        self.change(
            health=self.state()["health"] | {node: "healthy"},
            interfaces=[["eni-3", address, "vpc-shop"], *other_interfaces],
        )

    def drain_manually(self, node: str) -> None:
        self._set(node, "draining")

    def enable_manually(self, node: str) -> None:
        self._set(node, "healthy")

    def _set(self, node: str, health: str) -> None:
        state = self.state()
        state["tags"].pop(f"iace/{node}", None)
        self.change(health=state["health"] | {node: health}, tags=state["tags"])


class ListenerRuleStage(CommandStage):
    """A rule of an AWS load balancer that forwards to three target groups, after it has asked users to sign in."""

    def __enter__(self) -> Self:
        self._state = self.directory / "rule.json"
        self._state.write_text(json.dumps({"tags": {"team": "shop"}, "weights": dict.fromkeys(self.nodes, 1)}))
        self.put_on_path("aws", f"STATE = {str(self._state)!r}\n{AWS_RULE}")
        self.command = self.program("listener_rule.py", "arn:rule")
        return self

    def stored(self) -> dict[str, Any]:
        return json.loads(self._state.read_text())

    def serves(self, node: str) -> bool:
        return self.stored()["weights"][node] > 0

    def weights(self) -> list[int]:
        return list(self.stored()["weights"].values())

    def weigh_manually(self, node: str, weight: int, removed_tag: str = "") -> None:
        state = self.stored()
        state["weights"][node] = weight
        state["tags"].pop(removed_tag, None)
        self._state.write_text(json.dumps(state))

    def drain_manually(self, node: str) -> None:
        self.weigh_manually(node, 0, f"iace/{node}")

    def enable_manually(self, node: str) -> None:
        self.weigh_manually(node, 1, f"iace/{node}")


AWS_RULE = r"""
import json, re, sys
state = json.load(open(STATE))
tags, weights = state["tags"], state["weights"]
match sys.argv[2:-2]:
    case ["describe-rules", "--rule-arns", "arn:rule"]:
        groups = [{"TargetGroupArn": f"arn:targetgroup/{name}/1", "Weight": own} for name, own in weights.items()]
        forward = {"TargetGroups": groups, "TargetGroupStickinessConfig": {"Enabled": state.get("sticky", False)}}
        actions = [{"AuthenticateOidcConfig": {}}, {"ForwardConfig": forward}]
        print(json.dumps({"Rules": [{"Actions": actions}]}))
    case ["describe-tags", "--resource-arns", "arn:rule"]:
        print(json.dumps({"TagDescriptions": [{"Tags": [{"Key": key, "Value": own} for key, own in tags.items()]}]}))
    case ["describe-target-health", "--target-group-arn", _]:
        print(json.dumps({"TargetHealthDescriptions": [{"TargetHealth": {"State": "healthy"}}]}))
    case ["add-tags", "--resource-arns", "arn:rule", "--tags", added]:
        tags |= {tag["Key"]: tag["Value"] for tag in json.loads(added)}
        assert all(re.fullmatch(r"[\w\s.:/=+@-]{1,255}", text) for text in tags.values())
    case ["remove-tags", "--resource-arns", "arn:rule", "--tag-keys", *keys]:
        state["tags"] = {key: own for key, own in tags.items() if key not in keys}
    case ["modify-rule", "--rule-arn", "arn:rule", "--actions", actions]:
        sign_in, forward = json.loads(actions)
        assert sign_in["AuthenticateOidcConfig"]["UseExistingClientSecret"]
        groups = forward["ForwardConfig"]["TargetGroups"]
        state["weights"] = {group["TargetGroupArn"].split("/")[1]: group["Weight"] for group in groups}
    case _:
        sys.exit("aws: error: " + repr(sys.argv))
open(STATE, "w").write(json.dumps(state))
"""

AWS = """
import json, os, re, sys
from pathlib import Path
state = json.loads(Path({state!r}).read_text())
health, tags = state["health"], state["tags"]
*words, _, output = sys.argv[1:]
assert output == "json", sys.argv
words = [dict(part.split("=", 1) for part in word.split(",")) if "=" in word else word for word in words]
def fail(code, reason):
    sys.stderr.write(f"\\nAn error occurred ({{code}}) when calling the {{words[1]}} operation: {{reason}}\\n")
    sys.exit(254)
if os.environ.get("AWS_PROFILE") == "viewer" and not words[1].startswith("describe-"):
    fail("AccessDenied", "User: viewer is not authorized to perform it")
if words[1] in state["throttled"]:
    state["throttled"].remove(words[1])
    Path({state!r}).write_text(json.dumps(state))
    fail("Throttling", "Rate exceeded")
match words:
    case ["ec2", "describe-network-interfaces", "--filters", {{"Name": "addresses.private-ip-address", "Values": ip}}]:
        found = [{{"NetworkInterfaceId": name, "VpcId": vpc}} for name, own, vpc in state["interfaces"] if own == ip]
        print(json.dumps({{"NetworkInterfaces": found}}))
    case ["elbv2", "describe-target-groups", "--target-group-arns", "arn:shop"]:
        print(json.dumps({{"TargetGroups": [{{"VpcId": "vpc-shop"}}]}}))
    case ["elbv2", "describe-target-group-attributes", "--target-group-arn", "arn:shop"]:
        print(json.dumps({{"Attributes": [{{"Key": "stickiness.enabled", "Value": state.get("sticky", "false")}}]}}))
    case ["elbv2", "describe-tags", "--resource-arns", "arn:shop"]:
        listed = [{{"Key": key, "Value": value}} for key, value in tags.items()]
        print(json.dumps({{"TagDescriptions": [{{"ResourceArn": "arn:shop", "Tags": listed}}]}}))
    case ["elbv2", "describe-target-health", "--target-group-arn", "arn:shop"]:
        targets = [(target.rpartition(":"), state) for target, state in health.items()]
        listed = [{{"Target": {{"Id": t[0], "Port": int(t[2])}}, "TargetHealth": {{"State": s}}}} for t, s in targets]
        print(json.dumps({{"TargetHealthDescriptions": listed}}))
    case ["elbv2", "add-tags", "--resource-arns", "arn:shop", "--tags", {{"Key": key, **value}}]:
        text = value.get("Value", "")
        if not re.fullmatch(r"[\\w\\s.:/=+@-]{{1,127}}", key) or not re.fullmatch(r"[\\w\\s.:/=+@-]{{0,255}}", text):
            fail("ValidationError", "it has characters that no tag may have, or too many")
        tags[key] = text
    case ["elbv2", "remove-tags", "--resource-arns", "arn:shop", "--tag-keys", key]:
        tags.pop(key, None)
    case ["elbv2", "deregister-targets", "--target-group-arn", "arn:shop", "--targets", target]:
        name = target["Id"] + ":" + target["Port"]
        if name in health:
            health[name] = "draining"
        if not state["drains"]:
            health.pop(name, None)
    case ["elbv2", "register-targets", "--target-group-arn", "arn:shop", "--targets", target]:
        name = target["Id"] + ":" + target["Port"]
        outside = not name.startswith("10.0.0.1:")
        if target.get("AvailabilityZone") != ("all" if outside else None) or health.get(name) == "draining":
            fail("ValidationError", "the target is outside of the VPC, or drains")
        health[name] = "healthy"
    case _:
        sys.exit("aws: error: " + repr(sys.argv))
Path({state!r}).write_text(json.dumps(state))
"""

STAGES = [
    pytest.param(stage, marks=pytest.mark.proof)
    for stage in (NginxStage, ConsulStage, TargetGroupStage, ListenerRuleStage, KeepalivedStage)
]
