"""Declares a route from a function, an access rule, models for the request, and the type of the answer.

    @routes.post("/api/control/pause", body=PauseBody, tag="control")
    def pause(call: Call) -> Json: ...

A declaration is both enforced and published: the same models validate the request and generate the OpenAPI document,
and the published access rule is the applied rule. Requests are validated here and not by spectree, which treats
a body that is not JSON as an empty object; spectree generates the document.
"""

import base64
import functools
import hashlib
import json
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Any

from flask import Flask, Response, current_app, g, render_template, request
from pydantic import BaseModel, ValidationError
from spectree import Response as Responses, SecurityScheme, SpecTree
from spectree.models import SecureType, SecuritySchemeData

from controller.runtime.strict_json import parse_object
from controller.views.answers.control import CommandAnswer, Error
from controller.views.api.answer_models import answer_model, model_of
from controller.views.api.auth import ApiError, Rule
from controller.views.api.models import IdempotencyHeaders
from metrics.shell_text import shell_command

TITLE = "IACE"
BEARER = "bearer"
HEALTH = frozenset({"/livez", "/readyz"})
METRICS, JOURNAL_STREAM = "/metrics", "/api/events/stream"
PROBED = HEALTH | {METRICS}  # served before all others, and never limited
JSON_TYPE, EVENTS_TYPE = "application/json", "text/event-stream"
_CURRENT = {"type": "string", "contentMediaType": JSON_TYPE, "contentSchema": {"$ref": "#/components/schemas/Current"}}
EVENT_SCHEMA = {
    "type": "object",
    "description": "A server-sent event; its data is that of /api/telemetry/current as JSON text.",
    "required": ["id", "data"],
    "properties": {"id": {"type": "string"}, "data": _CURRENT},
}
# OpenAPI 3.1 leaves open whether the schema of a stream describes its text, or each event, as some tools expect.
EVENTS_SCHEMA = {"anyOf": [{"type": "string"}, {"$ref": "#/components/schemas/Event"}]}
_PROBLEMS_MAX = 20

Json = Mapping[str, object]  # a whole answer
View = Callable[["Call"], Json | Response]


@dataclass(frozen=True, slots=True)
class Call:
    """One validated request.

    Attributes:
        principal: the client.
        body, query: instances of the route's models, None if it has none.
        key: the idempotency key, if one was sent.
        path: the variable parts of the path.
    """

    principal: str
    body: Any
    query: Any
    key: str | None
    path: Mapping[str, str]


