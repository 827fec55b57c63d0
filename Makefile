# They need nothing but Python >= 3.11 and make:
#   make serve    a node on 127.0.0.1:1109 with its data in ./data
#   make test     everything a change can break: linters, types, contracts, tests; minutes
#   make soak     long searches for faults by chance, MINUTES=60 of them (docs/internals/testing.md says when)
#   make dist     the packages of a release in ./dist: a wheel with the manual inside, and the sources
#                 COMPILED=1 adds a faster wheel for this platform and version of Python; that needs a C compiler
# PYTHON=/path/to/python chooses the interpreter; VENV=dir the place of the virtual environment.

VENV ?= .venv
PYTHON ?=
DATA ?= ./data
BIND ?= 127.0.0.1:1109
PYTEST_ARGS ?=
WORKERS ?= 4
MINUTES ?= 60
COMPILED ?=

BIN := $(VENV)/bin
PIP := $(BIN)/python -m pip --disable-pip-version-check

# What flake8-async can have an opinion on. It is slow, so it reads what changed since it was content.
ASYNC_CODE := $(shell grep -rlE 'async (def|with|for)|await |import trio|from trio' ayder --include='*.py')

.PHONY: help serve dist test test-spark soak check lint types contracts collected venv venv-dev docs format constraints clean

help:
	@sed -n 's/^#   //p' Makefile

serve: $(VENV)/.runtime
	@exec $(BIN)/ayder serve --bind $(BIND) --data $(DATA)

# Compiled first: hundreds of interpreters start in the tests, and the environment may forbid them to write what they compile.
test: BESIDE := collected
test: check
	@$(BIN)/python -m compileall -q ayder tests
	$(BIN)/python -m pytest --numprocesses $(WORKERS) $(PYTEST_ARGS)

dist: $(VENV)/.runtime $(if $(COMPILED),$(VENV)/.dev)
	$(BIN)/python -m hatchling build -t sdist -t wheel
	$(if $(COMPILED),HATCH_BUILD_HOOK_ENABLE_CUSTOM=1 $(BIN)/python -m hatchling build -t wheel)

soak: $(VENV)/.dev
	$(BIN)/python -m tests.system.soak --minutes $(MINUTES)

# The Spark data source on local[2]; some 700 MB of packages, and a Java 17 on the path.
test-spark: $(VENV)/.dev
	@$(PIP) install --quiet --require-hashes -r constraints/spark.txt
	$(BIN)/python -m pytest -m spark tests/system/spark

# Everything that reads the code without running it.
check: $(VENV)/.dev
	@$(MAKE) --no-print-directory --keep-going --jobs 2 $(VENV)/.async types lint contracts $(BESIDE)

lint:
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

types:
	$(BIN)/mypy

contracts:
	$(BIN)/lint-imports

# Test modules as pytest compiles them, so that asserts say what they compared. That takes 13 s, which each worker would spend;
# now they read what was written here. Whatever is wrong with a module is for them to say.
collected:
	@PYTHONDONTWRITEBYTECODE= $(BIN)/python -m pytest --collect-only -qqq >/dev/null 2>&1 || true

$(VENV)/.async: $(VENV)/.dev $(ASYNC_CODE)
	@echo "$(BIN)/flake8-async on $(words $(async_changed)) files"
	@echo $(async_changed) | xargs -n 12 -P 2 $(BIN)/python .ci/async_rules.py --disable=ASYNC114,ASYNC9
	@touch $@
# All of them under new tools.
async_changed = $(if $(filter $(VENV)/.dev,$?),$(ASYNC_CODE),$?)

venv: $(VENV)/.runtime
venv-dev: $(VENV)/.dev

# The interpreter comes first; a stamp is older than what it was made from when that has changed.
$(BIN)/python:
	@PYTHON='$(PYTHON)' sh .ci/make-venv '$(VENV)'

$(VENV)/.runtime: constraints/runtime.txt pyproject.toml | $(BIN)/python
	@echo "installing the pinned dependencies into $(VENV)"
	@$(PIP) install --quiet --require-hashes -r constraints/runtime.txt
	@$(PIP) install --quiet --no-deps --no-build-isolation --editable .
	@touch $@

$(VENV)/.dev: constraints/dev.txt $(VENV)/.runtime
	@echo "installing the pinned development tools into $(VENV)"
	@$(PIP) install --quiet --require-hashes -r constraints/dev.txt
	@touch $@

format: $(VENV)/.dev
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

K8S_ALERTS := deploy/kubernetes/monitoring/alerts.yaml

# What is generated from other files; a test fails when it is stale.
docs: $(VENV)/.dev
	@{ sed '/^spec:/q' $(K8S_ALERTS); sed -n '/^groups:/,$$s/^/  /p' deploy/alerts.yml; } >$(K8S_ALERTS).new
	@mv $(K8S_ALERTS).new $(K8S_ALERTS)
	$(BIN)/python -m ayder.config.report docs/reference/configuration.md
	$(BIN)/python -m ayder.http.routes docs/openapi.json

# Needs uv. The files name packages, versions and hashes, and no index. Pinned versions stay as they are where they can:
# make constraints UPGRADE=--upgrade takes the newest of everything.
UPGRADE ?=
UV_COMPILE := uv pip compile --quiet $(UPGRADE) --universal --python-version 3.11 --generate-hashes \
	--no-emit-index-url --no-header --no-annotate pyproject.toml
constraints:
	$(UV_COMPILE) --extra build -o constraints/runtime.txt
	$(UV_COMPILE) --extra build --extra archive --extra dev -o constraints/dev.txt
	$(UV_COMPILE) --extra build --extra archive --extra dev --extra spark -o constraints/spark.txt
	sed -n '/^archive = \[/,/^\]/s/^ *"\(.*\)",$$/\1/p' pyproject.toml \
		| $(UV_COMPILE:pyproject.toml=-) --constraint constraints/dev.txt -o constraints/archive.txt

clean:
	rm -rf $(VENV) build .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis
