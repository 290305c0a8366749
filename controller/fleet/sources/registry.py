"""Finds the kinds of sources."""

from collections.abc import Mapping
from importlib import import_module
from pkgutil import iter_modules

from controller.fleet import sources
from controller.fleet.sources.kind import MetricsKind, SourceKind

for _module in iter_modules(sources.__path__, f"{sources.__name__}."):
    import_module(_module.name)
SOURCE_KINDS: Mapping[str, type[SourceKind]] = {
    kind.kind: kind for kind in sorted(SourceKind.__subclasses__(), key=lambda kind: kind.kind)
}
METRICS_KINDS: Mapping[str, type[MetricsKind]] = {
    kind.kind: kind for kind in sorted(MetricsKind.__subclasses__(), key=lambda kind: kind.kind)
}