class Routes:
    """The routes of one application.

    Args:
        app: the application.
        encode: makes the response to a query from its answer.

    Attributes:
        rules: endpoint to the rule for it.
    """

    def __init__(self, app: Flask, encode: Callable[[Json], Response] | None = None) -> None:
        self._encode = encode or success
        self.rules: dict[str, Rule] = {}
        self._app = app
        self._declared: dict[str, Callable[[SpecTree], object]] = {}
        self._media: dict[str, str] = {}
        self._document: dict[str, Any] | None = None
        self._lock = threading.Lock()

    def get(self, path: str, *, rule: Rule = Rule.READ, **declared: Any) -> Callable[[View], View]:  # noqa: ANN401 - as `_add` takes them
        """A route that only reads."""
        return functools.partial(self._add, "GET", path, rule=rule, **declared)

    def post(self, path: str, **declared: Any) -> Callable[[View], View]:  # noqa: ANN401 - as `_add` takes them
        """A command, for operators only, with an idempotency key."""
        declared |= {"answer": CommandAnswer, "headers": IdempotencyHeaders}
        return functools.partial(self._add, "POST", path, rule=Rule.CONTROL, **declared)

    def document(self) -> dict[str, Any]:
        """The OpenAPI document, generated at the first call; within the application's context."""
        with self._lock:
            if self._document is None:
                self._document = without_empty_defaults(self._described())
            return self._document

    def _described(self) -> dict[str, Any]:
        spec = SpecTree(
            "flask",
            mode="strict",
            annotations=False,
            title=TITLE,
            version=version("iace"),
            description="Query and control a running IACE daemon.",
            naming_strategy=lambda model: model.__name__,
            nested_naming_strategy=lambda _, child: child,
            validation_error_model=model_of(Error),
            security_schemes=[
                SecurityScheme(name=BEARER, data=SecuritySchemeData(type=SecureType.HTTP, scheme="bearer"))
            ],
        )
        for endpoint, declare in self._declared.items():
            # spectree finds its data on a view through this attribute. It does not wrap the view itself, because its
            # wrapper reads the whole response into memory, which never ends for an event stream.
            self._app.view_functions[endpoint].__wrapped__ = declare(spec)  # type: ignore[union-attr] # a function
        document: dict[str, Any] = spec.spec
        for path, media in self._media.items():
            schema = EVENTS_SCHEMA if media == EVENTS_TYPE else {"type": "string"}
            if path == JOURNAL_STREAM:
                schema = {"type": "string", "description": "Server-sent events; their data is EventFields as JSON."}
            document["paths"][path.replace("<", "{").replace(">", "}")]["get"]["responses"]["200"]["content"] = {
                media: {"schema": schema}
            }
        document["components"]["schemas"]["Event"] = EVENT_SCHEMA
        return document

    def _add(
        self,
        method: str,
        path: str,
        view: View,
        *,
        rule: Rule,
        tag: str,
        answer: type | Mapping[str, object] | None = None,
        media: str = JSON_TYPE,
        body: type[BaseModel] | None = None,
        query: type[BaseModel] | None = None,
        headers: type[BaseModel] | None = None,
        errors: Sequence[int] = (),
    ) -> View:
        name = view.__name__

        @functools.wraps(view)
        def answered(**parts: str) -> Response:
            call = Call(g.principal, _body(body), _query(query), _key(), parts)
            result = view(call)
            if isinstance(result, Response):
                return result
            return self._encode(result) if rule is Rule.READ else success(result)

        def declare(spec: SpecTree) -> object:
            statuses = sorted({*errors, *_errors(path, rule, body, query, headers)})
            responses = Responses("HTTP_200") if answer is None else Responses(HTTP_200=_answer_model(view, answer))
            for status in statuses:
                responses.add_model(status, model_of(Error))
            return spec.validate(
                query=query,
                json=body,
                headers=headers,
                resp=responses,
                tags=(tag,),
                security=[] if rule is Rule.OPEN else [{BEARER: []}],
                validation_error_status=statuses[-1] if statuses else 500,
                operation_id=name,
            )(view)

        self._app.add_url_rule(path, endpoint=name, view_func=answered, methods=[method])
        self._declared[name] = declare
        self.rules[name] = rule
        if media != JSON_TYPE:
            self._media[path] = media
        return view


def _answer_model(view: View, answer: type | Mapping[str, object]) -> type[BaseModel]:
    """The model of a route's answer; unless that is a type of its own, it is named after the route."""
    if isinstance(answer, type) and answer.__name__.endswith("Answer"):
        return _named_answer_model(answer)
    title = view.__name__.removeprefix("control_").removeprefix("telemetry_").title().replace("_", "")
    return answer_model(f"{title}Answer", view.__doc__, answer)


@functools.cache
def _named_answer_model(answer: type) -> type[BaseModel]:
    return answer_model(answer.__name__, answer.__doc__, answer)


def without_empty_defaults(part: Any) -> Any:  # noqa: ANN401 - any JSON value
    """The part of a document without the defaults that only mean "absent", which need not fit their own schemas."""
    if isinstance(part, list):
        return [without_empty_defaults(child) for child in part]
    if not isinstance(part, dict):
        return part
    return {
        name: without_empty_defaults(child)
        for name, child in part.items()
        if name != "default" or child not in (None, "")
    }


def success(fields: Json) -> Response:
    """An answer in JSON, with the status "success" by default."""
    return _response({"status": "success", **fields}, 200)


def error(status: int, message: str, fields: Json | None = None, headers: Mapping[str, str] | None = None) -> Response:
    """An error in JSON."""
    response = _response({"status": "error", "message": message, **(fields or {})}, status)
    response.headers.update(headers or {})
    return response


