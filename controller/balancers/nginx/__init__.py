"""Drains a server by marking it `down` in nginx's configuration and reloading nginx. Also finds the access logs."""

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from pydantic import Field

from controller.balancers.backends import ALL, GovernedBackends, Texts, group_by_backend
from controller.balancers.kind import AccessLog, Backend, BalancerKind, readmit_share_setting
from metrics.errors import ConfigInvalidError

if TYPE_CHECKING:
    from controller.balancers.nginx.drain import Nginx
    from controller.balancers.tuning import Tuning
    from controller.runtime.leadership.plant_lease import LeaseKeeper

_DEADLINE_S = 2.0


class NginxKind(BalancerKind):
    """One upstream or several, at the nginx of one configuration on this machine."""

    kind = "nginx"
    service_term = "upstream"
    has_log = True

    nginx_conf: Path | None = Field(
        default=None, strict=False, description="The main file of the running nginx, such as `/etc/nginx/nginx.conf`."
    )
    upstream: str | None = Field(default=None, min_length=1, description="The only upstream that is governed.")
    upstreams: Texts = Field(
        default=(ALL,),
        strict=False,
        description='Without `upstream`: the upstreams that are governed, each as a separate service: `"all"`, or a '
        'list of names and patterns such as `["shop-*", "!shop-test", "stream:db"]`, where `!` excludes some.',
    )
    readmit_share: float = readmit_share_setting("; with 1 a readmission takes a single reload")
    reloads_max: int = Field(
        default=10,
        ge=1,
        le=10_000,
        description="The reloads within a minute after which drains, lower weights and probations wait.",
    )
    old_generations_max: int = Field(
        default=10,
        ge=1,
        le=10_000,
        description="Drains and lower weights also wait while nginx has this many times as many old workers as "
        "current ones.",
    )

    @property
    def governed(self) -> GovernedBackends:
        """The upstreams that are governed."""
        return GovernedBackends(self.upstream) if self.upstream else GovernedBackends(patterns=self.upstreams)

    def problems(self) -> Iterator[tuple[str, str]]:
        if self.nginx_conf is None:
            yield "nginx_conf", "needs the main file of nginx, such as /etc/nginx/nginx.conf"
        if self.upstream is not None and self.upstreams != (ALL,):
            yield "upstreams", "excludes `upstream`: remove one of them"
        elif not self.upstreams:
            yield "upstreams", 'needs "all", or at least one name'

    def service_name(self) -> str:
        return self.upstream or ""

    def addresses(self) -> Sequence[str]:
        return [str(self.nginx_conf)]

    def make_actuator(self) -> Nginx:
        from controller.balancers.nginx.drain import Nginx

        return Nginx(self._main_file(), self.governed, self.reloads_max, self.old_generations_max)

    def make_lease_keeper(self) -> LeaseKeeper:
        from controller.balancers.nginx.lease import NginxLeaseKeeper

        return NginxLeaseKeeper(self._main_file())

    def readmit_while_stopped(self, due: Collection[str], waiting: Collection[str], deadline_s: float) -> bool:
        from controller.balancers.nginx.stopped import readmit_in_files

        return readmit_in_files(self._main_file(), self.governed, due, waiting, time.monotonic() + deadline_s)

    def access_logs(self) -> Sequence[AccessLog]:
        """The logs in the configuration; `PlantUnavailableError` while nginx does not run."""
        from controller.balancers.nginx.doctor import logs_of, missing_log

        nginx = self.make_actuator()
        state = nginx.read(_DEADLINE_S)
        choice = logs_of(nginx, state)
        if not choice.logs:
            raise missing_log(choice, state)
        return choice.logs

    def check_access(self, deadline_s: float) -> str:
        from controller.balancers.nginx.doctor import check_access

        return check_access(self.make_actuator(), deadline_s)

    def check_reload(self, deadline_s: float) -> str:
        from controller.balancers.nginx.doctor import check_reload

        return check_reload(self.make_actuator(), deadline_s)

    def read_tuning(self, deadline_s: float) -> Tuning:
        from controller.balancers.nginx.tuning import read_tuning

        return read_tuning(self.make_actuator(), deadline_s)

    def governing_all(self, left_out: Collection[str]) -> NginxKind:
        settings = self.model_dump(exclude_unset=True, exclude={"upstream", "upstreams"})
        return NginxKind(**settings, upstreams=(ALL, *(f"!{name}" for name in left_out)))

    @classmethod
    def govern_all(cls, targets: Sequence[str], configured: Mapping[str, object]) -> dict[str, object]:
        del configured
        if len(set(targets)) > 1:
            raise ConfigInvalidError("--nginx", ["expected one main file: run an IACE for each nginx"])
        path = Path(targets[0]).absolute()
        return {"nginx_conf": path / "nginx.conf" if path.is_dir() else path}

    @classmethod
    def find_backends(cls, targets: Sequence[str], deadline_s: float) -> list[Backend]:
        settings = cls.govern_all(targets, {})
        members = cls.model_validate(settings).read_members(deadline_s)
        return group_by_backend(members, lambda name: cls.model_validate({**settings, "upstream": name}))

    def _main_file(self) -> Path:
        if self.nginx_conf is None:
            raise ConfigInvalidError("fleet.actuator.nginx_conf", ["needs the main file of nginx"])
        return self.nginx_conf.absolute()
