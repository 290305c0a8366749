"""Stores the bearer tokens of clients: hashes with a role, an optional expiry, and a way to revoke them.

A token is 256 random bits, so SHA-256 is a suitable hash: slow, salted hashes protect passwords, which can be guessed,
and would only slow down every request here. All hashes are compared, each in constant time, so that timing does not
reveal which one is close.

The file is read again after a change. If it is damaged, or writable by others, all requests are refused, even anonymous
ones.

The account that owns the data directory could create any token, so it needs none: see `TokenFile.admit_owner`.
"""

import contextlib
import hashlib
import hmac
import json
import logging
import os
import re
import secrets
import stat
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Any

from controller.runtime.data_dir import create_private
from controller.runtime.files import json_bytes, write_atomically
from controller.runtime.format_version import VERSION_KEY, NewerFormatError, check_version, read_document
from controller.runtime.operating_system import account_name
from metrics.errors import BadDataError, IaceError, NotPermittedError, StoreFailedError
from metrics.shell_text import shell_command
from metrics.time_text import iso_time

if TYPE_CHECKING:
    from controller.views.answers.control import TokenFields

FILE = "tokens.json"
OWNER_FILE = "owner-token.json"
OWNER_HEADER = "IACE-Owner-Token-File"  # of an answer in which something is hidden from a client without a token
MODE = 0o600
PREFIX = "iace_"  # allows scanners for leaked secrets to recognise a token
TOKENS_MAX = 1000
_SCHEMA_VERSION = 1
_OWNER_VERSION = 1
_BITS = 256
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}")
_FILE_BYTES_MAX = 1_000_000

_log = logging.getLogger(f"iace.{__name__}")


class Role(StrEnum):
    """The rights of a token's owner."""

    VIEWER = "viewer"
    OPERATOR = "operator"


class TokenStatus(StrEnum):
    """Whether a token is valid."""

    VALID = "valid"
    EXPIRED = "expired"
    REVOKED = "revoked"


@dataclass(frozen=True, slots=True)
class Token:
    """The stored data of a token, without the token itself.

    Attributes:
        name: the owner's name; recorded in the journal with every command.
        role: the owner's rights.
        sha256: hash of the token, hexadecimal.
        created_s, expires_s, revoked_s: Unix times, None if it does not apply.
    """

    name: str
    role: Role
    sha256: str
    created_s: float
    expires_s: float | None = None
    revoked_s: float | None = None

    def status_at(self, now_s: float) -> TokenStatus:
        """Whether the token is valid at `now_s`."""
        if self.revoked_s is not None:
            return TokenStatus.REVOKED
        return TokenStatus.EXPIRED if self.expires_s is not None and now_s >= self.expires_s else TokenStatus.VALID

    def described(self) -> TokenFields:
        """Its owner, role and validity as JSON values."""
        return {
            "name": self.name,
            "role": self.role.value,
            "created": iso_time(self.created_s),
            "expires": iso_time(self.expires_s) if self.expires_s else None,
            "standing": self.status_at(time.time()).value,
        }