def _response(document: Json, status: int) -> Response:
    text = json.dumps(document, separators=(",", ":"), allow_nan=False)
    return current_app.response_class(text, status=status, mimetype=JSON_TYPE)


def _errors(
    path: str, rule: Rule, body: type[BaseModel] | None, query: type[BaseModel] | None, headers: type[BaseModel] | None
) -> set[int]:
    """The error statuses that a route can return, from its declaration."""
    statuses = set() if path in PROBED else {429}
    if rule is not Rule.OPEN:
        statuses |= {401}
    if rule is Rule.CONTROL:
        statuses |= {403}
    if body is not None:
        statuses |= {400, 413, 415}
    if body is not None or query is not None or headers is not None:
        statuses |= {422}
    return statuses


def _body(model: type[BaseModel] | None) -> BaseModel | None:
    if model is None:
        return None
    if request.mimetype != JSON_TYPE:
        raise ApiError(415, f"expected a body of Content-Type {JSON_TYPE}", reason="bad request")
    try:
        fields = parse_object(request.get_data(cache=False))
    except ValueError as wrong:
        raise ApiError(400, f"the body is invalid: {wrong}", reason="bad request") from None
    return _valid(lambda: model.model_validate(fields), "bad request")


def _query(model: type[BaseModel] | None) -> BaseModel | None:
    arguments = request.args
    twice = [name for name in arguments if len(arguments.getlist(name)) > 1]
    if twice:
        raise ApiError(422, f"{twice[0][:40]!r} is given more than once")
    if model is None:
        return None
    return _valid(lambda: model.model_validate_strings(arguments.to_dict()), None)


def _key() -> str | None:
    sent = {"Idempotency-Key": request.headers.get("Idempotency-Key", "")}
    return _valid(lambda: IdempotencyHeaders.model_validate(sent), "bad request").key or None


def _valid[Model: BaseModel](validate: Callable[[], Model], reason: str | None) -> Model:
    """The validated part of a request; a refusal is counted under `reason`."""
    try:
        return validate()
    except ValidationError as wrong:
        # Every problem is listed, without repeating the invalid input.
        problems = [
            f"{'.'.join(str(part)[:40] for part in fault['loc']) or 'request'}: {_fault(fault)}"
            for fault in wrong.errors(include_url=False, include_input=False, include_context=False)
        ][:_PROBLEMS_MAX]
        raise ApiError(422, "; ".join(problems), reason=reason, fields={"problems": problems}) from None


def _fault(fault: Mapping[str, Any]) -> str:
    """A validation problem, worded without types."""
    if fault["type"] == "string_too_short" and "at least 1 character" in fault["msg"]:
        return "must not be empty"
    return str(fault["msg"]).replace("Value error, ", "")


PATH_EXAMPLES = {
    "alert": "IaceStorm",
    "subject": "node-0007",
    "metric_name": "coherence",
    "service": "shop",
    "proposal_id": "p-0123456789ab",
}
_BY_TYPE: Mapping[str, object] = {"string": "…", "integer": 7, "number": 0.5, "boolean": True, "null": None}


def resolved(document: Mapping[str, Any], schema: Mapping[str, Any]) -> Mapping[str, Any]:
    """The schema itself, if it is a reference."""
    name = schema.get("$ref", "").rpartition("/")[2]
    result: Mapping[str, Any] = document["components"]["schemas"][name] if name else schema
    return result


def example(document: Mapping[str, Any], part: Mapping[str, Any]) -> Any:  # noqa: ANN401 - any JSON value
    """An example for a schema: its own, else the most informative value that it allows."""
    schema = {**resolved(document, part), **{name: value for name, value in part.items() if name != "$ref"}}
    for name in ("examples", "enum"):
        if schema.get(name):
            return next((value for value in schema[name] if value != ""), "")
    if "const" in schema:
        return schema["const"]
    if options := [option for option in schema.get("anyOf", ()) if option.get("type") != "null"]:
        return example(document, options[0])
    if schema.get("type") == "array":
        return [example(document, schema["items"])] if "items" in schema else []
    if schema.get("type") == "object" or "properties" in schema:
        return {name: example(document, field) for name, field in schema.get("properties", {}).items()}
    return _BY_TYPE.get(str(schema.get("type")))


