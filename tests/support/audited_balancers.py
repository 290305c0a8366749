"""Five real balancers, each configured for the site of `audited_site.py` with the features that its package has."""

import json
import os

from audited_site import AUTH, GONE, HOST, RPC, SORRY, TIMEOUT_S, WEB

from testbed.real import real_servers
from testbed.real.envoy_stage import TYPES, envoy_command, socket_address
from testbed.real.real_servers import binary

PATHS = (
    *("/page", "/missing", "/error", "/reset", "/timeout", "/gone", "/protected"),
    *("/error-page", "/fallback", "/retried-error", "/retried-reset", "/cached", "/limited"),
    *("/socket", "/stream", "/stream-left", "/poll", "/upload"),
    *("/cancelled", "/cancelled-http2", "/upload-left", "/broken", "/broken-stream", "/stalled"),
    *("/shop.Cart/Find", "/shop.Cart/Get", "/shop.Cart/List", "/shop.Cart/Cancel"),
)


class Balancer(real_servers.Daemon):
    """A balancer that serves HTTP/1.1 at `port`, and HTTP/2 without TLS at `http2_port`.

    Args:
        addresses: of the servers, by name.
        formats: by the name of each log, its format in the balancer's notation.
    """

    program: str | None = None  # None if it comes with a Python package
    lacks: tuple[str, ...] = ()  # the paths that need a feature which the program does not have

    def __init__(self, directory, addresses, formats):
        super().__init__(type(self).__name__, directory, "/ready")
        self.http2_port = self.port
        self.addresses = addresses
        self.formats = formats

    @property
    def paths(self):
        return [path for path in PATHS if path not in self.lacks]

    def log(self, name):
        return self.directory / f"{name}.log"

    def _write(self, name, text):
        (self.directory / name).write_text(text)
        return str(self.directory / name)


class Nginx(Balancer):
    """A format is the text after the name in `log_format`."""

    program = "nginx"

    def command(self):
        self.http2_port = real_servers.free_port()
        services = {"shop": WEB, "rpc": RPC, "sorry": [SORRY], "auth": [AUTH], "gone": [GONE]}
        upstreams = "\n".join(
            f"upstream {service} {{ {' '.join(f'server {self.addresses[name]} max_fails=0;' for name in names)} }}"
            for service, names in services.items()
        )
        logs = "\n".join(
            f"log_format {name} {text};\naccess_log {self.log(name)} {name};" for name, text in self.formats.items()
        )
        temporary = " ".join(
            f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        )
        self._write("50x.html", "Sorry")
        text = f"""{"user root root;" if os.geteuid() == 0 else ""}
daemon off;
pid nginx.pid;
events {{ worker_connections 1024; }}
http {{
{temporary}
{logs}
{upstreams}
proxy_cache_path cache keys_zone=pages:1m;
limit_req_zone $binary_remote_addr zone=clients:1m rate=1r/m;
server {{
  listen 127.0.0.1:{self.port};
  listen 127.0.0.1:{self.http2_port} http2;
  proxy_http_version 1.1;
  proxy_next_upstream off;
  proxy_request_buffering off;
  location / {{ proxy_pass http://shop; }}
  location /gone {{ proxy_pass http://gone; }}
  location ~ ^/(timeout|stalled) {{ proxy_pass http://shop; proxy_read_timeout {TIMEOUT_S}s; }}
  location /protected {{ auth_request /auth; proxy_pass http://shop; }}
  location = /auth {{ internal; proxy_pass http://auth; }}
  location /error-page {{ proxy_pass http://shop; proxy_intercept_errors on; error_page 500 502 503 504 /50x.html; }}
  location = /50x.html {{ root {self.directory}; }}
  location /fallback {{ proxy_pass http://shop; proxy_intercept_errors on; error_page 500 = @sorry; }}
  location @sorry {{ proxy_pass http://sorry; }}
  location /retried {{ proxy_pass http://shop; proxy_next_upstream error http_503; }}
  location /cached {{ proxy_pass http://shop; proxy_cache pages; }}
  location /limited {{ proxy_pass http://shop; limit_req zone=clients; }}
  location /socket {{
    proxy_pass http://shop;
    proxy_set_header Upgrade $http_upgrade;
    proxy_set_header Connection upgrade;
  }}
  location /shop. {{ grpc_pass grpc://rpc; }}
}}
}}
"""
        config = self._write("nginx.conf", text)
        return [binary("nginx"), "-p", str(self.directory), "-c", config, "-e", str(self.directory / "error.log")]


