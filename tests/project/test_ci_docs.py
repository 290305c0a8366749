"""The pipelines of deploy/ci have valid YAML, and each of their commands works as docs/ci.md describes.

Commands are run unchanged, by bash as the CI services run it, in a separate directory with a configuration, a Git
repository, a live cluster and a real Pushgateway. A line that both services share is run for one of them. Settings in
the environment make the runs short.
"""

import json
import os
import re
import select
import shlex
import shutil
import socket
import subprocess
import sys
import sysconfig
import threading
import urllib.request
import venv
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from xml.etree import ElementTree as ET

import jsonschema
import pytest
import yaml

from controller.backtest.canary.data import Pattern
from controller.cli import _parser, main
from state.exit_codes import ExitCode
from testbed.real import real_servers
from testbed.real.haproxy_server import HAProxyServer, WebServer
from testbed.repository import ROOT

PAGE = (ROOT / "docs" / "ci.md").read_text(encoding="utf-8")
CI = ROOT / "deploy" / "ci"
FILES = [(CI / name).read_text(encoding="utf-8") for name in ("github-actions.yml", "gitlab-ci.yml")]
GITHUB, GITLAB = (yaml.safe_load(text) for text in FILES)
DEPLOYMENTS = [(CI / name).read_text(encoding="utf-8") for name in ("github-canary.yml", "gitlab-canary.yml")]
PLAIN, *_ = re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)
TICK_S = 0.02
SHORT = {
    "IACE_SCHEDULE__INTERVAL_S": str(TICK_S),
    "IACE_SCHEDULE__TICKS": "90",  # long enough for the scenario's fault and its isolation
    "IACE_PLANT__NODES": "20",
    "IACE_ISOLATION__VERIFY_S": "120",
    "IACE_HEALING__VERIFY_S": "120",
}
# pip may use nothing but what the tests have: no index, and hatchling as it is installed.
PIP = {"PIP_NO_INDEX": "1", "PIP_NO_BUILD_ISOLATION": "0", "PIP_DISABLE_PIP_VERSION_CHECK": "1"}
TAG = "tried"
# The first major version of each action that runs on Node 24; GitHub's runners have no older one.
NODE_24 = {
    "actions/cache/restore": 5,
    "actions/cache/save": 5,
    "actions/checkout": 5,
    "actions/setup-python": 6,
    "actions/upload-artifact": 6,
    "mikepenz/action-junit-report": 6,
}
VARIABLE = re.compile(r"\$\{\{ vars\.(\w+) \}\}")


def schema(name):
    document = json.loads((ROOT / "tests" / "data" / f"{name}.schema.json").read_text(encoding="utf-8"))
    return jsonschema.Draft7Validator(document)


def steps(job):
    """The names of a GitHub job's commands to their text."""
    return {step["name"]: step["run"] for step in GITHUB["jobs"][job]["steps"] if "run" in step}


def test_the_workflow_is_one_of_github():
    """It follows GitHub's schema, which does notice a step that does nothing; every job ends some time."""
    document = {"on" if key is True else key: value for key, value in GITHUB.items()}  # YAML 1.1 takes `on` for true
    assert [error.message for error in schema("github-workflow").iter_errors(document)] == []
    broken = {**document, "jobs": {"x": {"runs-on": "ubuntu-24.04", "steps": [{"name": "nothing"}]}}}
    assert not schema("github-workflow").is_valid(broken)
    assert all(job["timeout-minutes"] <= 30 for job in GITHUB["jobs"].values())
    used = [step["uses"] for job in GITHUB["jobs"].values() for step in job["steps"] if "uses" in step]
    versions = dict(re.fullmatch(r"([\w-]+/[\w/-]+)@v(\d+)", action).groups() for action in used)
    assert versions.keys() == NODE_24.keys()
    assert all(int(version) >= NODE_24[action] for action, version in versions.items())


