"""Checks the declared KPIs and parameters."""

import json
import math
import re
from collections.abc import Iterator, Mapping

from controller.config.declaration_settings import VALUE, ParameterSettings
from controller.config.settings import Config
from controller.runtime.suggestions import suggestion
from metrics.kpi import Limit, Side
from metrics.notation import PLAIN
from metrics.parameters import PARAMETER_BOUNDS
from metrics.readings import VALUE_MAX, as_reading

_DECLARED_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,63}")
_NAME_RULE = "expected a name of up to 64 letters, digits, _ and -, that begins with a letter"
_PARAMETER_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_.-]{0,63}")
_PARAMETER_NAME_RULE = "expected a name of up to 64 letters, digits, _, - and ., that begins with a letter"
_NEEDS_PROMETHEUS = 'needs plant.kind = "program", with the address of Prometheus in plant.url'
# Fields of a cluster's answers and of IACE's, and figures of a trial, that stand beside the KPIs.
_RESERVED_KPI = re.compile(
    r"cs|timestamp|safe_mode|status|system_metrics|ticks?|violation|objective|.*_se"
    r"|phase|system_health|outdated|blind_spot|slow_share_of|forecasts|plant_time_s|parameters|gravity_well_count|kpi"
)
OWN_PARAMETERS_MAX = 12
OWN_KPIS_MAX = 20

Problems = Iterator[tuple[str, str]]  # the path of a setting, and what is wrong with it


def declaration_problems(config: Config) -> Problems:
    """What is wrong with the KPIs and parameters, for the kind of system that `config.is_program` says."""
    yield from _kpis(config)
    yield from _queries(config)
    yield from _parameters(config)


def likely_problems(config: Config) -> Problems:
    """The problems for the kind of system that the declarations suit best, since only a connection shows the kind."""
    candidates = (config.as_program(), config) if config.may_be_program else (config,)
    yield from min((list(declaration_problems(candidate)) for candidate in candidates), key=len)


def _kpis(config: Config) -> Problems:
    catalogue = config.known_kpis()
    if sum(table.side is not None for table in config.kpi.values()) > OWN_KPIS_MAX:
        yield "kpi", f"expected at most {OWN_KPIS_MAX} KPIs of your own"
    for name, table in config.kpi.items():
        path = f"kpi.{name}"
        default = catalogue[name].alert_limit if name in catalogue else None
        if default is not None and (table.side or table.unit or table.window_s):
            yield path, "IACE knows the side and the unit of this KPI: set only healthy and critical"
        elif default is not None:
            yield from _order_of_limits(path, default.moved(table.healthy, table.critical))
        elif config.is_program and table.side is None:
            yield path, 'a KPI of your own needs its side: set side = "at_least" or "at_most"'
        elif config.plant.kind == "fleet" or table.side is None:
            limited = ", ".join(kpi.name for kpi in catalogue.values() if kpi.alert_limit is not None)
            own = "" if config.plant.kind == "fleet" else '. For a KPI of your own, set side = "at_least" or "at_most"'
            yield (
                path,
                f"{'this KPI has no limits' if name in catalogue else 'unknown KPI'}; expected one of {limited}{own}",
            )
        elif not _DECLARED_NAME.fullmatch(name):
            yield path, _NAME_RULE
        elif _RESERVED_KPI.fullmatch(name):
            yield path, "IACE uses this name itself: publish the KPI under another one"
        elif table.healthy is None:
            yield path, "a KPI of your own needs its limit: set healthy"
        elif max(abs(table.healthy), abs(table.critical or 0.0)) >= VALUE_MAX:  # no reading could break such a limit
            yield path, f"expected limits between {-VALUE_MAX:g} and {VALUE_MAX:g}"
        else:
            yield from _order_of_limits(path, Limit(Side(table.side), table.healthy, table.critical))


def _order_of_limits(path: str, limit: Limit) -> Problems:
    is_minimum = limit.side is Side.AT_LEAST
    if limit.critical not in (None, limit.healthy) and ((limit.critical or 0.0) > limit.healthy) is is_minimum:
        relation = "above" if is_minimum else "below"
        yield path, f"critical ({limit.critical}) must not be {relation} healthy ({limit.healthy})"


