"""Defines the error of reading or setting a parameter."""

from metrics.shell_text import harmless

_SHOWN_CHARACTERS = 300


class ParameterError(Exception):
    """A value cannot be read or set.

    Anybody may see the message, so it has neither the arguments of a command nor its output, which may be a password.

    Attributes:
        output: what the command has printed, with the secrets of its arguments masked.
        may_have_acted: whether a command that sets the value was started.
    """

    def __init__(self, message: str, output: str = "", *, may_have_acted: bool = False) -> None:
        super().__init__(message)
        self.output = output
        self.may_have_acted = may_have_acted

    def prefixed(self, words: str) -> ParameterError:
        """The same error, with words before its message."""
        return ParameterError(f"{words}{self}", self.output, may_have_acted=self.may_have_acted)

    @property
    def public_text(self) -> str:
        """The message for the journal, the metrics, the API and messages."""
        return f"{self} (IACE's log has its output)" if self.output.strip() else str(self)

    @property
    def private_text(self) -> str:
        """The message with the end of the output, for the log and the doctor."""
        text = harmless(" ".join(self.output[-10 * _SHOWN_CHARACTERS :].split()))
        excerpt = text if len(text) <= _SHOWN_CHARACTERS else f"…{text[-_SHOWN_CHARACTERS:]}"
        return f'{self}; it has printed "{excerpt}"' if text else str(self)
