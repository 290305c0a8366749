# A fresh machine needs Python 3.14 and make. Everything is installed into .venv, nothing elsewhere.
#   make run ARGS="--scenario cluster-fault"
# make ends in 2 whatever a recipe ends in; where the exit code matters, call .venv/bin/iace.

# orjson has no build for a newer Python yet. `make stack` only starts containers, which any Python can.
PYTHON ?= python3.14
ARGS ?=
SINCE ?= $(shell git rev-parse --quiet --verify origin/main || echo HEAD)
VENV := .venv
BIN := $(VENV)/bin
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check -c constraints.txt
NEEDED := it takes Python 3.14 with venv: install it (such as by uv python install 3.14), or name one with PYTHON=
# Each worker reads all test files; what pytest makes of them is kept, also where Python is told to keep nothing.
PYTEST := PYTHONDONTWRITEBYTECODE= OPENBLAS_NUM_THREADS=1 $(BIN)/python -m pytest --dist loadgroup

.DEFAULT_GOAL := help
.NOTPARALLEL:
.PHONY: help run stack demo-fleet demo-heal has-haproxy test changed proof score score-days score-clusters score-programs compiled lint docs wheel deb deb-test check night bench explore simulate crashes failovers soak clean

help:  ## list the targets
	@sed -n '/^[a-z-]*:.*## /{s/:.*## */            /;s/^\(.\{12\}\) */  make \1/;p;}' $(firstword $(MAKEFILE_LIST))

run: $(VENV)/installed  ## govern the embedded cluster through all phases, with a faulty node; or iace run ARGS
	@$(BIN)/iace run $(or $(ARGS),--scenario byzantine-node $(if $(wildcard iace.toml),--config /dev/null --data-dir .iace/demo))

stack:  ## start docker-compose.yml: a cluster, IACE, Prometheus, Alertmanager, InfluxDB, Grafana
	@$(if $(filter file,$(origin PYTHON)),python3,$(PYTHON)) deploy/compose/start.py

demo-fleet: has-haproxy $(VENV)/installed  ## a web server behind HAProxy fails, and IACE restarts it
	@$(BIN)/python examples/demo_fleet.py

demo-heal: $(VENV)/installed-test  ## HAProxy gets too many requests for its maxconn, and IACE finds a better one
	@$(BIN)/python examples/demo_heal.py

test: compiled  ## the quick tests, which need no other programs
	@$(PYTEST) -n 2 -m 'quick or not proof' $(ARGS)

changed: compiled  ## the slow tests of what you have changed; SINCE: where your change begins, by default origin/main
	@$(BIN)/python .ci/gate.py --since $(SINCE) $(ARGS)

proof: compiled  ## the slow tests: real servers, crashes, simulations; ARGS: only these paths, such as tests/state
	@$(BIN)/python .ci/gate.py --all $(or $(ARGS),tests/)

score: compiled  ## what simulated users gain and lose, in a sample; ARGS: such as --against main
	@$(BIN)/python benchmarks/scoreboard.py --sample $(ARGS)

score-days: compiled  ## the same with releases, reloads and long faults, in a sample; ARGS: such as --show 500013
	@$(BIN)/python benchmarks/scoreboard.py --days --sample $(ARGS)

score-clusters: $(VENV)/installed-test  ## harm and gain in a sample of unfamiliar QECS clusters; ARGS: such as --first-seed 100
	@$(BIN)/python benchmarks/bench_unfamiliar.py --sample $(ARGS)

score-programs: $(VENV)/installed-test  ## harm and gain in a sample of programs with queues and caches; ARGS: such as --first-seed 100
	@OPENBLAS_NUM_THREADS=1 $(BIN)/python benchmarks/bench_programs.py --sample $(ARGS)

lint: $(VENV)/installed-test  ## style, types, layers
	@$(BIN)/ruff check
	@$(BIN)/ruff format --check
	@$(BIN)/mypy
	@$(BIN)/lint-imports

docs: $(VENV)/installed-test  ## generate the manual's reference from the code, and its figures from benchmarks/results
	@$(BIN)/python tools/generate_docs.py

wheel: $(VENV)/installed-test  ## install the wheel and a git URL with the newest dependencies, and run the main jobs
	@rm -f dist/iace-*.whl
	@$(BIN)/python .ci/wheel.py

deb: $(VENV)/installed-test  ## build the Debian package for machines with HAProxy into dist/
	@rm -f dist/iace_*.deb  # each commit has another version, and apt must find only one
	@$(BIN)/python deploy/debian/build.py

deb-test: $(VENV)/installed  ## install, upgrade and remove that package in a copy of this machine; needs root
	@$(BIN)/python .ci/deb.py

check: compiled  ## every check, for a release; a second call continues with those that have not passed on this code
	@$(BIN)/python .ci/gate.py --all $(ARGS)

night: explore crashes simulate  ## long repetitions of what CI samples
	@$(PYTEST) -n 2 -m night

bench: compiled  ## every benchmark that feeds the manual
	@failed=0; for bench in benchmarks/scoreboard.py benchmarks/bench_*.py; do \
	  printf '\n== %s\n' $$bench; $(BIN)/python $$bench || failed=1; done; exit $$failed

crashes: compiled  ## 208 times kill -9 of a daemon that acts, instead of the 7 of make proof
	@CRASH_LIVES=16 $(PYTEST) -n 2 --dist load tests/end_to_end/test_crash_govern.py

failovers: $(VENV)/installed-test  ## 300 faults against two controllers that share a journal; ARGS: --rounds N --seed N
	@$(BIN)/python tests/support/failover_campaign.py $(ARGS)

soak: $(VENV)/installed-test  ## an hour of what operations do to a daemon, in virtual time; ARGS: --hours N --seed N
	@$(BIN)/python tests/support/operations_campaign.py $(ARGS)

explore: compiled  ## 5,000 random histories of the governor, instead of 60
	@HISTORIES=5000 $(PYTEST) --timeout 0 tests/state/test_random_histories.py

simulate: $(VENV)/installed  ## 10,000 simulated hours and 100 with the full plant, instead of 100 and 1; ARGS: --seed N
	@$(BIN)/iace simulate --hours 10000 $(ARGS)
	@$(BIN)/iace simulate --full --hours 100 $(ARGS)

clean:  ## remove the environment, caches and builds; journals (.iace) and reports stay
	rm -rf $(VENV) dist build .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis

has-haproxy:
	@PATH="$$PATH:/usr/sbin:/sbin"; command -v haproxy >/dev/null || \
	  { echo 'make: the demo needs HAProxy (Debian: apt install haproxy); make run needs none' >&2; exit 1; }

# The tests start some hundred processes, and each would compile our modules anew where Python is told to keep nothing.
compiled: $(VENV)/installed-test
	@$(BIN)/python -m compileall -q controller metrics qecs state testbed tests/support

$(VENV)/installed: $(BIN)/python pyproject.toml constraints.txt
	@echo 'installing iace into $(VENV) ...'
	@$(PIP) hatchling editables
	@$(PIP) --no-build-isolation -e .
	@$(BIN)/python -m compileall -q controller metrics qecs state  # as pip does for what it copies
	@touch $@

$(VENV)/installed-test: $(VENV)/installed
	@echo 'installing what the tests need into $(VENV) ...'
	@$(PIP) --no-build-isolation -e '.[test]'
	@touch $@

$(BIN)/python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' || { echo 'make: $(NEEDED)' >&2; exit 1; }
	@$(PYTHON) -m venv $(VENV) || { rm -rf $(VENV); echo 'make: $(NEEDED)' >&2; exit 1; }