def _queries(config: Config) -> Problems:
    has_prometheus = config.plant.kind == "program"
    if has_prometheus and not config.kpi:
        yield "kpi", "expected at least one table [kpi.NAME], with query, side and healthy"
    for name, table in config.kpi.items():
        if has_prometheus and table.query is None:
            yield f"kpi.{name}", "needs its PromQL: set query"
        elif table.query is not None and not has_prometheus:
            yield f"kpi.{name}.query", _NEEDS_PROMETHEUS
        elif table.query is not None and (problem := _alert_problem(table.query)):
            yield f"kpi.{name}.query", problem


def _alert_problem(query: str) -> str:
    """Why the expression of an alert is no KPI, with what to write instead; "" for any other query."""
    from controller.readers.prometheus.query_parts import QueryParts  # noqa: PLC0415 - only a program needs it

    if (comparison := QueryParts.of(query).comparison) is None:
        return ""
    value, operator, threshold, is_alone = comparison
    if not math.isnan(as_reading(value)):  # as in 5 < lag
        value, operator, threshold = threshold, operator.translate(str.maketrans("<>", "><")), value
    side = {">": "at_most", "<": "at_least"}.get(operator[0])
    remedy = "leave the comparison out, and set side and healthy"
    if side and is_alone and abs(as_reading(threshold)) > 0.0:  # `> 0` may be a filter, and no limit
        remedy = f'write query = {json.dumps(value, ensure_ascii=False)}, side = "{side}" and healthy = {threshold}'
    return f"has a value only while its comparison holds, as an alert does: {remedy}"


def _parameters(config: Config) -> Problems:
    if len(config.parameters) > OWN_PARAMETERS_MAX:
        yield "parameters", f"expected at most {OWN_PARAMETERS_MAX}, got {len(config.parameters)}"
    for name, table in config.parameters.items():
        path = f"parameters.{name}"
        if config.plant.kind == "fleet":
            yield path, 'servers behind a load balancer have no parameters; they need kind = "program" or "http"'
        elif problems := list(_values(table)):
            yield from ((f"{path}.{key}", problem) for key, problem in problems)
        elif problem := _range_problem(name, table, {} if config.is_program else PARAMETER_BOUNDS):
            yield path, problem
        elif problem := _setter_problem(config, table):
            yield f"{path}.set" if "set" in table.model_fields_set else path, problem
        elif problem := _getter_problem(config, table):
            yield f"{path}.get" if "get" in table.model_fields_set else path, problem
        for kpi in table.affects.keys() - config.catalogue().keys():
            yield f"{path}.affects", f"{kpi} is no declared KPI{suggestion(kpi, config.catalogue())}"
    lines = [(table.set.file, table.set.line) for table in config.parameters.values()]
    for position, (name, line) in enumerate(zip(config.parameters, lines, strict=True)):
        if line[0] is not None and line in lines[:position]:
            yield f"parameters.{name}.set", "another parameter has the same file and the same line"


def _values(table: ParameterSettings) -> Problems:
    """The values that cannot be read, by their keys. Each is checked with those before it, to name the right one."""
    written: dict[str, object] = {}
    for key in ("min", "max", "granularity", "choices"):
        written[key] = getattr(table, key)
        try:
            ParameterSettings.model_validate(written).range_of("")
        except ValueError as error:
            yield key, str(error)
            return
    texts = [choice for choice in table.choices if isinstance(choice, str)]
    if not all(text.isprintable() and " " not in text for text in texts):
        yield "choices", "expected numbers, or words without spaces"
    elif table.choices and len(set(map(table.notation.value, table.choices))) < max(2, len(table.choices)):
        yield "choices", "expected at least two values, each of them once"