class HAProxy(Balancer):
    """It writes one log, and a format is the lines that set it. It cannot send a failed request to another backend."""

    program = "haproxy"
    lacks = ("/protected",)  # a subrequest needs Lua or an agent

    def log(self, _name):
        return self.directory / "output"

    def command(self):
        (log_format,) = self.formats.values()

        def servers(names, options=""):
            return "\n".join(f" server {name} {self.addresses[name]} {options}" for name in names)

        text = f"""global
 log stdout format raw local0
 nbthread 1
defaults
 mode http
 log global
 retries 0
 option abortonclose
 timeout connect 60s
 timeout client 60s
 timeout server 60s
cache pages
 total-max-size 1
frontend site
 bind 127.0.0.1:{self.port}
 {log_format}
 stick-table type ip size 10 expire 1h store http_req_cnt
 http-request track-sc0 src if {{ path /limited }}
 http-request deny deny_status 429 if {{ path /limited }} {{ sc_http_req_cnt(0) gt 1 }}
 use_backend rpc if {{ path_beg /shop. }}
 use_backend gone if {{ path /gone }}
 use_backend fallback if {{ path /fallback }}
 use_backend retried if {{ path_beg /retried }}
 default_backend shop
backend shop
 balance roundrobin
 http-request set-var(txn.path) path
 http-request set-timeout server {TIMEOUT_S}s if {{ path /timeout /stalled }}
 http-request cache-use pages if {{ path /cached }}
 http-response cache-store pages if {{ var(txn.path) -m str /cached }}
 http-response return status 500 content-type text/plain string Sorry if {{ var(txn.path) -m str /error-page }} {{ status 500 }}
{servers(WEB)}
backend retried
 balance roundrobin
 retries 2
 retry-on empty-response 503
 option redispatch 1
{servers(WEB)}
backend fallback
{servers(WEB, "disabled")}
{servers([SORRY], "backup")}
backend gone
{servers([GONE])}
backend rpc
 balance roundrobin
{servers(RPC, "proto h2")}
"""  # noqa: E501 - HAProxy cannot continue a line
        return [binary("haproxy"), "-db", "-f", self._write("haproxy.cfg", text)]


def _typed(kind, **settings):
    return {"@type": f"{TYPES}.extensions.{kind}", **settings}


def _extension(name, kind, **settings):
    return {"name": name, "typed_config": _typed(kind, **settings)}