def test_the_pipeline_is_one_of_gitlab():
    """It follows GitLab's schema, which does notice a misspelt artefact; jobs belong to stages that exist."""
    assert [error.message for error in schema("gitlab-ci").iter_errors(GITLAB)] == []
    assert not schema("gitlab-ci").is_valid({**GITLAB, "cluster": {"script": ["x"], "artifacts": {"path": ["y"]}}})
    jobs = {name: job for name, job in GITLAB.items() if name not in ("stages", "default")}
    assert [job["stage"] for job in jobs.values()] == GITLAB["stages"]
    assert GITLAB["cluster"]["artifacts"]["when"] == "always"


def test_what_is_shown_and_kept_is_what_a_run_leaves():
    """The paths of reports and artefacts match the option --report."""
    summary_step, artefact_step = (GITHUB["jobs"]["cluster"]["steps"][at]["with"] for at in (-2, -1))
    assert (summary_step["report_paths"], artefact_step["path"]) == ("reports/junit.xml", "reports/")
    assert all(step.get("if") == "always()" for step in GITHUB["jobs"]["cluster"]["steps"][-3:])
    assert summary_step["annotate_only"]
    assert steps("cluster")["Govern"].startswith("exec iace run")  # bash passes no signal on
    artifacts = GITLAB["cluster"]["artifacts"]
    assert (artifacts["paths"], artifacts["reports"]) == (["reports/"], {"junit": "reports/junit.xml"})


def test_the_page_names_the_variables_that_are_used():
    """Each variable of the two pipelines is explained, and none that is a setting by its name."""
    used = set(VARIABLE.findall(FILES[0] + DEPLOYMENTS[0])) | set(
        re.findall(r"\$([A-Z]+_[A-Z]+)\b", json.dumps(GITLAB))
    )
    assert set(re.findall(r"^\| `([A-Z_]+)` \|", PAGE, re.MULTILINE)) == used
    assert not [name for name in used if name.startswith("IACE_")]


@pytest.fixture(scope="module")
def repository(tmp_path_factory):
    """A Git repository of this tree as the wheel needs it, with the tag `TAG`."""
    directory = tmp_path_factory.mktemp("repository")
    for name in re.findall(r"^!(.+)$", (ROOT / ".dockerignore").read_text(encoding="utf-8"), re.MULTILINE):
        (directory / name).parent.mkdir(exist_ok=True)
        copy = shutil.copytree if (ROOT / name).is_dir() else shutil.copy
        copy(ROOT / name, directory / name)
    who = ("-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "commit.gpgsign=false")
    for command in (("init", "--quiet"), ("add", "."), (*who, "commit", "--quiet", "-m", "x"), ("tag", TAG)):
        subprocess.run(["git", *command], cwd=directory, check=True, timeout=60)
    return directory


@pytest.fixture(scope="module")
def gateway(need_programs, tmp_path_factory):
    need_programs("prometheus-pushgateway", "git", "jq")
    with real_servers.Pushgateway(tmp_path_factory.mktemp("pushgateway")) as server:
        yield server


@pytest.fixture
def service(gateway, start_qecs, tmp_path):
    """A machine of a CI service; see `Machine`."""
    return Machine(gateway, start_qecs(10, seed=5, interval_s=TICK_S, patient=True).url, tmp_path)


class Machine:
    """Runs commands in `directory`, with the variables of the page and the `iace` of the tests."""

    def __init__(self, gateway, plant, tmp_path):
        self.gateway, self.plant, self.directory = gateway, plant, tmp_path / "work"
        self.summary = tmp_path / "summary.md"
        self.directory.mkdir()
        (self.directory / "iace.toml").write_text("[isolation]\nfraction_max = 0.2\n")
        self.variables = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(tmp_path),
            "PLANT_URL": plant,
            "PUSHGATEWAY_URL": gateway.url,
            "GITHUB_STEP_SUMMARY": str(self.summary),
            **SHORT,
        }

    def run(self, command, *shell, **changes):
        """What came of a command, in bash as GitLab calls it or with other flags."""
        return subprocess.run(
            ["bash", *(shell or ("-eo", "pipefail")), "-c", command],
            cwd=self.directory,
            env={**self.variables, **changes},
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )

    def succeed(self, command, *shell, **changes):
        """Run a command and check that it ends in 0."""
        result = self.run(command, *shell, **changes)
        assert result.returncode == 0, f"{command}\n{result.stdout[-2000:]}\n{result.stderr[-4000:]}"
        return result

    def has_a_report_of_success(self):
        """Report, tests and picture of a run that ended in 0 are where they are kept from."""
        reports = self.directory / "reports"
        assert json.loads((reports / "report.json").read_text())["exit_name"] == "COHERENT_LOCK"
        suites = ET.parse(reports / "junit.xml").getroot()  # noqa: S314 - our own file
        assert (suites.get("failures"), suites.get("errors")) == ("0", "0")
        assert (reports / "kpis.png").stat().st_size > 0


@pytest.mark.process
def test_both_services_install_what_stands_at_the_tag(service, repository, tmp_path):
    """Cloning and installing give an `iace` of that tag in the service's Python."""
    environment = tmp_path / "environment"
    venv.create(environment)
    # What the tests have installed is there as well: pip itself, hatchling, and what IACE depends on.
    packages = next(environment.glob("lib/python*/site-packages"))
    (packages / "tests.pth").write_text(f"{sysconfig.get_path('purelib')}\n")
    pip = environment / "bin" / "pip"
    pip.write_text('#!/bin/sh\nexec python -m pip "$@"\n')
    pip.chmod(0o755)
    path = {"PATH": f"{environment / 'bin'}:{os.environ['PATH']}"}

    clone, install = GITLAB["default"]["before_script"]
    checkouts = [GITHUB["jobs"][job]["steps"][1]["with"] for job in GITHUB["jobs"]]
    assert {checkout["ref"] for checkout in checkouts} == {"${{ vars.GOVERNOR_REF }}"}
    assert '--branch "$GOVERNOR_REF" ' in clone
    assert all(clone.endswith(f" {checkout['path']}") for checkout in checkouts)
    assert [steps(job)["Install"] for job in GITHUB["jobs"]] == [install, install]
    service.succeed(clone, GOVERNOR_REPOSITORY=f"file://{repository}", GOVERNOR_REF=TAG)
    service.succeed(install, **path, **PIP)
    module_path = service.succeed("cd / && python -c 'import controller; print(controller.__file__)'", **path).stdout
    assert Path(module_path.strip()).is_relative_to(packages)
    version = service.succeed(f"python {repository}/deploy/package_version.py", **path).stdout.strip()
    assert service.succeed("command -v iace && iace --version", **path).stdout.splitlines() == [
        str(environment / "bin" / "iace"),
        f"iace {version}",
    ]


@pytest.mark.process
def test_both_services_check_the_configuration(service):
    """The configuration is valid, and a faulty node is isolated: a simulated one, not one of the real cluster."""
    plant = f'[plant]\nkind = "http"\nurl = "{service.plant}"\nallow_fault_injection = true\n'
    _, *commands = steps("configuration").values()
    assert commands == GITLAB["configuration"]["script"]
    with socket.create_server(("127.0.0.1", 0)) as influxdb:
        address = f"http://127.0.0.1:{influxdb.getsockname()[1]}"
        production = f'{plant}mode = "approve"\n[influxdb]\nurl = "{address}"\n'
        (service.directory / "iace.toml").write_text(f"{production}[isolation]\nfraction_max = 0.2\n")
        for command in commands:
            service.succeed(command)
        assert select.select([influxdb], [], [], 0)[0] == []
    report = json.loads((service.directory / "reports" / "report.json").read_text())
    assert [isolation["node"] for isolation in report["isolations"] if isolation["probe"] is None]
    assert service.plant not in json.dumps(report["run"])
    (service.directory / "iace.toml").write_text("[isolation]\nfraction_max = 2\n")
    assert service.run(commands[0]).returncode == 78


