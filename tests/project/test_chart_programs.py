"""The Helm chart heals a program: it passes the declarations on unchanged, hides its commands, and grants no rights."""

import base64
import json
import re
import subprocess
import tomllib

import pytest
import yaml

from controller.config import loader
from testbed.real.control_plane import GROUP, shared_plane
from testbed.real.kubernetes_server import definition_of, problems
from testbed.real.real_servers import binary
from testbed.real.waiting import until
from testbed.recipes.stack import RECIPES
from testbed.repository import DOCS, ROOT

CHART = ROOT / "deploy" / "helm"
MANUAL = (DOCS / "healing" / "recipes.md").read_text()
REDIS = tomllib.loads((RECIPES / "redis.toml").read_text())
MAXMEMORY = "--set=config.parameters.maxmemory"


@pytest.fixture
def helm(need_programs, tmp_path):
    """Runs helm with the recipe for Redis as values; returns the output, or raises `RuntimeError` with the message."""
    need_programs("helm")
    (tmp_path / "redis.json").write_text(json.dumps({"config": REDIS}))

    def run(*arguments, values=("--values=redis.json",), kubeconfig=tmp_path / "none"):
        command = [binary("helm"), *arguments, *values]
        environment = {"HOME": str(tmp_path), "KUBECONFIG": str(kubeconfig)}
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        if done.returncode:
            raise RuntimeError(done.stderr)
        return done.stdout

    return run


def by_kind(manifest):
    return {document["kind"]: document for document in yaml.safe_load_all(manifest) if document}


def settings(manifest, tmp_path):
    (tmp_path / "iace.toml").write_bytes(base64.b64decode(by_kind(manifest)["Secret"]["data"]["iace.toml"]))
    return loader.load(tmp_path / "iace.toml", environ={})


@pytest.mark.parametrize("recipe", sorted(RECIPES.glob("*.toml")), ids=lambda path: path.stem)
def test_a_recipe_arrives_unchanged(helm, tmp_path, recipe):
    config = settings(helm("template", "iace", CHART, values=[f"--set-file=config={recipe}"]), tmp_path)
    expected = loader.load(recipe, environ={})
    for table in ("plant", "kpi", "parameters", "schedule"):
        assert getattr(config, table) == getattr(expected, table)


@pytest.mark.parametrize(("low", "high", "expected"), [("64MB", "1GB", ("64MB", "1GB")), ("0.5", "8", (0.5, 8))])
def test_a_value_is_a_number_or_has_a_unit(helm, tmp_path, low, high, expected):
    manifest = helm("template", "iace", CHART, f"{MAXMEMORY}.min={low}", f"{MAXMEMORY}.max={high}")
    parameter = settings(manifest, tmp_path).parameters["maxmemory"]
    assert (parameter.min, parameter.max) == expected


def test_a_program_gets_no_rights_and_keeps_its_commands_in_a_secret(helm):
    manifest = helm("template", "iace", CHART, f"{MAXMEMORY}.set.input=AUTH hunter2")
    objects = by_kind(manifest)
    assert objects.keys() == {"Secret", "ServiceAccount", "PersistentVolumeClaim", "Deployment", "Service"}
    assert "hunter2" not in manifest
    assert objects["Deployment"]["spec"]["template"]["spec"]["volumes"][0]["secret"]["secretName"] == "iace"
    for kind in objects.keys() - {"Secret"}:
        assert problems(definition_of(objects[kind]["apiVersion"], kind), objects[kind]) == []


@pytest.mark.parametrize(
    ("option", "named"),
    [
        (f"{MAXMEMORY}.min=true", "maxmemory.min"),
        (f"{MAXMEMORY}.responds_in_s=5s", "responds_in_s"),
        ("--set=config.plant.url=", "prometheus"),
        ("--set=config.api.port=0", "config.api"),
        ("--set=cordon=true", "cordon"),
        ("--set=ingress.namespace=edge", "ingress"),
    ],
)
def test_wrong_values_stop_helm(helm, option, named):
    with pytest.raises(RuntimeError, match=named):
        helm("template", "iace", CHART, option)


@pytest.mark.process
@pytest.mark.proof
@pytest.mark.xdist_group(GROUP)
def test_an_upgrade_puts_no_command_into_a_config_map(helm):
    """That includes the job that checks the new settings."""
    plane = shared_plane()
    scope = ["--namespace", plane.namespace("program")]
    helm("install", "iace", CHART, *scope, kubeconfig=plane.kubeconfig)
    pod = until(lambda: plane.kubectl(*scope, "get", "pods", "--output=name").strip())
    ready = json.dumps({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}})
    plane.kubectl(*scope, "patch", pod, "--subresource=status", "--type=merge", "--patch", ready)
    plane.kubectl(*scope, "rollout", "status", "deployment/iace")
    helm("upgrade", "iace", CHART, *scope, "--no-hooks", kubeconfig=plane.kubeconfig)
    hooks = by_kind(helm("get", "hooks", "iace", *scope, values=(), kubeconfig=plane.kubeconfig))
    assert hooks.keys() == {"Secret", "Job"}
    assert "redis-cli" in hooks["Secret"]["stringData"]["new.toml"]
    assert hooks["Job"]["spec"]["template"]["spec"]["volumes"][0]["secret"]["secretName"] == "iace-check"


@pytest.mark.process
@pytest.mark.proof
@pytest.mark.xdist_group(GROUP)
def test_a_release_for_pods_does_not_become_one_for_a_program(helm):
    """It would lose the jobs and the rights that readmit its pods."""
    plane = shared_plane()
    name = plane.namespace("pods-then-program")
    release = [name, CHART, "--namespace", name, "--no-hooks"]
    helm("install", *release, values=[f"--set=namespace={name},prometheus=http://p"], kubeconfig=plane.kubeconfig)
    with pytest.raises(RuntimeError, match="another release"):
        helm("upgrade", *release, kubeconfig=plane.kubeconfig)
    helm("uninstall", name, "--namespace", name, "--no-hooks", values=(), kubeconfig=plane.kubeconfig)


@pytest.mark.process
@pytest.mark.proof
@pytest.mark.xdist_group(GROUP)
def test_the_manuals_role_scales_one_deployment():
    plane = shared_plane()
    namespace = plane.namespace("scaling-rights")
    scope = ["--namespace", namespace]
    for name in ("consumer", "other"):
        plane.kubectl(*scope, "create", "deployment", name, "--image=consumer")
    (rights,) = re.findall(r"```yaml\n(.*?)```", MANUAL, re.DOTALL)
    plane.kubectl(*scope, "apply", "--filename=-", standard_input=rights.replace("shop", namespace))
    account = [*scope, f"--as=system:serviceaccount:{namespace}:healer"]
    plane.kubectl(*account, "scale", "deployment/consumer", "--replicas=3")
    assert plane.kubectl(*account, "get", "deployment/consumer", "-o", "jsonpath={.spec.replicas}") == "3"
    with pytest.raises(AssertionError, match="forbidden"):
        plane.kubectl(*account, "scale", "deployment/other", "--replicas=3")
