"""Defines the answers to commands, on tokens, and to requests that fail."""

from typing import Annotated, Literal, NotRequired, Required, TypedDict

from controller.views.answers.common import AT, LATER


class CommandAnswer(TypedDict):
    """The effect of the command."""

    text: Annotated[str, "What was done."]
    repeated: Annotated[bool, "Whether it had been answered under its key before, and was not executed again.", False]
    seq: Annotated[int | None, "The sequence number of the journal's last event after it; null for a reload."]
    hash: Annotated[str | None, "The hash of that event; null for a reload."]
    proposal: NotRequired[Annotated[str, "Only for submitted values: the id of their proposal.", "p-0123456789ab"]]


class TokenFields(TypedDict, total=False):
    """A token, without its secret."""

    name: Required[Annotated[str, "Its owner; /api/events?by=NAME lists the owner's commands.", "alice"]]
    role: Required[Annotated[str, "viewer or operator.", "operator"]]
    created: Required[Annotated[str, "When it was created.", AT]]
    expires: Required[Annotated[str | None, "When it expires; null for never.", LATER]]
    standing: Required[Annotated[str, "valid, expired or revoked.", "valid"]]
    revoked: Annotated[str | None, "When it was revoked; else null.", LATER]
    last_used: Annotated[str | None, "Null if it was not used since the daemon's start.", AT]
    last_address: Annotated[str | None, "The client of that request.", "127.0.0.1"]
    last_valid: Annotated[bool | None, "Whether the token was still valid then."]


class LeaderFields(TypedDict):
    """The controller that leads."""

    name: Annotated[str, "Its name."]
    url: Annotated[str | None, "The address of its API; null if it is not known."]


class ErrorDetails(TypedDict, total=False):
    """The fields that only some errors have."""

    guard: Annotated[str | None, "What forbade a command."]
    because: Annotated[str | None, "The guard's reason in words, with its figures or a way out."]
    seq: Annotated[int | None, "Journal sequence of a command's refusal; absent if repeated."]
    hash: Annotated[str | None, "Journal hash there."]
    repeated: Annotated[bool, "Whether a command had been answered under its key before."]
    problems: Annotated[list[str], "Every problem of the request, or everything that is missing."]
    owner_token_file: Annotated[str | None, "Has a token for the account that runs IACE."]
    suggestions: Annotated[list[str], "Names that may have been meant."]
    leader: Annotated[LeaderFields, "From a standby: the controller to ask instead."]


class Error(ErrorDetails):
    """The problem and the remedy."""

    status: Annotated[Literal["error"], "Always error."]
    message: Annotated[str, "What is wrong, and what to do."]


class HealthAnswer(TypedDict):
    """The service is healthy."""

    status: Annotated[Literal["ok"], "Always ok."]
