"""Saves the configurations and the chart of a release, which later releases must still act on.

    python tools/save_setups.py RELEASE

It needs git and helm, and writes `setups.json` and `chart.tgz` into the release's folder in tests/data/released.
"""

import argparse
import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import yaml

ROOT = Path(__file__).parents[1]
_EXAMPLE = re.compile(r"```toml\n(.*?)```|^ *(iace govern --(?!dry-run)[^#\n]*)", re.DOTALL | re.MULTILINE)


def main() -> None:
    """Write both files."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("release", help="its commit")
    release = parser.parse_args().release
    folder = ROOT / "tests/data/released" / release
    chart = folder / "chart.tgz"
    _output("git", "archive", "--prefix=iace/", f"--output={chart}", f"{release}:deploy/helm")
    setups = dict(_setups(release))
    values = "--set=ingress.namespace=edge"  # the chart requires the gateway's namespace
    config_map = yaml.safe_load(_output("helm", "template", str(chart), values, "--show-only=templates/config.yaml"))
    setups["deploy/helm"] = config_map["data"]["iace.toml"]
    (folder / "setups.json").write_text(json.dumps(setups, indent=1) + "\n", encoding="utf-8")


def _setups(release: str) -> Iterator[tuple[str, str]]:
    """The place and the text of each file of settings, example in the manual, and command that starts a daemon."""
    for path in _output("git", "ls-tree", "-r", "--name-only", release, "README.md", "docs", "deploy").splitlines():
        if path.endswith(".toml"):
            yield path, _output("git", "show", f"{release}:{path}")
        elif path.endswith(".md"):
            examples = _EXAMPLE.findall(_output("git", "show", f"{release}:{path}"))
            for number, (settings, command) in enumerate(examples, 1):
                if "[[fault]]" not in settings:  # a scenario
                    yield f"{path}:{number}", settings or command.strip()


def _output(*command: str) -> str:
    return subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout  # noqa: S603 - git or helm


if __name__ == "__main__":
    main()
