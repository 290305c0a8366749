"""`helm upgrade` from an earlier release keeps IACE's settings and rights, or stops with the values to add."""

import subprocess
import tomllib

import pytest
import yaml

from controller.balancers.kubernetes.route_rules import KINDS
from testbed.real.control_plane import GROUP, shared_plane
from testbed.real.real_servers import binary
from testbed.repository import DATA, RELEASED, ROOT

CHART = ROOT / "deploy" / "helm"
(LAST_CHART,) = RELEASED.glob("*/chart.tgz")
CHART_2_5 = DATA / "chart-90002b9a.tgz"  # has the defaults that templates/_upgrades.tpl stops at
FURTHER_LISTS = {*KINDS, "deployments"} - {"ingresses"}
UPGRADE_STEP = r"(?s)prometheus: http.*selector: app.*defaults: gateway"


@pytest.fixture
def helm(need_programs, tmp_path):
    """Runs helm, by default without any cluster; returns its output, or raises `RuntimeError` with its message."""
    need_programs("helm")

    def run(*arguments, kubeconfig=tmp_path / "none"):
        environment = {"HOME": str(tmp_path), "KUBECONFIG": str(kubeconfig)}
        done = subprocess.run(
            [binary("helm"), *arguments], env=environment, capture_output=True, text=True, check=False
        )
        if done.returncode:
            raise RuntimeError(done.stderr)
        return done.stdout

    return run


def effects(manifest):
    """The settings and the rights in a manifest, apart from the lists that an upgrade adds."""
    objects = list(filter(None, yaml.safe_load_all(manifest)))
    rights = {
        (role["metadata"].get("namespace"), resource, verb)
        for role in objects
        for rule in role.get("rules", ())
        for resource in rule["resources"]
        for verb in rule["verbs"]
        if resource not in FURTHER_LISTS or verb != "list"
    }
    return tomllib.loads(next(item for item in objects if item["kind"] == "ConfigMap")["data"]["iace.toml"]), rights


def values_in(refusal, tmp_path):
    """The option for a file with the values that the chart's message asks for."""
    lines = [line for line in str(refusal.value).splitlines() if line.startswith("  ")]
    (tmp_path / "step.yaml").write_text("\n".join(lines))
    return f"--values={tmp_path / 'step.yaml'}"


@pytest.mark.parametrize(
    "values",
    [
        "ingress.namespace=edge,evict=true",
        "ingress.namespace=edge,isolate=label",
        "namespace=shop,prometheus=http://p,defaults=gateway,evict=true",
    ],
)
@pytest.mark.parametrize("installed", [CHART_2_5, LAST_CHART], ids=["2.5", "last"])
def test_values_keep_their_meaning(helm, values, installed):
    """Helm needs no access to the installed release, as in a dry run."""
    expected = effects(helm("template", "iace", installed, f"--set={values}"))
    assert effects(helm("template", "iace", CHART, "--is-upgrade", f"--set={values}")) == expected


@pytest.mark.parametrize("is_copied", [False, True])
def test_former_defaults_stop_with_the_values_to_add(helm, tmp_path, is_copied):
    """That also holds with a copy of the release's whole values file. With those values, settings and rights stay."""
    (tmp_path / "values.yaml").write_text(helm("show", "values", CHART_2_5) if is_copied else "")
    upgrade = ["template", "iace", CHART, "--is-upgrade", "--values", tmp_path / "values.yaml"]
    for name, value in (("ingress.namespace", "edge"), ("evict", "true")):
        with pytest.raises(RuntimeError, match=f"--set {name}="):
            helm(*upgrade)
        upgrade.append(f"--set={name}={value}")
    assert effects(helm(*upgrade)) == effects(helm("template", "iace", CHART_2_5, "--set=ingress.namespace=edge"))


