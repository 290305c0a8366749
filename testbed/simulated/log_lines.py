"""Writes requests as the lines of every access log that IACE reads, for tests and benchmarks."""

import json
import random
import time
from typing import NamedTuple

ZERO_S = 1_796_284_800  # 2026-12-03 08:00:00Z
AGENTS = (
    "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/131.0.0.0 Safari/537.36",
    "Mozilla/5.0 (iPhone; CPU iPhone OS 18_1 like Mac OS X) AppleWebKit/605.1.15 (KHTML, like Gecko) Mobile/15E148",
    "curl/8.11.0",
)
# Personal data that the lines contain, besides the addresses of clients.
USER, COOKIE, SECRET = "mallory", "sid=c00k1e", "s3cr3t"
CLIENTS = "198.51."


class Request(NamedTuple):
    end_s: float
    service: str
    server: str  # with its port
    status: int = 200
    ms: int = 20
    method: str = "GET"
    path: str = "/"
    client: str = "198.51.100.7"
    number: int = 0

    @property
    def start_s(self):
        return self.end_s - self.ms / 1000

    @property
    def line(self):
        return f"{self.method} {self.path} HTTP/1.1"

    @property
    def seconds(self):
        return f"{self.ms / 1000:.3f}"

    @property
    def agent(self):
        return AGENTS[self.number % len(AGENTS)]

    @property
    def id(self):
        return f"{self.number * 0x9E3779B97F4A7C15F39CC0605CEDC835 % (1 << 128):032x}"


def traffic(count, *, per_second=100, servers=4, seed=1):
    """Healthy requests to two services from 60,000 clients, with identifiers and secrets in their paths."""
    rng = random.Random(seed)
    for number in range(count):
        service = rng.randrange(2)
        method, path = rng.choice(
            (
                ("GET", "/"),
                ("GET", f"/items/{rng.randrange(10**6)}"),
                ("GET", f"/search?q={SECRET}{rng.randrange(10**4)}"),
                ("POST", f"/api/v1/orders/{rng.getrandbits(96):024x}/pay"),
                ("GET", "/static/app.js"),
            )
        )
        yield Request(
            end_s=round(ZERO_S + 10 + number / per_second, 3),
            service=("shop", "api")[service],
            server=f"10.0.{service}.{rng.randrange(servers) + 1}:8080",
            status=rng.choices((200, 404, 500), (980, 18, 2))[0],
            ms=min(9000, round(rng.lognormvariate(3, 0.8))),
            method=method,
            path=path,
            client=f"{CLIENTS}{rng.randrange(240)}.{rng.randrange(1, 251)}",
            number=number,
        )


def stamp(form, at_s):
    """A time in UTC; %f stands for its milliseconds."""
    seconds, ms = divmod(round(at_s * 1000), 1000)
    return time.strftime(form.replace("%f", f"{ms:03}"), time.gmtime(seconds))


def iso(at_s):
    return stamp("%FT%T.%fZ", at_s)


def local(at_s):
    return stamp("%d/%b/%Y:%T +0000", at_s)


def compact(record):
    return json.dumps(record, separators=(",", ":"))


def haproxy(r):
    return (
        f"{r.client}:{40000 + r.number % 9999} [{stamp('%d/%b/%Y:%T.%f', r.start_s)}] web~ {r.service}/{r.server} "
        f'0/0/0/{r.ms}/{r.ms} {r.status} {512 + r.number % 999} - - ---- 9/9/2/1/0 0/0 "{r.line}"'
    )


def haproxy_captures(r):
    return haproxy(r).replace(" - - ", f" {COOKIE} - ").replace(' "', f' {{{r.agent}|{USER}}} {{gzip}} "', 1)


def haproxy_clf(r):
    return (
        f'{r.client} - - [{local(r.start_s)}] "{r.line}" {r.status} 512 "" "" 40112 123 "web" "{r.service}" '
        f'"{r.server}" 0 0 0 {r.ms} {r.ms} ---- 9 9 2 1 0 0 0 "{COOKIE}" ""'
    )