@pytest.mark.process
def test_github_governs_a_cluster(service):
    """A healthy cluster passes and is pushed to the Pushgateway; exit codes and summary match the page."""
    govern, summary = (steps("cluster")[name] for name in ("Govern", "Say why"))
    service.succeed(govern, "-e")
    service.has_a_report_of_success()
    code = f'iace_last_run_exit_code{{instance="",job="iace_run",plant="{service.plant}"}} 0\n'
    assert code in service.gateway.metrics()

    assert service.run(govern, "-e", IACE_SCHEDULE__DEADLINE_S="0.001").returncode == 61
    assert service.run(govern, "-e", PLANT_URL="http://127.0.0.1:9").returncode == 69
    service.succeed(summary, "-e")
    assert "PLANT_UNAVAILABLE" in service.summary.read_text()


@pytest.mark.process
def test_gitlab_governs_a_cluster(service):
    """A healthy cluster passes."""
    service.succeed("\n".join(GITLAB["cluster"]["script"]))
    service.has_a_report_of_success()


def test_both_services_keep_the_same_audit_even_after_a_failure():
    restore, save = (step for step in GITHUB["jobs"]["cluster"]["steps"] if "actions/cache" in step.get("uses", ""))
    cache = GITLAB["cluster"]["cache"]
    assert [restore["with"]["path"]] == [save["with"]["path"]] == cache["paths"]
    assert restore["with"]["key"].startswith(restore["with"]["restore-keys"])
    assert (save["if"], cache["when"]) == ("always()", "always")
    assert steps("cluster")["Accept findings"] == GITLAB["cluster"]["script"][0]


@pytest.mark.process
def test_a_theft_between_two_jobs_fails_them_until_it_is_accepted(gateway, start_fake_qecs, tmp_path):
    """Each job runs on a new machine, which has only the cache of the one before."""
    server = start_fake_qecs()
    wallets = {"ann": {"flx_balance": 90}, "bob": {"flx_balance": 10}}
    lists = {"/wallets": wallets, "/transactions": [{"id": "t1", "sender": "ann", "receiver": "bob", "amount": 10}]}
    usual_answer = server.get
    server.get = lambda target: (200, body) if (body := lists.get(target.partition("?")[0])) else usual_answer(target)
    (cached,) = GITLAB["cluster"]["cache"]["paths"]
    script = "\n".join(GITLAB["cluster"]["script"]).replace("--allow-probes", "--only-ledger")
    machines = []

    def job(**variables):
        folder = tmp_path / f"machine{len(machines)}"
        folder.mkdir()
        machine = Machine(gateway, server.url, folder)
        if machines:
            shutil.copytree(machines[-1].directory / cached, machine.directory / cached)
        machines.append(machine)
        return machine.run(script, **variables).returncode

    assert job() == 0
    wallets["bob"]["flx_balance"] += 5
    assert [job(), job(), job(ACCEPT_REASON="refunded; ticket 7"), job()] == [20, 20, 0, 0]


def test_no_pipeline_passes_after_iace_has_failed():
    """No exit code but 0 is tolerated."""
    github_jobs = [*GITHUB["jobs"].values(), yaml.safe_load(DEPLOYMENTS[0])["jobs"]["deploy"]]
    commands = [step for job in github_jobs for step in job["steps"] if "run" in step]
    assert not [part for part in (*github_jobs, *commands) if "continue-on-error" in part]
    assert "allow_failure" not in FILES[1] + DEPLOYMENTS[1]


@pytest.mark.process
def test_the_command_for_any_shell_works(service):
    """It checks the cluster that it names, and ends with the exit code of the run."""
    service.succeed(PLAIN)
    service.has_a_report_of_success()
    assert service.run(PLAIN, PLANT_URL="http://127.0.0.1:9").returncode == 69