@pytest.mark.parametrize("values", ["namespace=shop,evict=true", "ingress.namespace=edge,evict=true"])
def test_defaults_for_prometheus_stop_with_the_values_to_add(helm, tmp_path, values):
    """Those values give the settings that the release has."""
    with pytest.raises(RuntimeError, match=UPGRADE_STEP) as refusal:
        helm("template", "iace", CHART, f"--set={values},defaults=prometheus")
    expected, _ = effects(helm("template", "iace", CHART_2_5, f"--set={values},defaults=prometheus"))
    assert effects(helm("template", "iace", CHART, f"--set={values}", values_in(refusal, tmp_path)))[0] == expected


@pytest.fixture
def release(helm, request):
    """The name of a release in a real control plane, and a function that runs helm on it and returns its `effects`."""
    plane = shared_plane()
    name = plane.namespace(f"upgrade-{request.param}")

    def run(command, *arguments):
        return helm(*command.split(), name, *arguments, "--namespace", name, kubeconfig=plane.kubeconfig)

    def after(command, *arguments):
        run(command, *arguments, "--no-hooks")  # no job ends here
        return effects(run("get manifest"))

    yield name, after
    run("uninstall", "--no-hooks")


@pytest.mark.process
@pytest.mark.proof
@pytest.mark.xdist_group(GROUP)
@pytest.mark.parametrize(
    ("release", "installed"), [("rights", CHART_2_5), ("last", LAST_CHART)], indirect=["release"], ids=["2.5", "last"]
)
def test_an_upgrade_keeps_what_the_installed_release_has(release, installed):
    """That holds for further upgrades too. The right to evict is granted only on request."""
    name, after = release
    values = f"--set=namespace={name},ingress.namespace={name},isolate=label"
    settings, rights = after("install", installed, values, "--set=evict=false")
    for options in ("--reuse-values", values, values):
        assert after("upgrade", CHART, options) == (settings, rights)
    eviction = (name, "pods/eviction", "create")
    assert eviction not in rights
    for _ in range(2):
        assert after("upgrade", CHART, values, "--set=isolate=replace")[1] == rights | {eviction}


@pytest.mark.process
@pytest.mark.proof
@pytest.mark.xdist_group(GROUP)
@pytest.mark.parametrize("release", ["evictions"], indirect=True)
def test_an_upgrade_stops_if_the_release_evicts_by_default(release):
    """Once the owner has chosen, further upgrades do not stop."""
    name, after = release
    values = f"--set=namespace={name},ingress.namespace={name}"
    before = after("install", CHART_2_5, values)
    for options in ("--reuse-values", values):
        with pytest.raises(RuntimeError, match="evict=true"):
            after("upgrade", CHART, options)
    assert after("upgrade", CHART, "--reuse-values", "--set=evict=true") == before
    assert after("upgrade", CHART, "--reuse-values") == before
    for _ in range(2):
        settings, rights = after("upgrade", CHART, values)
        assert (settings["fleet"]["actuator"]["isolate"], before[1] - rights) == (
            "label",
            {(name, "pods/eviction", "create")},
        )


@pytest.mark.process
@pytest.mark.proof
@pytest.mark.xdist_group(GROUP)
@pytest.mark.parametrize("release", ["evidence"], indirect=True)
def test_an_upgrade_stops_if_only_the_installed_release_names_prometheus(release, tmp_path):
    """With the values that it asks for, the settings stay. Further upgrades do not stop."""
    name, after = release
    values = f"--set=namespace={name},ingress.namespace={name},evict=true"
    settings, rights = after("install", CHART_2_5, values, "--set=defaults=prometheus")
    with pytest.raises(RuntimeError, match=UPGRADE_STEP) as refusal:
        after("upgrade", CHART, values)
    step = values_in(refusal, tmp_path)
    rights |= {(name, "events", "create")}
    assert after("upgrade", CHART, values, step) == (settings, rights)
    assert after("upgrade", CHART, values, step, "--set=defaults=") == (settings, rights)