def combined(r, at_s=None):
    """The default of nginx, which names no server."""
    referrer = f"https://example.com/?token={SECRET}"
    return f'{r.client} - {USER} [{local(at_s or r.end_s)}] "{r.line}" {r.status} 512 "{referrer}" "{r.agent}"'


def nginx(r):
    """The format that IACE recommends."""
    upstream = f'"{r.service}" "{r.server}" "{r.status}" "{r.seconds}" "512" "512"'
    return f'{r.client} {r.end_s:.3f} {r.status} {r.seconds} {upstream} "OK" "-" "-" "-" "{r.line}"'


def nginx_without_forwarded(r):
    """The format that release 2.4 recommended."""
    upstream = f'"{r.service}" "{r.server}" "{r.status}" "{r.seconds}" "512" "512"'
    return f'{r.client} [{r.end_s:.3f}] {r.status} {r.seconds} {upstream} "OK" "-" "-" "{r.line}"'


def nginx_earlier(r):
    """The format that earlier releases recommended."""
    request = f"{r.method} {r.path.partition('?')[0]}"
    upstream = f'"{r.service}" "{r.server}" "{r.status}" "{r.seconds}"'
    return f'{r.client} [{r.end_s:.3f}] "{request}" {r.status} {r.seconds} {upstream}'


def nginx_pairs(r):
    return (
        f'{combined(r)} rt={r.seconds} uct="0.000" urt="{r.seconds}" upstream_addr={r.server} '
        f"us={r.status} host={r.service} cookie={COOKIE}"
    )


def nginx_words(r):
    return f"{combined(r)} {r.service} {r.seconds} {r.server} {r.status} 0.000 {r.seconds}"


def nginx_ltsv(r):
    return (
        f"time:{local(r.end_s)}\thost:{r.client}\treq:{r.line}\tstatus:{r.status}\tua:{r.agent}\tvhost:{r.service}\t"
        f"reqtime:{r.seconds}\tapptime:{r.seconds}\tupstream_addr:{r.server}"
    )


def nginx_json(r):
    return (
        f'{{"time":"{stamp("%FT%T+00:00", r.end_s)}","remote_addr":"{r.client}","remote_user":"{USER}",'
        f'"request":"{r.line}","status":{r.status},"body_bytes_sent":512,"request_time":{r.seconds},'
        f'"http_user_agent":"{r.agent}","host":"{r.service}","upstream_addr":"{r.server}",'
        f'"upstream_status":"{r.status}","upstream_response_time":"{r.seconds}"}}'
    )


def ingress_nginx(r):
    return f"{combined(r)} 89 {r.seconds} [{r.service}] [] {r.server} 512 {r.seconds} {r.status} {r.id}"


def apisix(r):
    return (
        f'{r.client} - - [{local(r.end_s)}] {r.service} "{r.line}" {r.status} 512 {r.seconds} "-" "{r.agent}" '
        f'{r.server} {r.status} {r.seconds} "http://{r.service}"'
    )


def envoy(r):
    return (
        f'[{iso(r.start_s)}] "{r.line}" {r.status} - 0 512 {r.ms} {r.ms} "{r.client}" "{r.agent}" "{r.id}" '
        f'"{r.service}" "{r.server}"'
    )


def istio(r, direction="outbound"):
    cluster, name = f"outbound|8080||{r.service}", "-"
    if direction == "inbound":
        cluster, name = "inbound|8080||", f"outbound_.8080_._.{r.service}"
    return (
        f'[{iso(r.start_s)}] "{r.line}" {r.status} - via_upstream - "-" 0 512 {r.ms} {r.ms} "-" "{r.agent}" "{r.id}" '
        f'"{r.service}:8080" "{r.server}" {cluster} 10.9.0.1:50151 10.96.0.9:8080 {r.client}:54438 {name} default'
    )