@pytest.mark.process
@pytest.mark.parametrize(("status", "calls"), [(200, ["canary", "all"]), (500, ["canary", "back"])])
def test_both_services_deploy_and_go_on_or_back(status, calls, need_programs, tmp_path):
    """With a real HAProxy, a good version is deployed to all servers, and a bad one to none."""
    need_programs("haproxy")
    workflow, pipeline = map(yaml.safe_load, DEPLOYMENTS)
    workflow["on"] = workflow.pop(True)
    assert not [*schema("github-workflow").iter_errors(workflow), *schema("gitlab-ci").iter_errors(pipeline)]
    _, *runs = [step["run"] for step in workflow["jobs"]["deploy"]["steps"] if "run" in step]
    clone, install = GITLAB["default"]["before_script"]
    deploy, judge, go_on, back, summary = runs[1:]
    assert (pipeline["deploy"]["before_script"], runs[0]) == ([clone, install], install)
    (begin, *commands), (after_script,) = pipeline["deploy"]["script"], pipeline["deploy"]["after_script"]
    assert commands == [deploy, judge, go_on]
    assert f"then {back}; fi" in after_script

    (tmp_path / "deploy.sh").write_text('#!/bin/sh\necho "$1" >>calls\n')
    (tmp_path / "deploy.sh").chmod(0o755)
    with ExitStack() as stack:
        servers = {name: stack.enter_context(WebServer()) for name in ("web-1", "web-2", "canary-1")}
        servers["canary-1"].status = status
        haproxy = HAProxyServer(tmp_path / "ha", {"shop": {name: web.address for name, web in servers.items()}})
        stack.enter_context(haproxy)
        stack.enter_context(requests_to(haproxy.fronts["shop"]))
        options = {"CANARY_OPTIONS": f"--haproxy {haproxy.socket} --within 90s", "CANARY_SERVERS": "canary-*"}
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        script = f"""set -e; {summary}; CI_JOB_STATUS=failed; {after_script}  # as if the installation had failed
            if {begin} && {deploy} && {judge} && {go_on}; then CI_JOB_STATUS=success; fi
            {after_script}; {summary}"""
        environment = {**options, "PATH": path, "HOME": str(tmp_path), "VERSION": "2", "GITHUB_STEP_SUMMARY": "summary"}
        subprocess.run(["bash", "-c", script], cwd=tmp_path, env=environment, timeout=240, check=True)
    assert (tmp_path / "calls").read_text().split() == calls
    assert "| errors | 0 % |" in (tmp_path / "summary").read_text()


def test_a_private_copy_is_checked_out_with_the_secret_of_the_page():
    """Without that secret, the job's own token reads a public one."""
    jobs = [*GITHUB["jobs"].values(), yaml.safe_load(DEPLOYMENTS[0])["jobs"]["deploy"]]
    assert {job["steps"][1]["with"]["token"] for job in jobs} == {"${{ secrets.GOVERNOR_TOKEN || github.token }}"}
    assert "`GOVERNOR_TOKEN`" in PAGE


@pytest.mark.process
def test_a_self_hosted_runner_may_use_its_own_python(tmp_path):
    """If GitHub has no Python for it, the job goes on, and installs into an environment instead of the system."""
    setup, environment_step = yaml.safe_load(DEPLOYMENTS[0])["jobs"]["deploy"]["steps"][2:4]
    assert (setup["uses"].partition("@")[0], setup["continue-on-error"]) == ("actions/setup-python", True)
    (tmp_path / "python3").symlink_to(shutil.which("false"))  # that of the system is too old
    variables = {"PATH": f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}", "RUNNER_TEMP": str(tmp_path)}
    variables["GITHUB_PATH"] = str(tmp_path / "path")
    subprocess.run(["bash", "-e", "-c", environment_step["run"]], env=variables, check=True)
    assert Path((tmp_path / "path").read_text().strip(), "pip").is_file()


