"""Recognises the saved answer to a query that failed, and finds the server's own message in it.

    {"status": "error", "error": "parse error"}                          Prometheus, Datadog, Kibana
    {"results": {"A": {"error": "bad_data", "frames": []}}}              Grafana; with a list, InfluxDB
    {"error": {"type": "index_not_found_exception", "reason": "..."}}    Elasticsearch, Google Cloud, Azure
    {"errors": ["Forbidden"]}                                            Datadog, New Relic
    {"message": "Unauthorized"}                                          Grafana, InfluxDB 2, AWS

The caller decides whether an object is an answer at all, as a record may have a column called `error`.
"""

from collections.abc import Iterator, Mapping

MESSAGE_MAX = 300  # characters
_TEXT_KEYS = ("reason", "message", "Message", "detail", "text", "title", "type", "code")  # the most telling one first


def error_in(answer: Mapping[str, object]) -> str:
    """The error of the query, or of one of several queries in the answer; "" if none has failed."""
    for part in _parts(answer):
        errors = part.get("errors")
        error = _text(part.get("error") or part.get("Error")) or _text(None if isinstance(errors, dict) else errors)
        if error or part.get("status") == "error":
            details = message_in(part)
            return ": ".join(dict.fromkeys(filter(None, (error, details))))[:MESSAGE_MAX] or "it names no reason"
    return ""


def message_in(answer: Mapping[str, object]) -> str:
    """The message in an answer; it is an error only if there is no data beside it."""
    return _text(answer.get("message") or answer.get("Message") or answer.get("messages"))[:MESSAGE_MAX]


def warnings_in(answer: Mapping[str, object]) -> Iterator[str]:
    """What the server says about an answer that has data, such as that it is incomplete."""
    for part in _parts(answer):
        shards = part.get("_shards")
        has_failed_shards = isinstance(shards, dict) and shards.get("failed")
        if part.get("isPartial") is True or part.get("timed_out") is True or has_failed_shards:
            yield "the server called this answer partial: series may be missing"
    for notes in (answer.get("warnings"), answer.get("infos")):
        if isinstance(notes, list):
            yield from (f"the server warned: {str(note)[:200]}" for note in notes[:3])


def _parts(answer: Mapping[str, object]) -> Iterator[Mapping[str, object]]:
    """The answer, and the results of its single queries."""
    yield answer
    if isinstance(response := answer.get("response"), dict):  # as Grafana's query inspector saves it
        yield from _parts(response)
    for results in (answer.get("results"), answer.get("responses")):
        parts = results.values() if isinstance(results, dict) else results if isinstance(results, list) else ()
        yield from (part for part in parts if isinstance(part, dict) and not has_numbers(part))


def has_numbers(part: Mapping[str, object]) -> bool:
    """Whether an object has numbers that may be measurements, as a record has."""
    of_protocol = {"status", "statusCode", "code", "statement_id", "took"}
    return any(type(value) in {int, float} for key, value in part.items() if key not in of_protocol)


def _text(error: object) -> str:
    """The words in an error, which may be a text, an object with its causes, or a list of these."""
    if isinstance(error, list):
        return "; ".join(filter(None, map(_text, error[:3])))
    if isinstance(error, dict):
        message = next((text for key in _TEXT_KEYS if isinstance(text := error.get(key), str) and text), "")
        cause = _text(error.get("root_cause") or error.get("caused_by"))
        return ": ".join(dict.fromkeys(filter(None, (message, cause))))
    return " ".join(error.split()) if isinstance(error, str) else ""
