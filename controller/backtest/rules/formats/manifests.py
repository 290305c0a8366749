"""Reads the outlier detection of Envoy and Istio, and the probes of pods, from objects of YAML or JSON."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields, replace
from typing import Any, cast

from controller.backtest.rules.formats.found import (
    FoundRule,
    LeftOut,
    duration_in_s,
    short_text,
    target_of,
    whole_number,
)
from controller.backtest.rules.models import HealthCheck, OutlierDetection, Target

Object = Mapping[Any, Any]

_ISTIO_KEYS = {"consecutive5xxerrors", "consecutivegatewayerrors", "consecutiveerrors", "minhealthpercent"}
_CLUSTER_KEYS = {"loadassignment", "connecttimeout", "lbpolicy", "edsclusterconfig", "healthchecks"}
_CLUSTER_TYPES = ("STATIC", "STRICT_DNS", "LOGICAL_DNS", "EDS", "ORIGINAL_DST")
_SIDE_PORT = re.compile(r"health|admin|manage|metric|status|probe|monitor")


def object_rule(manifest: Object, workload: Sequence[str]) -> FoundRule | LeftOut | None:
    """The rule of a pod, cluster or destination; None for another object. `workload` has the names around a pod."""
    detection = _part(manifest, "outlier_detection")
    if (
        isinstance(manifest.get("containers"), list)
        or _part(manifest, "readiness_probe")
        or _part(manifest, "liveness_probe")
    ):
        product, names = "probe", list(workload)
    elif "trafficPolicy" in manifest or ("host" in manifest and "subsets" in manifest):
        host = short_text(manifest.get("host", "*"), 200)
        product, names = "Istio", [] if host.startswith("*") else [host]
    elif detection is not None or _is_cluster(manifest):
        is_envoy = detection is None or "outlier_detection" in manifest or "name" in manifest
        keys = {_plain(key) for key in detection or ()}
        is_envoy = (is_envoy or any(key.startswith("enforcing") for key in keys)) and _ISTIO_KEYS.isdisjoint(keys)
        product = "Envoy" if is_envoy else "Istio"
        names = [short_text(manifest["name"], 200), *_addresses(manifest)] if "name" in manifest else []
    else:
        return None
    try:
        if product == "probe":
            return _pod(manifest, names)
        return _destination(manifest, names) if product == "Istio" else _cluster(manifest, names)
    except ValueError as error:
        return LeftOut(product, names, ": ".join([*names[:1], str(error)]))


def _plain(key: object) -> str:
    """A name in a form that is the same for both spellings of protobuf."""
    return short_text(key, 80).replace("_", "").lower()


def _value(manifest: Object | None, name: str) -> object:
    camel_case = re.sub(r"_(\w)", lambda match: match[1].upper(), name)
    return None if manifest is None else manifest.get(name, manifest.get(camel_case))


def _part(manifest: Object | None, name: str) -> Object | None:
    part = _value(manifest, name)
    return part if isinstance(part, dict) else None


def _parts(manifest: Object | None, name: str) -> list[Object]:
    parts = _value(manifest, name)
    return [part for part in parts if isinstance(part, dict)] if isinstance(parts, list) else []


def _pod(pod: Object, names: Sequence[str]) -> FoundRule | LeftOut:
    """The strictest probe of a pod's containers, as any of them takes the pod out."""
    probes = []
    for container in _parts(pod, "containers") or [pod]:
        readiness, liveness = _part(container, "readiness_probe"), _part(container, "liveness_probe")
        if readiness:
            notes = ["its liveness probe, which restarts containers, is not replayed"] if liveness else []
            probes.append(FoundRule("probe", names, _probe(readiness), notes))
        elif liveness:
            note = "its liveness probe is replayed as a readiness probe; whether a restart would help is not known"
            probes.append(FoundRule("probe", names, _probe(liveness), [note]))
    if not probes:
        return LeftOut("probe", names)
    strictest = max(probes, key=_strictness)
    probe_notes = ["of the probes of its containers, only the strictest is replayed"] if len(probes) > 1 else []
    return replace(strictest, notes=[*strictest.notes, *probe_notes])


def _strictness(probe: FoundRule) -> tuple[int, float]:
    check = cast("HealthCheck", probe.rule)
    return list(Target).index(check.target), -check.interval_s * check.fall


def _probe(probe: Object) -> HealthCheck:
    usual = {"periodSeconds": 10, "timeoutSeconds": 1, "failureThreshold": 3, "successThreshold": 1}
    period_s, timeout_s, fall, rise = (whole_number(key, probe.get(key) or value, 1) for key, value in usual.items())
    target, path = Target.PORT if "tcpSocket" in probe else Target.ENDPOINT, ""
    if (request := _part(probe, "http_get")) is not None:
        path = short_text(request.get("path", "/"), 80)
        target = Target.ENDPOINT if _SIDE_PORT.search(short_text(request.get("port"))) else target_of(path)
    return HealthCheck(target, period_s, timeout_s, fall, rise, period_s, detail=path)


