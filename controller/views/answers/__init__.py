"""The types of the daemon's answers. The API's description is generated from them.

Each field is `Annotated[TYPE, "Description."]`, and may have an example as a third item. It is `NotRequired` if it is
not always sent, or if the daemon of an earlier release lacks it. Fields ending in `_s` are the plant's seconds; other
times are times of day in ISO 8601. Commands read them, so they import no pydantic.
"""