def _range_problem(name: str, table: ParameterSettings, bounds: Mapping[str, tuple[float, float]]) -> str:
    """What is wrong with a parameter's values; `bounds` has those that the kind of system has by itself."""
    low, high = table.range_of(name)
    notation = table.notation
    granularity = None if table.granularity is None else notation.value(table.granularity)
    lowest, highest = bounds.get(name, (-VALUE_MAX, VALUE_MAX))
    has_range = any(value is not None for value in (table.min, table.max, table.granularity))
    lacks_range = name not in bounds and not table.choices and None in (table.min, table.max)
    # With a unit, 64 could mean 64 bytes or 64 of that unit.
    written = (table.min, table.max, table.granularity, *table.choices)
    lacks_unit = bool(notation.unit) and any(isinstance(value, float) and value for value in written)
    is_special = notation != PLAIN or granularity is not None or bool(table.choices)
    order = f"min ({notation.text(low)}) must be below max ({notation.text(high)})"
    rules = (
        (not _PARAMETER_NAME.fullmatch(name), _PARAMETER_NAME_RULE),
        (table.choices and has_range, "choices replace min, max and granularity: remove those"),
        (lacks_range, f"a parameter of your own needs min and max, or choices{suggestion(name, bounds)}"),
        (lacks_unit, f'expected a unit with each value, as in "64{notation.unit}"'),
        (not low < high, f'{order}; to keep a value, set mode = "observe"'),
        (low < lowest or high > highest, f"expected a range within {lowest:g} to {highest:g}"),
        (table.whole and name in bounds, "this parameter of a QECS cluster is no whole number"),
        (is_special and name in bounds, "this parameter of a QECS cluster has no unit, granularity or choices"),
        (table.whole and bool(low % 1 or high % 1), "min and max of a whole number must be whole too"),
        (
            granularity is not None and not (granularity > 0.0 and _are_multiples(granularity, low, high)),
            "min and max must be multiples of the granularity, which is above 0",
        ),
        (table.whole and bool((granularity or 0.0) % 1), "the granularity of a whole number must be whole too"),
        (not all(map(notation.has_unit, table.units)), "expected units of the same kind as those of min and max"),
        (notation.words and not table.set.is_declared, "words as choices need set.command or set.file"),
    )
    return next((problem for is_broken, problem in rules if is_broken), "")


def _are_multiples(unit: float, *values: float) -> bool:
    return all(round(value / unit, 6).is_integer() for value in values)


def _setter_problem(config: Config, table: ParameterSettings) -> str:
    setter = table.set
    if not setter.is_declared:
        is_needed = config.plant.kind == "program" or config.has_setters or setter.model_dump(exclude_defaults=True)
        example = 'set = { command = ["PROGRAM", "{value}"] }, or set = { file = …, line = …, reload = […] }'
        return f"needs a way to be set: {example}" if is_needed else ""
    has_value = any(VALUE in text for text in (*setter.command, setter.input or ""))
    has_file_keys = setter.file or setter.line or setter.reload
    rules = (
        (config.plant.kind not in ("program", "http"), _NEEDS_PROMETHEUS),
        (setter.command and has_file_keys, "expected either a command, or file, line and reload"),
        (setter.command and not has_value, f"expected {VALUE} in the command or in its input"),
        (setter.file and setter.input, "only a command has an input"),
        (setter.file and not setter.file.is_absolute(), "expected the full path of the file"),
        (setter.file and not _is_line(setter.line or ""), f'expected a line with one {VALUE}, as in "size = {VALUE}"'),
        (any(VALUE in word for word in setter.reload), f"the reload gets no {VALUE}, since that is in the file"),
    )
    problem = next((problem for is_broken, problem in rules if is_broken), "")
    return problem or _command_problem(setter.command or setter.reload)


def _getter_problem(config: Config, table: ParameterSettings) -> str:
    getter = table.get
    rules = (
        (getter.model_dump(exclude_defaults=True) and not table.set.is_declared, "needs set.command or set.file"),
        (getter.command and getter.query, "expected either a command or a query"),
        (getter.query and config.plant.kind != "program", f"a query {_NEEDS_PROMETHEUS}"),
        (getter.query and table.notation.words, "a query cannot give a word: use a command"),
        ((getter.line or getter.input) and not getter.command, "line and input need a command"),
        (getter.line and not _is_line(getter.line), f'expected a line with one {VALUE}, as in "Size: {VALUE}"'),
        (
            table.set.command and not (getter.command or getter.query),
            'IACE must read your value, to restore it: add get = { command = […] }, or get = { query = "…" }',
        ),
    )
    return next((problem for is_broken, problem in rules if is_broken), "") or _command_problem(getter.command)


def _is_line(line: str) -> bool:
    return line.count(VALUE) == 1 and line.replace("\t", " ").isprintable()


def _command_problem(command: tuple[str, ...]) -> str:
    if command and (not command[0] or VALUE in command[0]):
        return f"a command must begin with a program, whose name has no {VALUE}"
    return "a command cannot have a null character" if any("\0" in word for word in command) else ""