def _is_cluster(manifest: Object) -> bool:
    return "name" in manifest and (
        manifest.get("type") in _CLUSTER_TYPES or not _CLUSTER_KEYS.isdisjoint(map(_plain, manifest))
    )


def _addresses(cluster: Object) -> Iterator[str]:
    for locality in _parts(_part(cluster, "load_assignment"), "endpoints"):
        for member in _parts(locality, "lb_endpoints"):
            if address := _part(_part(_part(member, "endpoint"), "address"), "socket_address"):
                yield f"{short_text(address.get('address'), 200)}:{short_text(_value(address, 'port_value'))}"


class _Settings:
    """The settings of an outlier detection; those that nobody takes are not replayed."""

    def __init__(self, detection: Object) -> None:
        self.unused = {_plain(key): (short_text(key), value) for key, value in detection.items() if value is not None}

    def take(self, name: str, usual: float) -> Any:  # noqa: ANN401 - of the type of `usual`
        """The value of a setting; a name that ends with `_s` is that of a duration."""
        if (key := _plain(name.removesuffix("_s"))) not in self.unused:
            return usual
        written, value = self.unused.pop(key)
        value = value.get("value", value) if isinstance(value, dict) else value  # protobuf's wrapper of a number
        if isinstance(usual, bool):
            return short_text(value).lower() == "true"
        return duration_in_s(written, value) if name.endswith("_s") else whole_number(written, value)

    def is_enforced(self, name: str, usual: int) -> bool:
        """Whether Envoy ejects the hosts that it finds in this way."""
        percentage = int(self.take(f"enforcing_{name}", usual))
        if percentage not in (0, 100):
            raise ValueError(f"enforcing_{name}: only 0 and 100 can be replayed, got {percentage}")
        return bool(percentage)

    def common(self) -> OutlierDetection:
        """The rule by those settings that have the same name in all products."""
        usual = OutlierDetection()
        rule = OutlierDetection(
            **{field.name: self.take(field.name, getattr(usual, field.name)) for field in fields(usual)}
        )
        return replace(rule, max_ejection_time_s=max(rule.max_ejection_time_s, rule.base_ejection_time_s))


def _cluster(cluster: Object, names: Sequence[str]) -> FoundRule | LeftOut:
    has_checks = bool(_value(cluster, "health_checks"))
    if (detection := _part(cluster, "outlier_detection")) is None:
        if has_checks:
            raise ValueError("it has only active health checks, which are not replayed")
        return LeftOut("Envoy", names)
    settings = _Settings(detection)
    rule = settings.common()
    gateway = settings.take("consecutive_gateway_failure", 5) * settings.is_enforced("consecutive_gateway_failure", 0)
    threshold = rule.failure_percentage_threshold or 85
    rule = replace(
        rule,
        consecutive_5xx=rule.consecutive_5xx if settings.is_enforced("consecutive_5xx", 100) else 0,
        success_rate_stdev_factor=rule.success_rate_stdev_factor if settings.is_enforced("success_rate", 100) else 0,
        failure_percentage_threshold=threshold if settings.is_enforced("failure_percentage", 0) else 0,
    )
    return _found("Envoy", names, rule, gateway, settings, ["health_checks"] if has_checks else [])


def _destination(destination: Object, names: Sequence[str]) -> FoundRule | LeftOut:
    """The rule of a whole host. Those of its subsets and ports cover servers or requests that a past does not name."""
    policy = _part(destination, "traffic_policy") or destination
    parts: dict[str, Sequence[Object | None]] = {
        "subsets": [_part(subset, "traffic_policy") for subset in _parts(destination, "subsets")],
        "portLevelSettings": [*_parts(policy, "port_level_settings")],
    }
    partial = [
        name for name, policies in parts.items() if any(_part(subpolicy, "outlier_detection") for subpolicy in policies)
    ]
    if (detection := _part(policy, "outlier_detection")) is None:
        if partial:
            raise ValueError(f"its outlierDetection is only in `{partial[0]}`: move it to the host's trafficPolicy")
        return LeftOut("Istio", names)
    settings = _Settings(detection)
    rule = settings.common()
    gateway = settings.take("consecutive_gateway_errors", 0) or settings.take("consecutive_errors", 0)
    rule = replace(
        rule,
        consecutive_5xx=settings.take("consecutive_5xx_errors", rule.consecutive_5xx),
        success_rate_stdev_factor=0,
        max_ejection_percent=rule.max_ejection_percent or 10,
    )
    return _found("Istio", names, rule, gateway, settings, [f"outlierDetection in `{name}`" for name in partial])


def _found(
    product: str, names: Sequence[str], rule: OutlierDetection, gateway: int, settings: _Settings, more: Sequence[str]
) -> FoundRule:
    """The rule with its notes; `gateway` errors in a row eject a host as well, unless that is 0."""
    unused = [*(written for written, _ in settings.unused.values()), *more]
    notes = [f"not replayed: {', '.join(unused)}"] if unused else []
    if gateway and not 0 < rule.consecutive_5xx <= gateway:
        rule = replace(rule, consecutive_5xx=gateway)
        notes.append("all errors count as gateway errors, as this history does not distinguish them")
    return FoundRule(product, names, rule, notes)