def istio_json(r):
    pairs = [
        *{"start_time": iso(r.start_s), "method": r.method, "path": r.path, "response_code": r.status}.items(),
        *{"response_flags": "-", "duration": r.ms, "upstream_service_time": str(r.ms), "request_id": r.id}.items(),
        *{"upstream_host": r.server, "upstream_cluster": f"outbound|8080||{r.service}", "user_agent": r.agent}.items(),
        *{"downstream_remote_address": f"{r.client}:4711", "x_forwarded_for": None, "authority": r.service}.items(),
    ]
    turn = r.number % len(pairs)  # Envoy writes the keys in any order
    return compact(dict(pairs[turn:] + pairs[:turn]))


def traefik(r):
    return f'{combined(r, r.start_s)} {r.number} "{r.service}" "http://{r.server}" {r.ms}ms'


def traefik_json(r):
    ns = r.ms * 10**6 + r.number * 7919 % 1000
    return compact(
        {"ClientAddr": f"{r.client}:4711", "ClientHost": r.client, "ClientUsername": USER}
        | {"DownstreamStatus": r.status, "Duration": ns + 90, "OriginDuration": ns, "OriginStatus": r.status}
        | {"RequestMethod": r.method, "RequestPath": r.path, "RetryAttempts": 0, "ServiceAddr": r.server}
        | {"ServiceName": r.service, "StartUTC": iso(r.start_s), "level": "info", "msg": "", "time": iso(r.end_s)}
    )


def caddy(r):
    headers = {"User-Agent": [r.agent], "Cookie": [COOKIE], "Status": ['"status":404']}
    request = {"remote_ip": r.client, "method": r.method, "host": r.service, "uri": r.path, "headers": headers}
    return compact(
        {"level": "info", "ts": r.end_s, "logger": "http.log.access", "msg": "handled request", "request": request}
        | {"user_id": USER, "duration": r.ms / 1000, "status": r.status}
        | {"upstream": r.server, "upstream_latency_ms": r.ms}
    )


def _aws(r):
    return (
        f"{r.client}:4711 {r.server} 0.001 {r.seconds} 0.000 {r.status} {r.status} 80 512 "
        f'"{r.method} https://example.com:443{r.path} HTTP/1.1" "{r.agent}" - -'
    )


def alb(r):
    group = f"arn:aws:elasticloadbalancing:eu-west-1:000000000000:targetgroup/{r.service}/0a1b"
    return f'https {iso(r.end_s)} app/edge/0a1b {_aws(r)} {group} "Root=1-{r.id}" "-" "-" 0 {iso(r.start_s)} "forward"'


def elb(r):
    return f"{iso(r.start_s)} {r.service} {_aws(r)}"


def heroku(r):
    return (
        f'{stamp("%FT%T.%f000+00:00", r.end_s)} heroku[router]: at=info method={r.method} path="{r.path}" '
        f'host=example.com request_id={r.id} fwd="{r.client}" dyno={r.server} connect=0ms service={r.ms}ms '
        f"status={r.status} bytes=512 protocol=https"
    )


def kong(r):
    ip, _, port = r.server.rpartition(":")
    request = {"querystring": {"status": SECRET}, "headers": {"user-agent": r.agent, "proxy": USER}}
    return compact(
        {"request": request | {"method": r.method, "uri": r.path}, "response": {"status": r.status}}
        | {"tries": [{"ip": ip, "port": port}], "service": {"name": r.service}, "client_ip": r.client}
        | {"latencies": {"request": r.ms + 1, "proxy": r.ms}, "started_at": round(r.start_s * 1000)}
    )


def azure(r):
    properties = (
        {"instanceId": "appgw_1", "clientIP": r.client, "httpMethod": r.method, "requestUri": r.path}
        | {"userAgent": r.agent, "httpStatus": r.status, "timeTaken": r.ms / 1000, "serverRouted": r.server}
        | {"serverStatus": str(r.status), "serverResponseLatency": r.seconds, "host": "example.com"}
    )
    return compact({"timeStamp": iso(r.end_s), "backendPoolName": r.service, "properties": properties})


