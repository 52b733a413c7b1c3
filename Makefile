# make demo, make test and make sim install what they need on first use. They need Python 3.15 or newer and a compiler.
# make help lists the targets that have a ## comment.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
INSTALLED := $(VENV)/.installed

# A system's own python3 may be too old, which pip would report as missing packages.
CHECK_PYTHON = $(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15))' || \
	{ echo "Python 3.15 or newer is needed. Name it, as in: make $(or $(MAKECMDGOALS),demo) PYTHON=python3.15" >&2; exit 1; }

# Tests start hundreds of processes. Where this is set, each of them compiles the package again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo help package release sim lint api lock clean
.PHONY: test test-gate test-slow test-all test-integrations test-nightly test-full
.PHONY: search search-tier test-planted

demo: $(INSTALLED) ## run the demonstration on a local region
	@$(BIN)/python -m keycluster.cli.demo

help: ## list these targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

# "Tiers" in tests/README.md says which tests each target runs, and how long it may take. TEST_OPTIONS go to pytest.
PYTEST = $(BIN)/python -m pytest --dist loadfile --no-loadscope-reorder $(TEST_OPTIONS)
PLANTED = $(BIN)/python -m keycluster.simulations.planted --jobs 2

# Slow tests wait for about half of their time, so four files at a time keep two cores busy. With five, nodes on a slow
# machine lose their leases. Nightly and full-size tests load the machine more, so fewer of them run at a time.
WORKERS ?= 4

test: $(INSTALLED) ## run the quick tests
	$(PYTEST) --numprocesses 2 --tier quick

test-gate: test-programs ## run the slow tests that tests/gate.toml lists
	$(PYTEST) --numprocesses $(WORKERS) --tier gate

test-slow: test-programs ## run the other slow tests
	$(PYTEST) --numprocesses $(WORKERS) --tier slow

test-all: test-programs ## run the quick tests and all slow ones
	$(PYTEST) --numprocesses $(WORKERS) --tier quick --tier gate --tier slow

# Runs third-party programs against real regions, as the docs describe. See tests/integrations/README.md.
test-integrations: $(INSTALLED) programs ## test third-party programs against real regions
	$(PYTEST) --numprocesses 2 tests/integrations

test-nightly: test-programs iam-simulate minio ## run the nightly tests
	$(PYTEST) --no-skips --numprocesses 3 --tier nightly

# Unlike the tests, this tries something new each time, so it can fail at a commit that has passed. It runs all its parts
# even if one fails, so that one fault doesn't hide another until the next night.
search: ## run the property tests with new examples, sim and test-planted
	$(MAKE) --jobs 1 --keep-going TEST_OPTIONS="--no-skips --fresh-seeds $(TEST_OPTIONS)" search-tier sim test-planted

search-tier: test-programs iam-simulate
	$(PYTEST) --numprocesses 2 --tier search

# Searches for today's share of the planted bugs. Any PLANTED_DAYS days in a row cover them all.
PLANTED_DAYS := 14
PLANTED_SHARD ?= $(shell echo $$(( $$(date +%s) / 86400 % $(PLANTED_DAYS) + 1 )))/$(PLANTED_DAYS)

test-planted: $(INSTALLED) ## search for today's share of the planted bugs
	$(PLANTED) --shard $(PLANTED_SHARD)

# Runs all tests at the sizes that the docs promise, and searches for every planted bug.
# SHARD=3/12 runs the third of twelve shares. A share that passes adds a line to test-full.log.
SHARD ?= 1/1
FULL_OPTIONS = --no-skips --shard $(SHARD)

test-full: test-programs iam-simulate minio ## run the tests at full size, before a release
	KEYCLUSTER_TESTS=full $(PYTEST) --numprocesses 2 $(FULL_OPTIONS)
	$(PLANTED) --shard $(SHARD)
	@echo "$(shell git describe --always --dirty) shard $(SHARD) passed $(TEST_OPTIONS)" | tee --append test-full.log

# Builds the tarball and the Debian package in dist/, with their own Python. It needs neither a compiler nor the venv.
# Raise REVISION to build a package that upgrades one of the same version.
REVISION ?= 1
FORMATS ?= tarball deb
PACKAGER := build/packager