class Envoy(Balancer):
    """A format is the settings of a file's access log."""

    def command(self):
        services = {"shop": WEB, "rpc": RPC, "sorry": [SORRY], "auth": [AUTH], "gone": [GONE]}
        clusters = {name: self._cluster(name, servers) for name, servers in services.items()}
        options = _typed("upstreams.http.v3.HttpProtocolOptions", explicit_http_config={"http2_protocol_options": {}})
        clusters["rpc"]["typed_extension_protocol_options"] = {
            "envoy.extensions.upstreams.http.v3.HttpProtocolOptions": options
        }
        manager = _extension(
            "http",
            "filters.network.http_connection_manager.v3.HttpConnectionManager",
            stat_prefix="site",
            upgrade_configs=[{"upgrade_type": "websocket"}],
            route_config={"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": self._routes()}]},
            http_filters=[*self._optional_filters(), _extension("router", "filters.http.router.v3.Router")],
            access_log=[
                _extension(name, "access_loggers.file.v3.FileAccessLog", path=str(self.log(name)), **settings)
                for name, settings in self.formats.items()
            ],
        )
        listener = socket_address(f"127.0.0.1:{self.port}") | {"filter_chains": [{"filters": [manager]}]}
        config = {"static_resources": {"listeners": [listener], "clusters": list(clusters.values())}}
        return [*envoy_command(self._write("envoy.json", json.dumps(config))), "--file-flush-interval-msec", "20"]

    def _cluster(self, name, servers):
        endpoints = [{"lb_endpoints": [{"endpoint": socket_address(self.addresses[server])} for server in servers]}]
        return {
            "name": name,
            "connect_timeout": "60s",
            "circuit_breakers": {"thresholds": [{"max_retries": 100}]},
            "load_assignment": {"cluster_name": name, "endpoints": endpoints},
        }

    @staticmethod
    def _routes():
        def route(prefix, cluster="shop", *, uses="", **settings):
            entry = {"match": {"prefix": prefix}, "route": {"cluster": cluster, "timeout": "0s", **settings}}
            enabled = {"@type": f"{TYPES}.config.route.v3.FilterConfig", "config": {}}
            return entry | ({"typed_per_filter_config": {uses: enabled}} if uses else {})

        retries = {"retry_on": "5xx,reset", "num_retries": 2}
        return [
            route("/shop.", "rpc"),
            route("/gone", "gone"),
            route("/sorry", "sorry"),
            route("/timeout", timeout=f"{TIMEOUT_S}s"),
            route("/stalled", timeout=f"{TIMEOUT_S}s"),
            route("/retried", retry_policy=retries),
            *(route(f"/{name}", uses=name) for name in ("protected", "error-page", "fallback", "cached", "limited")),
            route("/"),
        ]

    def _optional_filters(self):
        """The filters that only one path uses, each named after it."""

        def on_error(policy):
            status = {
                "name": "status",
                "typed_config": {"@type": f"{TYPES}.type.matcher.v3.HttpResponseStatusCodeMatchInput"},
            }
            predicate = {"single_predicate": {"input": status, "value_match": {"exact": "500"}}}
            matchers = [{"predicate": predicate, "on_match": {"action": policy}}]
            return {"custom_response_matcher": {"matcher_list": {"matchers": matchers}}}

        policies = "http.custom_response"
        page = _extension(
            "page", f"{policies}.local_response_policy.v3.LocalResponsePolicy", body={"inline_string": "Sorry"}
        )
        sorry = _extension("sorry", f"{policies}.redirect_policy.v3.RedirectPolicy", uri=f"http://{HOST}/sorry")
        always = {"default_value": {"numerator": 100}, "runtime_key": "always"}
        auth = {"server_uri": {"uri": "http://auth", "cluster": "auth", "timeout": "60s"}}
        filters = [
            _extension("protected", "filters.http.ext_authz.v3.ExtAuthz", http_service=auth),
            _extension("error-page", "filters.http.custom_response.v3.CustomResponse", **on_error(page)),
            _extension("fallback", "filters.http.custom_response.v3.CustomResponse", **on_error(sorry)),
            _extension(
                "cached",
                "filters.http.cache.v3.CacheConfig",
                typed_config=_typed("http.cache.simple_http_cache.v3.SimpleHttpCacheConfig"),
            ),
            _extension(
                "limited",
                "filters.http.local_ratelimit.v3.LocalRateLimit",
                stat_prefix="limited",
                token_bucket={"max_tokens": 1, "fill_interval": "3600s"},
                filter_enabled=always,
                filter_enforced=always,
            ),
        ]
        return [entry | {"disabled": True} for entry in filters]