def curl(document: Mapping[str, Any], path: str, method: str, operation: Mapping[str, Any]) -> str:
    """A request as a shell command on the daemon's machine."""
    for name, value in PATH_EXAMPLES.items():
        path = path.replace(f"{{{name}}}", value)
    line = shell_command("curl", "-sS", f"http://127.0.0.1:8470{path}")
    if operation.get("security"):
        line += ' -H "Authorization: Bearer $IACE_TOKEN"'
    if method == "post":
        body = json.dumps(body_example(document, operation), ensure_ascii=False)
        line += f" -H 'Content-Type: application/json' -d {shell_command(body)}"
    return line


def body_example(document: Mapping[str, Any], operation: Mapping[str, Any]) -> Any:  # noqa: ANN401 - any JSON value
    """An example of a request's body."""
    (content,) = operation["requestBody"]["content"].values()
    return example(document, content["schema"])


def answer_example(document: Mapping[str, Any], operation: Mapping[str, Any]) -> str:
    """An example of a successful answer as indented JSON; "" if the answer is not JSON."""
    content = operation["responses"]["200"].get("content", {}).get("application/json", {})
    if "$ref" not in content.get("schema", {}):
        return ""
    return json.dumps(example(document, content["schema"]), indent=2, ensure_ascii=False)


_DEPTH_MAX = 2
_STYLE = Path(__file__).with_name("docs.css").read_text(encoding="utf-8")
_DIGEST = base64.b64encode(hashlib.sha256(_STYLE.encode()).digest()).decode()
CONTENT_SECURITY_POLICY = f"default-src 'none'; style-src 'sha256-{_DIGEST}'; frame-ancestors 'none'; base-uri 'none'"


def page(document: Mapping[str, Any]) -> str:
    """The page for an OpenAPI document; within the application's context."""
    groups: dict[str, list[Mapping[str, Any]]] = {}
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            answer = operation["responses"]["200"].get("content", {}).get("application/json", {}).get("schema", {})
            described = {
                "request": curl(document, path, method, operation),
                "parameters": list(_parameters(document, operation)),
                "answer": answer_example(document, operation),
                "fields": list(_fields(document, resolved(document, answer))),
            }
            groups.setdefault(operation["tags"][0], []).append(
                {**operation, "path": path, "method": method, **described}
            )
    return render_template("docs.html", info=document["info"], groups=groups, style=_STYLE)


def _parameters(document: Mapping[str, Any], operation: Mapping[str, Any]) -> Iterator[tuple[str, ...]]:
    """Name, place, type and description of each parameter and each field of the body."""
    fields = [
        (parameter["name"], parameter["in"], parameter["schema"], parameter["required"])
        for parameter in operation["parameters"]
    ]
    for content in operation.get("requestBody", {}).get("content", {}).values():
        schema = resolved(document, content["schema"])
        required = schema.get("required", ())
        fields += [
            (name, "body", resolved(document, field), name in required) for name, field in schema["properties"].items()
        ]
    for name, location, schema, is_required in fields:
        yield name, location if is_required else f"{location}, optional", _kind(schema), schema.get("description", "")


def _fields(document: Mapping[str, Any], schema: Mapping[str, Any], within: str = "") -> Iterator[tuple[str, ...]]:
    """Name, type and description of each field of an answer, including those of nested objects."""
    for name, field in schema.get("properties", {}).items():
        options = [field, *field.get("anyOf", ()), field.get("items", {})]
        nested = next((schema_ for option in options if "properties" in (schema_ := resolved(document, option))), {})
        text = field.get("description") or nested.get("description", "")
        yield within + name, _kind(resolved(document, field)), text
        if within.count(".") < _DEPTH_MAX:
            yield from _fields(document, nested, f"{within}{name}.")


def _kind(schema: Mapping[str, Any]) -> str:
    if "enum" in schema:
        return " | ".join(str(choice) or '""' for choice in schema["enum"])
    if "anyOf" in schema:
        return " or ".join(_kind(variant) for variant in schema["anyOf"] if variant.get("type") != "null")
    return str(schema.get("format") or schema.get("type", "any"))