def test_the_deployment_keeps_its_report():
    """GitHub uploads it also if the release was stopped."""
    *_, step = yaml.safe_load(DEPLOYMENTS[0])["jobs"]["deploy"]["steps"]
    assert (step["if"], step["with"]["path"]) == ("always()", "reports/")


def test_gitlab_can_refuse_an_outdated_deployment():
    """It does so only for a job with an environment, and the page sets the order of that job's resource group."""
    job = yaml.safe_load(DEPLOYMENTS[1])["deploy"]
    assert job["environment"]
    assert f"resource_groups/{job['resource_group']} --field process_mode=newest_first" in PAGE


def test_the_sample_release_is_stopped_as_the_page_shows(capsys, monkeypatch):
    """The first command of the page prints the text below it, and its second pair of servers passes."""
    monkeypatch.chdir(ROOT)
    arguments = shlex.split(re.search(r"^iace (canary --from .*)$", PAGE, re.MULTILINE)[1])
    assert main(arguments) == ExitCode.FINDING
    assert capsys.readouterr().out.split() == re.search(r"```text\n(.*?)```", PAGE, re.DOTALL)[1].split()
    assert main([*arguments[:3], "--new", "shop-2", "--old", "shop-1"]) == 0


def test_the_job_of_argo_rollouts_always_ends():
    """It gets no sidecar, and has a deadline that leaves time for the verdict."""
    template = yaml.safe_load((CI / "argo-rollouts.yml").read_text(encoding="utf-8"))["spec"]
    job = template["metrics"][0]["provider"]["job"]["spec"]
    (within,) = [item["value"] for item in template["args"] if item["name"] == "within"]
    assert job["activeDeadlineSeconds"] > 60 * int(within.removesuffix("m")) + 300
    assert job["template"]["metadata"] == {
        "labels": {"sidecar.istio.io/inject": "false"},
        "annotations": {"linkerd.io/inject": "disabled"},
    }


def test_argo_rollouts_selects_the_pods_of_both_versions():
    """With the arguments of the page's step, the job's command line is valid and selects pods by their hashes."""
    template = yaml.safe_load((CI / "argo-rollouts.yml").read_text(encoding="utf-8"))
    (step,) = yaml.safe_load(re.search(r"```yaml\n(.*?)```", PAGE, re.DOTALL)[1])["steps"][1:]
    assert step["analysis"]["templates"] == [{"templateName": template["metadata"]["name"]}]
    hashes = {"Latest": "5f6d8c7b9", "Stable": "6c8d7f9b5"}
    values = {item["name"]: item.get("value") for item in template["spec"]["args"]}
    values |= {item["name"]: hashes[item["valueFrom"]["podTemplateHashValue"]] for item in step["analysis"]["args"]}
    (container,) = template["spec"]["metrics"][0]["provider"]["job"]["spec"]["template"]["spec"]["containers"]
    words = [re.sub(r"\{\{args\.(.+?)\}\}", lambda match: values[match[1]], word) for word in container["args"]]
    options = _parser().parse_args(words)
    pods = [("10.0.0.1:80", "shop-5f6d8c7b9-x2k4p"), ("10.0.0.2:80", "shop-6c8d7f9b5-7hvwn")]
    selected = [Pattern.parse(text).select(pods).tolist() for text in (options.new, options.old)]
    assert selected == [[True, False], [False, True]]


@contextmanager
def requests_to(url):
    """About a hundred requests a second, until the end of `with`."""
    is_over = threading.Event()

    def send():
        while not is_over.wait(0.03):
            with suppress(OSError):  # also an answer with status 500
                urllib.request.urlopen(url, timeout=5).close()

    threads = [threading.Thread(target=send) for _ in range(4)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        is_over.set()
        for thread in threads:
            thread.join()