class TokenFile:
    """The tokens of one data directory; safe to share between threads.

    Args:
        path: the file, which need not exist.
        clock: Unix time, s.

    Attributes:
        owner_path: the file with the token of the data directory's owner; None while there is none.
    """

    def __init__(self, path: Path, clock: Callable[[], float] = time.time) -> None:
        self.path = path
        self._clock = clock
        self._lock = threading.Lock()
        self._seen: tuple[int, ...] | None = None
        self._tokens: tuple[Token, ...] = ()
        self._usable = True
        self.owner_path: Path | None = None
        self._owners: tuple[Token, ...] = ()

    def admit_owner(self, port: int, url: str = "") -> None:
        """Write an operator's token for this process to a file that only its account can read.

        The commands find it by the API's refusal. The file names the port, so that they send it to no other server.
        It has the API's `url` on this machine as well, for commands that are given the data directory.
        """
        secret, path = PREFIX + secrets.token_urlsafe(_BITS // 8), self.path.with_name(OWNER_FILE).absolute()
        content = {VERSION_KEY: _OWNER_VERSION, "port": port, "url": url, "token": secret}
        with contextlib.suppress(OSError):  # on a full disk the owner needs a token, too
            write_atomically(path, json_bytes(content), MODE)
            self._owners = (Token(f"{account_name()} (local)", Role.OPERATOR, _digest(secret), self._clock()),)
            self.owner_path = path

    def tokens(self) -> tuple[Token, ...]:
        """All tokens, in the order of their creation.

        Raises:
            BadDataError: the file is damaged.
            NotPermittedError: it cannot be read, or others may write to it.
        """
        return _read(self.path)

    def any(self) -> bool:
        """Whether there are any tokens; also true for an unusable file, so that it gives no access."""
        self._refresh()
        return bool(self._tokens) or not self._usable

    def find(self, presented: str) -> tuple[Token, TokenStatus] | None:
        """Find a presented token and its status; None if it is unknown."""
        self._refresh()
        digest = _digest(presented)
        match = None
        for token in (*self._tokens, *self._owners) if self._usable else ():
            if hmac.compare_digest(token.sha256, digest):
                match = token
        return None if match is None else (match, match.status_at(self._clock()))

    def create(self, name: str, role: Role, lifetime_s: float | None = None) -> str:
        """Create a token and return it; only its hash is stored.

        Raises:
            BadDataError: the name exists already or is invalid, or the file is damaged or full.
            NotPermittedError, StoreFailedError: the file cannot be written.
        """
        if not _NAME.fullmatch(name):
            raise BadDataError(
                f"{name[:80]!r} is not a valid token name: use letters, digits, '.', '_', '@' and '-', at most 64"
            )
        secret = PREFIX + secrets.token_urlsafe(_BITS // 8)
        now_s = self._clock()
        expires_s = None if lifetime_s is None else now_s + lifetime_s
        with self._changing() as tokens:
            if any(token.name == name and token.status_at(now_s) is TokenStatus.VALID for token in tokens):
                raise BadDataError(f"there is a valid token {name} already: revoke it first, or choose another name")
            if len(tokens) >= TOKENS_MAX:
                raise BadDataError(
                    f"{self.path} holds {TOKENS_MAX} tokens, which is the maximum: remove the file to start again"
                )
            tokens.append(Token(name, role, _digest(secret), now_s, expires_s))
        return secret

    def revoke(self, name: str) -> int:
        """Revoke all tokens of a name; returns their number.

        Raises:
            BadDataError: there is none, or the file is damaged.
            NotPermittedError, StoreFailedError: the file cannot be written.
        """
        now_s, revoked = self._clock(), 0
        with self._changing() as tokens:
            for index, token in enumerate(tokens):
                if token.name == name and token.revoked_s is None:
                    tokens[index] = replace(token, revoked_s=now_s)
                    revoked += 1
            if not revoked:
                raise BadDataError(f"there is no token {name[:80]!r} to revoke; see iace token list")
        return revoked

    def learn(self, other_tokens: Sequence[Token]) -> tuple[Token, ...]:
        """Add the tokens of another controller of the plant; returns all, in a fixed order.

        Raises:
            BadDataError, NotPermittedError, StoreFailedError: as for `create`.
        """
        existing = self.tokens()
        merged = _merged(existing, other_tokens)
        if set(merged) != set(existing):
            with self._changing() as tokens:
                tokens[:] = merged = _merged(tokens, other_tokens)
        return tuple(merged)

    def _refresh(self) -> None:
        with self._lock:
            try:
                status = self.path.stat()
                version: tuple[int, ...] = (status.st_mtime_ns, status.st_size, status.st_ino, status.st_mode)
            except FileNotFoundError:
                if self._seen:  # the end of all tokens must not open the API to all clients
                    self._seen, self._tokens, self._usable = (), (), False
                    _log.error("%s was removed: no request is accepted until there is a new token", self.path)
                return
            except OSError:
                version = ()
            if version == self._seen:
                return
            self._seen = version
            try:
                self._tokens, self._usable = _read(self.path), True
            except IaceError as error:
                self._tokens, self._usable = (), False
                _log.error("no token is accepted until this is fixed: %s", error)

    @contextlib.contextmanager
    def _changing(self) -> Iterator[list[Token]]:
        """The tokens for modification; saved if the block ends without error. Only one process at a time."""
        from metrics.store.file_lock import locked  # noqa: PLC0415 - it is slow to import, and clients only read

        try:
            create_private(self.path.parent)
            with locked(self.path.with_name(f".{self.path.name}.lock"), wait=True):
                tokens = list(_read(self.path))
                yield tokens
                document = {VERSION_KEY: _SCHEMA_VERSION, "tokens": [asdict(token) for token in tokens]}
                write_atomically(self.path, json_bytes(document), MODE)
        except PermissionError as error:
            raise NotPermittedError(
                f"{self.path} is not writable: change its owner, or choose another --data-dir"
            ) from error
        except OSError as error:
            raise StoreFailedError(f"{self.path} cannot be written: {error.strerror or error}") from error


def owner_token(path: object, port: int) -> str | None:
    """The token in the file that an API at this port has named; None if this account cannot read one for that port."""
    if isinstance(path, str) and Path(path).name == OWNER_FILE:
        with contextlib.suppress(OSError, ValueError, KeyError, NewerFormatError):
            content = read_document(Path(path), _OWNER_VERSION) if Path(path).is_file() else {}
            return str(content["token"]) if content["port"] == port else None
    return None


def daemon_url(data_dir: Path) -> str | None:
    """The address of the API of the latest daemon in this directory; None if this account cannot read it."""
    with contextlib.suppress(OSError, ValueError, KeyError, NewerFormatError):
        path = data_dir / OWNER_FILE
        content = read_document(path, _OWNER_VERSION) if path.is_file() else {}
        return str(content["url"]) or None
    return None


def rights_of_others(path: Path) -> int:
    """The rights of other users on the file, as bits of its mode.

    The group is included only if it may not write to the directory, since otherwise it can replace the file anyway.
    Kubernetes gives both to a pod's own group (fsGroup), at each mount.
    Windows has no such bits: there the file has the access rights of its directory.
    """
    if os.name == "nt":
        return 0
    group = 0 if path.parent.stat().st_mode & stat.S_IWGRP else stat.S_IRWXG
    return path.stat().st_mode & (group | stat.S_IRWXO)


def _merged(local_tokens: Sequence[Token], other_tokens: Sequence[Token]) -> list[Token]:
    """All tokens, in the order of their creation; revoked if either side has revoked them."""
    merged: dict[str, Token] = {}
    for token in (*local_tokens, *other_tokens):
        existing = merged.setdefault(token.sha256, token)
        if existing.revoked_s is None:
            merged[token.sha256] = replace(existing, revoked_s=token.revoked_s)
    return sorted(merged.values(), key=lambda token: (token.created_s, token.sha256))


def _digest(token: str) -> str:
    return hashlib.sha256(token.encode("utf-8", "surrogatepass")).hexdigest()


def _read(path: Path) -> tuple[Token, ...]:
    try:
        with path.open("rb") as file:
            if rights_of_others(path) & (stat.S_IWGRP | stat.S_IWOTH):
                raise NotPermittedError(
                    f"{path} is writable by other users, who could add tokens: {shell_command('chmod', '600', path)}"
                )
            raw = file.read(_FILE_BYTES_MAX + 1)
    except FileNotFoundError:
        return ()
    except OSError as error:
        raise NotPermittedError(f"{path} cannot be read: {error.strerror or error}") from error
    try:
        document = json.loads(raw.decode("utf-8"))
        check_version(path, document, _SCHEMA_VERSION)
        if document[VERSION_KEY] != _SCHEMA_VERSION:
            raise ValueError("its version is unknown")  # noqa: TRY301 - reported as all other damage
        return tuple(map(token_of, document["tokens"]))
    except (ValueError, TypeError, KeyError, RecursionError) as error:
        raise BadDataError(f"{path} is damaged ({error}): restore it, or remove it and create new tokens") from error


def token_of(entry: dict[str, Any]) -> Token:
    """The token of a stored entry.

    Raises:
        ValueError, TypeError, KeyError: the entry is invalid.
    """
    token = Token(**{**entry, "role": Role(entry["role"])})
    if not (_NAME.fullmatch(token.name) and re.fullmatch(r"[0-9a-f]{64}", token.sha256)):
        raise ValueError("an entry is not a token")
    return token
