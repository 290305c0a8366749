"""Builds the Debian package: `make deb` writes dist/iace_VERSION_ARCHITECTURE.deb.

Debian's Python is too old for IACE, so the package has its own in /opt/iace, which micromamba gets from conda-forge.
"""

import argparse
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
PREFIX = Path("opt/iace")
SCRIPTS = ("postinst", "prerm", "postrm")
_CONTROL = """\
Package: iace
Version: {version}
Architecture: {architecture}
Maintainer: IACE maintainers <maintainers@iace.dev>
Section: net
Priority: optional
Installed-Size: {size_kib}
Depends: ca-certificates, passwd, util-linux
Recommends: haproxy
Description: finds servers that fail while their health checks are green
 IACE watches the servers behind a HAProxy, drains those that are slow or failing
 although their health checks are green, and readmits them when they have
 recovered. After the installation it only watches, until /etc/iace/iace.toml
 allows it to act.
"""


def build(directory: Path, version: str) -> Path:
    """Build the package in `directory`, and return its path."""
    with tempfile.TemporaryDirectory(prefix="iace-deb-") as temporary:
        tree = Path(temporary) / "tree"
        _install(tree / PREFIX, Path(temporary))
        _copy(ROOT / "deploy" / "iace.service", tree / "lib/systemd/system/iace.service")
        for unit in ("iace-release.service", "iace-release.timer"):
            _copy(ROOT / "deploy" / unit, tree / "lib/systemd/system" / unit)
        _copy(HERE / "iace", tree / "usr/bin/iace", 0o755)
        _copy(HERE / "iace.toml", tree / "etc/iace/iace.toml")
        _copy(ROOT / "LICENSE", tree / "usr/share/doc/iace/copyright")
        architecture = _output("dpkg", "--print-architecture")
        size_kib = sum(path.lstat().st_size for path in tree.rglob("*")) // 1024
        control = _CONTROL.format(
            version=version,
            architecture=architecture,
            size_kib=size_kib,
        )
        (tree / "DEBIAN").mkdir()
        (tree / "DEBIAN" / "control").write_text(control, encoding="utf-8")
        (tree / "DEBIAN" / "conffiles").write_text("/etc/iace/iace.toml\n", encoding="utf-8")
        _copy(HERE / "triggers", tree / "DEBIAN/triggers")
        for script in SCRIPTS:
            _copy(HERE / script, tree / "DEBIAN" / script, 0o755)
        directory.mkdir(parents=True, exist_ok=True)
        package = directory / f"iace_{version}_{architecture}.deb"
        _run("dpkg-deb", "--root-owner-group", "-Zzstd", "--build", tree, package)
        return package


def _install(environment: Path, temporary: Path) -> None:
    _install_python(environment)
    _run(sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", temporary, ROOT)
    wheel = next(temporary.glob("iace-*.whl"))
    pip = (sys.executable, "-m", "pip", "--python", environment / "bin/python", "--disable-pip-version-check")
    _run(*pip, "install", "--quiet", "--no-compile", "-c", ROOT / "constraints.txt", f"{wheel}[postgresql]")
    # Scripts begin with the path of the Python that they were installed with.
    for script in (environment / "bin").iterdir():
        if not script.is_symlink() and (text := script.read_bytes()).startswith(b"#!"):
            script.write_bytes(text.replace(str(environment).encode(), f"/{PREFIX}".encode()))
    compile_all = ("-m", "compileall", "-q", "-f", "--invalidation-mode", "unchecked-hash")
    _run(environment / "bin/python", *compile_all, "-s", environment, "-p", f"/{PREFIX}", environment / "lib")


def _install_python(environment: Path) -> None:
    if shutil.which("micromamba") is None:
        sys.exit("make deb needs micromamba, which installs the package's Python: https://mamba.readthedocs.io")
    version = (ROOT / ".python-version").read_text(encoding="utf-8").strip()
    create = ("micromamba", "create", "--yes", "--quiet", "--override-channels", "--channel=conda-forge")
    _run(*create, "--always-copy", "--prefix", environment, "--relocate-prefix", f"/{PREFIX}", f"python={version}")
    for unused in ("conda-meta", "include", "man", "share/doc", "share/man"):
        shutil.rmtree(environment / unused, ignore_errors=True)
    # The machine decides which authorities to trust, such as a company's own.
    authorities = environment / "ssl" / "cert.pem"
    authorities.unlink()
    authorities.symlink_to("/etc/ssl/certs/ca-certificates.crt")


def _copy(source: Path, target: Path, mode: int = 0o644) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(source, target)
    target.chmod(mode)


def _run(*command: str | Path) -> None:
    subprocess.run([str(word) for word in command], check=True, stdout=subprocess.DEVNULL)


def _output(*command: str) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


def main(arguments: Sequence[str] | None = None) -> int:
    """Build the package of this version."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    version = _output(sys.executable, str(ROOT / "deploy" / "package_version.py"))
    parser.add_argument("--version", default=version, help="of the package (default %(default)s)")
    parser.add_argument("--directory", type=Path, default=ROOT / "dist", help="where it goes (default dist/)")
    options = parser.parse_args(arguments)
    print(build(options.directory, options.version))
    return 0


if __name__ == "__main__":
    sys.exit(main())