class Traefik(Balancer):
    """It writes one log, and a format is its flags."""

    program = "traefik"
    lacks = ("/cached", "/stalled")  # a cache is a plug-in, and no timeout applies within an answer

    def command(self):
        ((name, flags),) = self.formats.items()

        def service(names, scheme="http", **settings):
            return {
                "loadBalancer": {"servers": [{"url": f"{scheme}://{self.addresses[n]}"} for n in names], **settings}
            }

        def router(prefix, service="shop", *middlewares):
            return {"rule": f"PathPrefix(`{prefix}`)", "service": service, "middlewares": middlewares}

        failover = {"service": "shop", "fallback": "sorry", "errors": {"status": ["500"]}}
        config = {
            "routers": {
                "shop": router("/"),
                "rpc": router("/shop.", "rpc"),
                "gone": router("/gone", "gone"),
                "timeout": router("/timeout", "impatient"),
                "fallback": router("/fallback", "failover"),
                **{use: router(f"/{use}", "shop", use) for use in ("protected", "error-page", "retried", "limited")},
            },
            "middlewares": {
                "protected": {"forwardAuth": {"address": f"http://{self.addresses[AUTH]}"}},
                "error-page": {"errors": {"status": ["500"], "service": "sorry", "query": "/50x.html"}},
                "retried": {"retry": {"attempts": 3, "status": ["502-503"]}},
                "limited": {"rateLimit": {"average": 1, "period": "1h", "burst": 1}},
            },
            "services": {
                "shop": service(WEB),
                "impatient": service(WEB, serversTransport="impatient"),
                "rpc": service(RPC, "h2c"),
                "sorry": service([SORRY]),
                "gone": service([GONE]),
                "failover": {"failover": failover},
            },
            "serversTransports": {"impatient": {"forwardingTimeouts": {"responseHeaderTimeout": f"{TIMEOUT_S}s"}}},
        }
        for entry in config["routers"].values():
            if not entry["middlewares"]:
                del entry["middlewares"]
        return [
            binary("traefik"),
            f"--entryPoints.web.address=127.0.0.1:{self.port}",
            f"--providers.file.filename={self._write('site.yml', json.dumps({'http': config}))}",
            "--providers.providersThrottleDuration=10ms",
            "--global.checkNewVersion=false",
            "--global.sendAnonymousUsage=false",
            f"--accesslog.filepath={self.log(name)}",
            *flags,
        ]


class Caddy(Balancer):
    """It writes one log, and a format is the lines that add fields to it."""

    program = "caddy"
    lacks = ("/cached", "/limited")  # both are plug-ins

    def log(self, _name):
        return self.directory / "output"

    def command(self):
        (added,) = self.formats.values()

        def proxy(names, *lines, scheme=""):
            servers = " ".join(f"{scheme}{self.addresses[name]}" for name in names)
            return "\n".join([f"reverse_proxy {servers} {{", "lb_policy round_robin", *lines, "}"])

        def on_error(handler):
            return f"@error status 500\nhandle_response @error {{\n{handler}\n}}"

        handlers = {
            "/shop.*": proxy(RPC, scheme="h2c://"),
            "/gone": proxy([GONE]),
            "/timeout": proxy(WEB, f"transport http {{\nresponse_header_timeout {TIMEOUT_S}s\n}}"),
            "/stalled": proxy(WEB, f"transport http {{\nread_timeout {TIMEOUT_S}s\n}}"),
            "/protected": f"forward_auth {self.addresses[AUTH]} {{\nuri /auth\n}}\n{proxy(WEB)}",
            "/error-page": proxy(WEB, on_error("respond Sorry 500")),
            "/fallback": proxy(WEB, on_error(proxy([SORRY]))),
            "/retried*": proxy(WEB, "lb_retries 2"),
            "": proxy(WEB),
        }
        routes = "\n".join(f"handle {path} {{\n{handler}\n}}" for path, handler in handlers.items())
        text = f"""{{
admin off
persist_config off
storage file_system {self.directory}
servers {{
protocols h1 h2c
}}
}}
http://:{self.port} {{
bind 127.0.0.1
log
{added}
{routes}
}}
"""
        home = [f"{name}={self.directory}" for name in ("HOME", "XDG_DATA_HOME", "XDG_CONFIG_HOME")]
        return ["env", *home, binary("caddy"), "run", "--config", self._write("Caddyfile", text)]
