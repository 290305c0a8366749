"""Authenticates clients by bearer tokens: hashes with a role, an optional expiry, and a way to revoke them.

A token is 256 random bits, so SHA-256 is a suitable hash: slow, salted hashes protect passwords, which can be guessed,
and would only slow down every request here. All hashes are compared, each in constant time, so that timing does not
reveal which one is close.

The file is read again after a change. If it is damaged, or writable by others, all requests are refused, even anonymous
ones.

The account that owns the data directory could create any token, so it needs none: see `TokenFile.admit_owner`.
"""

import contextlib
import fcntl
import hashlib
import hmac
import ipaddress
import json
import logging
import os
import pwd
import re
import secrets
import stat
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from typing import Any

from controller.system.files import json_bytes, write_atomically
from controller.system.format_version import VERSION_KEY, NewerFormatError, check_version, read_document
from metrics.errors import BadDataError, IaceError, NotPermittedError, StoreFailedError
from metrics.shell_text import shell_command
from metrics.time_text import iso_time

FILE = "tokens.json"
OWNER_FILE = "owner-token.json"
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

    def described(self) -> dict[str, object]:
        """Its owner, role and validity as JSON values."""
        times = {"created": iso_time(self.created_s), "expires": self.expires_s and iso_time(self.expires_s)}
        return {"name": self.name, "role": self.role.value, **times, "standing": self.status_at(time.time()).value}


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

    def admit_owner(self, port: int) -> None:
        """Write an operator's token for this process to a file that only its account can read.

        The commands find it by the API's refusal. The file names the port, so that they send it to no other server.
        """
        secret, path = PREFIX + secrets.token_urlsafe(_BITS // 8), self.path.with_name(OWNER_FILE).absolute()
        try:
            account = pwd.getpwuid(os.geteuid()).pw_name
        except KeyError:  # as in many containers
            account = f"user {os.geteuid()}"
        with contextlib.suppress(OSError):  # on a full disk the owner needs a token, too
            write_atomically(path, json_bytes({VERSION_KEY: _OWNER_VERSION, "port": port, "token": secret}), MODE)
            self._owners = (Token(f"{account} (local)", Role.OPERATOR, _digest(secret), self._clock()),)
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
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            with self.path.with_name(f".{self.path.name}.lock").open("w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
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


def rights_of_others(path: Path) -> int:
    """The rights of other users on the file, as bits of its mode.

    The group is included only if it may not write to the directory, since otherwise it can replace the file anyway.
    Kubernetes gives both to a pod's own group (fsGroup), at each mount.
    """
    group = 0 if path.parent.stat().st_mode & stat.S_IWGRP else stat.S_IRWXG
    return path.stat().st_mode & (group | stat.S_IRWXO)


def _merged(ours: Sequence[Token], theirs: Sequence[Token]) -> list[Token]:
    """All tokens, in the order of their creation; revoked if either side has revoked them."""
    merged: dict[str, Token] = {}
    for token in (*ours, *theirs):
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


class ApiError(Exception):
    """A request that is answered with an error.

    Args:
        status: the HTTP status.
        message: the problem and the remedy, without secrets.
        reason: a constant under which the daemon counts the refusal, None if it is not counted.
        retry_after_s: when the request can be repeated.
        headers: further headers of the answer.
        fields: further fields of the answer.
    """

    def __init__(
        self,
        status: int,
        message: str,
        *,
        reason: str | None = None,
        retry_after_s: int | None = None,
        headers: Mapping[str, str] | None = None,
        fields: Mapping[str, object] | None = None,
    ) -> None:
        super().__init__(message)
        self.status = status
        self.message = message
        self.counted = reason
        self.headers = {**(headers or {}), **({} if retry_after_s is None else {"Retry-After": str(retry_after_s)})}
        self.fields = fields or {}


ANONYMOUS = "anonymous"
READING = frozenset({"GET", "HEAD"})
PROXY_HEADERS = ("Forwarded", "Via", "X-Real-IP", "X-Client-IP", "True-Client-IP", "CF-Connecting-IP")
_PROXIED = tuple(f"HTTP_{name.upper().replace('-', '_')}" for name in PROXY_HEADERS)
_FORWARDED = "HTTP_X_FORWARDED_"  # For, Host, Proto, Port, By, Server, ...
_CHALLENGE = {"WWW-Authenticate": 'Bearer realm="iace"'}
_TOKEN_MAX = 512


class Rule(StrEnum):
    """The clients that may call a route."""

    OPEN = "open"
    SCRAPE = "scrape"  # as for reading, and from this machine without a token also while there are some
    READ = "read"
    CONTROL = "control"


@dataclass(frozen=True, slots=True)
class Access:
    """Decides on requests.

    A route is open (health, the API's own description), for scrapes, for reading (viewers and operators) or for control
    (operators only). A route without a rule, such as one of the governed system's, counts as reading if it only reads,
    and as control otherwise, so that a forgotten rule gives no access.

    Without tokens only this machine may read: the peer must be a loopback address, without proxy headers, and the Host
    a loopback name, so that no foreign page can read it through a browser (DNS rebinding). HTTP/1.0 counts as a proxy,
    too: nginx uses it unless configured otherwise, and adds no header. This machine may always scrape the metrics, so
    that the first token does not stop the scrapes of a local Prometheus.

    Attributes:
        tokens: the existing tokens.
        anonymous_read: whether reading needs no token; None: only on this machine, if there are no tokens.
        uses: the latest request with each token since the start, by its hash: Unix time, address, and whether the
            token was valid.
    """

    tokens: TokenFile
    anonymous_read: bool | None
    uses: dict[str, tuple[float, str, bool]] = field(default_factory=dict)

    def admit(self, rule: Rule | None, environ: Mapping[str, object]) -> str:
        """Authenticate the client and check that the request is allowed.

        Args:
            rule: the route's rule; None if it has none.
            environ: the request's WSGI environment.

        Raises:
            ApiError: it is not allowed, 401 or 403.
        """
        if rule is None:
            rule = Rule.READ if environ["REQUEST_METHOD"] in READING else Rule.CONTROL
        if rule is Rule.OPEN:
            return ANONYMOUS
        presented = environ.get("HTTP_AUTHORIZATION")
        if presented is None:
            if rule is not Rule.CONTROL and self._reads_anonymously(rule, environ):
                return ANONYMOUS
            whose, role = ("an operator's", " --role operator") if rule is Rule.CONTROL else ("a", "")
            text = f"this needs {whose} bearer token: iace token create NAME{role} makes one"
            path = self.tokens.owner_path if _from_here(environ) else None
            fields = {} if path is None else {"owner_token_file": str(path)}
            raise ApiError(401, text, reason="no token", headers=_CHALLENGE, fields=fields)
        return self._owner(rule, str(presented), str(environ.get("REMOTE_ADDR", "")))

    def audit(self) -> Iterator[dict[str, object]]:
        """Each token with its creation, its end and its latest use; errors as for `TokenFile.tokens`."""
        for token in self.tokens.tokens():
            used_s, address, was_valid = self.uses.get(token.sha256, (None, None, None))
            times = {"revoked": token.revoked_s and iso_time(token.revoked_s), "last_used": used_s and iso_time(used_s)}
            yield {**token.described(), **times, "last_address": address, "last_valid": was_valid}

    def client(self, environ: Mapping[str, object]) -> str:
        """The client to which a request is attributed: the owner of a valid token, else the address."""
        match = self.tokens.find(str(environ.get("HTTP_AUTHORIZATION", "")).partition(" ")[2][:_TOKEN_MAX])
        is_valid = match is not None and match[1] is TokenStatus.VALID
        return f"token {match[0].name}" if match and is_valid else str(environ.get("REMOTE_ADDR", ""))

    def admits(self, rule: Rule | None, environ: Mapping[str, object]) -> bool:
        """Whether a request would be admitted now; checked repeatedly during a long answer."""
        try:
            self.admit(rule, environ)
        except ApiError:
            return False
        return True

    def _owner(self, rule: Rule, presented: str, address: str) -> str:
        scheme, _, secret = presented.partition(" ")
        if scheme.lower() != "bearer" or not 0 < len(secret) <= _TOKEN_MAX:
            raise _unauthorised("no bearer token", "expected the header 'Authorization: Bearer TOKEN'")
        match = self.tokens.find(secret)
        if match is None:
            raise _unauthorised("unknown token", "this token is unknown")
        token, status = match
        self.uses[token.sha256] = time.time(), address, status is TokenStatus.VALID
        if status is not TokenStatus.VALID:
            raise _unauthorised(f"{status} token", f"this token is {status}; create a new one")
        if rule is Rule.CONTROL and token.role is not Role.OPERATOR:
            text = f"{token.name} is a {token.role}; this needs the role {Role.OPERATOR}"
            raise ApiError(403, text, reason="role not permitted")
        return token.name

    def _reads_anonymously(self, rule: Rule, environ: Mapping[str, object]) -> bool:
        if self.anonymous_read is not None:
            return self.anonymous_read
        return _from_here(environ) and (rule is Rule.SCRAPE or not self.tokens.any())


def is_loopback(host: str) -> bool:
    """Whether a host name or address means only this machine."""
    if host.lower() == "localhost":
        return True
    try:
        address = ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return False
    mapped = getattr(address, "ipv4_mapped", None)  # where `::` takes IPv4 as well
    return bool((mapped or address).is_loopback)


def _from_here(environ: Mapping[str, object]) -> bool:
    host = str(environ.get("HTTP_HOST", ""))
    name = host if host.endswith("]") else host.rsplit(":", 1)[0]
    proxied = any(header in _PROXIED or header.startswith(_FORWARDED) for header in environ)
    direct = not proxied and environ.get("SERVER_PROTOCOL") != "HTTP/1.0"
    return direct and is_loopback(str(environ.get("REMOTE_ADDR", ""))) and is_loopback(name)


def _unauthorised(reason: str, message: str) -> ApiError:
    return ApiError(401, message, reason=reason, headers=_CHALLENGE)