package: $(PACKAGER)/.installed ## build the tarball and the Debian package in dist/
	$(PACKAGER)/bin/python -m tools.package --revision $(REVISION) --formats $(FORMATS) \
		$(if $(ARCHITECTURES),--architectures $(ARCHITECTURES))

$(PACKAGER)/.installed: deploy/release.lock
	@$(CHECK_PYTHON)
	$(PYTHON) -m venv --clear $(PACKAGER)
	$(PACKAGER)/bin/python -m pip install --quiet --disable-pip-version-check --require-hashes --requirement $<
	@touch $@

# Builds in dist/release/ both architectures' packages, tarballs and SBOMs, the wheel, the source distribution, the chart
# and their checksums. Needs helm. docs/internals/release.md says how to reproduce and verify them.
release: ## build a release's files in dist/release/
	@$(CHECK_PYTHON)
	@$(PYTHON) -I tools/release.py --revision $(REVISION)

# Runs fresh seeds of both simulators for three minutes, and shrinks failures for up to one more. Failures are left in
# simulation-failures/, with the command that repeats them.
SIM_SECONDS ?= 90

sim: $(INSTALLED) ## run both simulators with fresh seeds
	@status=0; \
	$(BIN)/keycluster test simulate --core --for $(SIM_SECONDS) --shrink-time 30 || status=1; \
	$(BIN)/keycluster test simulate --whole-region --for $(SIM_SECONDS) --shrink-time 30 || status=1; \
	exit $$status

lint: $(INSTALLED) ## check style, types and import contracts
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy -p keycluster -p tools -m setup
	$(BIN)/lint-imports

# Builds the manual as a searchable site, and fails on a broken link or anchor.
.PHONY: docs
docs: $(INSTALLED) ## build the manual's site and check its links
	$(BIN)/python -m tools.docs_site
	@echo "To read it: $(PYTHON) -m http.server --bind 127.0.0.1 --directory build/docs/site"

# Generates request and response types, client methods, docs/reference/api.md and docs/reference/configuration.md. Run it after a
# change to the declarations in cluster/schema/ or to a node's settings, or a new version of botocore.
api: $(INSTALLED) ## regenerate types, client methods and reference pages
	$(BIN)/python -m tools.describe_api
	$(BIN)/python -m tools.generate

# Installs the pinned packages, checked by their hashes, then this checkout itself, editable and without dependencies.
$(INSTALLED): requirements.lock pyproject.toml
	@# An existing venv keeps its interpreter. To change that, remove the venv.
	@test -x $(BIN)/pip || $(CHECK_PYTHON)
	test -x $(BIN)/pip || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --require-hashes --requirement requirements.lock
	@# Setuptools warns at length that a folder named like the package hides it. Here that is the package.
	PYTHONWARNINGS=ignore $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-deps \
		--no-build-isolation --editable .
	@touch $@

# Pins the newest versions that pyproject.toml's ranges allow, in runtime.lock those that a node needs. Run it by hand
# and review the changes.
lock: $(INSTALLED) ## upgrade the pinned dependencies
	$(BIN)/pip-compile --quiet --extra dev --generate-hashes --allow-unsafe --strip-extras \
		--no-emit-index-url --no-emit-find-links --upgrade --output-file requirements.lock pyproject.toml
	$(BIN)/pip-compile --quiet --generate-hashes --allow-unsafe --strip-extras \
		--no-emit-index-url --no-emit-find-links --constraint requirements.lock --output-file runtime.lock pyproject.toml
	$(BIN)/pip-compile --quiet --extra s3 --extra aws --extra kubernetes --extra console --extra yaml \
		--generate-hashes --allow-unsafe --strip-extras \
		--no-emit-index-url --no-emit-find-links --constraint requirements.lock --output-file deploy/extras.lock pyproject.toml
	$(BIN)/pip-compile --quiet --generate-hashes --allow-unsafe --strip-extras --upgrade \
		--no-emit-index-url --no-emit-find-links --constraint requirements.lock --output-file deploy/release.lock deploy/release.in

clean: ## remove the venv, installed programs and build products
	rm -rf $(VENV) .programs build dist *.egg-info .mypy_cache .ruff_cache .hypothesis .import_linter_cache

# Optional, because the image and the packages are built from copies without tests/.
-include tests/programs.mk
