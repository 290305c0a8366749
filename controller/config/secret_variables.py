"""Names the environment variables that hold IACE's own secrets. A repair program gets all others."""

import re
from collections.abc import Collection, Mapping, Sequence

from controller.config.repair_settings import RepairSettings

JOURNAL_PASSWORD = "PGPASSWORD"  # noqa: S105 - the name of a variable
SECRET_VARIABLES = ("IACE_TOKEN", "IACE_NOTIFY__URL", "IACE_PLANT__HEADERS", JOURNAL_PASSWORD)
_SECRET_NAME = re.compile(r"TOKEN|SECRET|PASSW|_PWD|_AUTH$|CREDENTIAL|_KEY|WEBHOOK", re.IGNORECASE)
_URL_WITH_PASSWORD = re.compile(r"://[^/@\s:]*:[^/@\s]*@")


def passed_variables(repair: RepairSettings, *, has_shared_journal: bool) -> tuple[str, ...]:
    """The variables that are not withheld. Without a journal in PostgreSQL, a password for it is not IACE's."""
    return repair.pass_variables if has_shared_journal else (*repair.pass_variables, JOURNAL_PASSWORD)


def withheld_variables(environment: Mapping[str, str], passed: Collection[str]) -> list[str]:
    """The names of IACE's secrets in an environment, except those that are `passed` on."""
    return [name for name, value in environment.items() if name not in passed and _is_secret(name, value)]


def foreign_secrets(environment: Mapping[str, str], passed: Collection[str]) -> list[str]:
    """The names of the variables that a program gets, although they look like secrets."""
    withheld = withheld_variables(environment, passed)
    return [
        name
        for name, value in environment.items()
        if name not in withheld and (_SECRET_NAME.search(name) or _URL_WITH_PASSWORD.search(value))
    ]


def program_name(command: Sequence[str]) -> str:
    """The program of a command. Its first word may be a whole command line by mistake, or a variable of a shell."""
    return re.sub(r"(?s)([\s=]).*", r"\1…", command[0])


def _is_secret(name: str, value: str) -> bool:
    if not name.startswith("IACE_"):
        return name in SECRET_VARIABLES
    setting = "__".join(name.upper().split("__")[:2])  # a further part names a single header
    return setting in SECRET_VARIABLES or _URL_WITH_PASSWORD.search(value) is not None