def cloudflare(r):
    return compact(
        {"ClientIP": r.client, "ClientRequestHost": r.service, "ClientRequestMethod": r.method}
        | {"ClientRequestURI": r.path, "ClientRequestUserAgent": r.agent, "EdgeEndTimestamp": iso(r.end_s)}
        | {"EdgeResponseStatus": r.status, "OriginIP": r.server, "OriginResponseDurationMs": r.ms}
        | {"OriginResponseStatus": r.status}
    )


def table(r):
    return f'{iso(r.end_s)},{r.service},{r.server},{r.method},"{r.path}",{r.status},{r.ms},{r.client},"{USER}, ""M"""'


def records(r):
    http = {"method": r.method, "route": r.path, "statusCode": r.status}
    return json.dumps(
        {"@timestamp": round(r.end_s * 1000), "service": {"name": r.service}, "pod": r.server, "http": http}
        | {"durationMs": r.ms, "clientIp": r.client, "user": USER, "message": "done"}
    )


WRITERS = {
    write.__name__: write
    for write in (
        *(haproxy, haproxy_captures, haproxy_clf, nginx, nginx_pairs, nginx_words, nginx_ltsv, nginx_json),
        *(ingress_nginx, apisix, envoy, istio, istio_json, traefik, traefik_json, caddy, alb, elb, table, records),
        *(nginx_without_forwarded, nginx_earlier, kong, azure, cloudflare),
    )
}
HEADERS = {"table": "timestamp,service,server,method,path,status,duration_ms,client_ip,user\n"}
# What stands around a line; each takes the line and its time.
WRAPPERS = {
    "syslog": lambda line, at_s: f"{stamp('%b %e %T', at_s)} edge proxy[811]: {line}",
    "datagram": lambda line, at_s: f"<134>{stamp('%b %e %T', at_s)} proxy: {line}",
    "rsyslog": lambda line, at_s: f"{stamp('%FT%T.%f000+00:00', at_s)} edge proxy[811]: {line}",
    "RFC 5424": lambda line, at_s: f"<134>1 {iso(at_s)} edge proxy 811 - - {line}",
    "journalctl -o json": lambda line, _at_s: compact({"_PID": "811", "MESSAGE": line}),
    "Docker": lambda line, at_s: compact({"log": f"{line}\n", "stream": "stdout", "time": iso(at_s)}),
    "Docker, cut": lambda line, at_s: "\n".join(
        compact({"log": part, "stream": "stdout", "time": iso(at_s)}) for part in (line[:50], f"{line[50:]}\n")
    ),
    "Filebeat": lambda line, at_s: compact(
        {
            "@timestamp": iso(at_s),
            "log": {"offset": 0},
            "message": line,
            "host": {"name": "edge"},
            "ecs": {},
            "http": {},
        }
    ),
    "CRI": lambda line, at_s: f"{iso(at_s)} stdout F {line}",
    "CRI, cut": lambda line, at_s: f"{iso(at_s)} stdout P {line[:50]}\n{iso(at_s)} stdout F {line[50:]}",
    "kubectl": lambda line, at_s: f"[pod/edge-{int(at_s) % 12}/proxy] {iso(at_s)} {line}",
    "stern": lambda line, _at_s: f"\x1b[32medge-1\x1b[0m proxy {line}",
    "compose": lambda line, _at_s: f"proxy-1  | {line}",
}


def log_text(name, requests, wrapper=None):
    """A whole log in the format `name`, with each line in one of the `WRAPPERS`."""
    wrap = WRAPPERS[wrapper] if wrapper else lambda line, _at_s: line
    return HEADERS.get(name, "") + "".join(f"{wrap(WRITERS[name](r), r.end_s)}\n" for r in requests)
